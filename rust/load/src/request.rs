//! The request/reply load pattern, over persistent connections.

use std::collections::VecDeque;
use std::iter::repeat_n;

use bytes::Bytes;
use slab::Slab;
use ztransport_engine::{Batch, Engine, PeerEvent};
use ztransport_proto::event::Event;

use crate::connections::Connections;
use crate::event_loop::{CALLS_MAX, EventLoop};
use crate::names;
use crate::pattern::{InFlight, Negotiated, Pattern, RequestTemplate, SendResult};
use crate::spec::{Load, Spec, Target};
use crate::window::Window;

/// Maximum number of requests in flight in an open loop, over all connections. It bounds
/// `Requests::permits`, which takes 4 bytes for each.
const PERMITS_MAX: usize = 1 << 20;
/// Covers the chance excess of Poisson arrivals in a window that expects few.
const PERMITS_MIN: usize = 1 << 10;

pub(crate) struct Requests {
    connections: Connections,
    /// Limits concurrency: holds a connection's index once for each further request that may be
    /// sent on it now. The connection that has waited longest is first.
    permits: VecDeque<u32>,
    operations: Slab<InFlight>,
    credit: Credit,
    template: RequestTemplate,
    target: Target,
}

impl Requests {
    /// Establishes the connections, and reads how many concurrent requests the server's flow
    /// control allows on each.
    pub(crate) fn new(
        event_loop: &mut EventLoop,
        spec: &Spec,
        target: &Target,
    ) -> Result<Requests, String> {
        let connections = Connections::dial(event_loop, target, spec.connections)?;
        // gRPC needs no limit from the server here: calls beyond its stream limit queue in the
        // engine, and that wait counts as latency.
        let credit = if spec.is_grpc() {
            Credit {
                count: CALLS_MAX.into(),
                bytes: u64::MAX,
            }
        } else {
            Credit::of(&event_loop.engine, &connections)?
        };
        Ok(Requests {
            credit,
            connections,
            permits: VecDeque::new(),
            operations: Slab::new(),
            template: RequestTemplate::new(spec)?,
            target: target.clone(),
        })
    }

    /// Reserves capacity for one request on an open connection, and returns that connection's
    /// index; `None` if all are at their limit.
    fn permit(&mut self) -> Option<u32> {
        while let Some(number) = self.permits.pop_front() {
            if self.connections.is_open(number) {
                return Some(number);
            }
        }
        None
    }

    /// Removes a request from those in flight, which lets its connection send another.
    fn end(&mut self, token: u64) -> Option<InFlight> {
        let operation = self.operations.try_remove(token as usize)?;
        self.permits.push_back(operation.connection);
        Some(operation)
    }

    fn failed(&mut self, token: u64, name: &'static str, window: &mut Window) {
        if self.end(token).is_some() {
            window.failed(name, 1);
        }
    }
}

impl Pattern for Requests {
    /// Sets how many concurrent requests each connection may have: as many as specified, but no
    /// more than the server's flow control allows.
    fn begin(&mut self, spec: &Spec) -> Result<(), String> {
        self.template = RequestTemplate::new(spec)?;
        let wanted = match spec.load {
            Load::Closed {} => spec.window,
            Load::Open { rate, .. } => open_permits(spec, rate).div_ceil(spec.connections),
        };
        let numbers = 0..spec.connections as u32;
        let each = wanted.min(self.credit.requests(spec.payload_bytes)?);
        self.permits = match spec.load {
            // Under steady load, a connection's replies arrive together, and so its next requests
            // share a write. Dealt out in turns, they would begin in several TLS records, for each
            // of which a proxy pays.
            Load::Closed {} => numbers.flat_map(|number| repeat_n(number, each)).collect(),
            Load::Open { .. } => repeat_n(numbers, each).flatten().collect(),
        };
        Ok(())
    }

    fn send(
        &mut self,
        engine: &mut Engine,
        payload: &Bytes,
        intended: u64,
        now: u64,
    ) -> SendResult {
        let Some(connection) = self.permit() else {
            let open = self.connections.is_any_open();
            return if open {
                SendResult::AtCapacity
            } else {
                SendResult::NoPeer
            };
        };
        let token = self.operations.insert(InFlight {
            intended,
            sent: now,
            connection,
            bytes: payload.len(),
        });
        let peer = self.connections.peer(connection);
        match self.template.send(engine, peer, payload, token as u64) {
            Ok(()) => SendResult::Sent,
            Err(refusal) => {
                self.operations.remove(token);
                self.connections.close(connection);
                SendResult::Refused(refusal)
            }
        }
    }

    fn handle_batch(&mut self, engine: &mut Engine, batch: &Batch, window: &mut Window, now: u64) {
        for peer_event in &batch.peer_events {
            match peer_event {
                PeerEvent::Failed { token, error, .. } => {
                    let name = names::failure(error.kind());
                    window.tally.note_first_error(name, || error.to_string());
                    self.failed(*token, name, window);
                }
                PeerEvent::Resolve { .. } => {
                    engine.resolved(batch.peer, Ok(self.target.addresses.clone()));
                }
                PeerEvent::Down { error, .. } if !self.target.redials => {
                    let failure = error.as_ref().map(|error| names::failure(error.kind()));
                    self.lost(batch, failure.unwrap_or(names::LOST), window);
                }
                _ => {}
            }
        }
        for event in &batch.events {
            match event {
                Event::Reply { token, payload } => {
                    if let Some(operation) = self.end(*token) {
                        self.template.replied(operation, payload.len(), window, now);
                    }
                }
                Event::Fault {
                    token, code, text, ..
                } => {
                    if let Some(operation) = self.end(*token) {
                        let fault = (*code, batch.bytes(text));
                        self.template.faulted(operation, fault, window, now);
                    }
                }
                Event::Expired { token } => self.failed(*token, names::EXPIRED, window),
                Event::GoAway { .. } if !self.target.redials => self.handle_goaway(batch, window),
                _ => {}
            }
        }
    }

    fn finish(&mut self, _: &mut Engine) -> u64 {
        let count = self.operations.len() as u64;
        let permits = self
            .operations
            .drain()
            .map(|operation| operation.connection);
        self.permits.extend(permits);
        count
    }

    fn negotiated(&self) -> Option<Negotiated> {
        self.connections.negotiated.clone()
    }
}

impl Requests {
    /// Stops new requests on the connection of `batch`. Returns whether it was still open.
    fn close(&mut self, batch: &Batch) -> bool {
        let number = self.connections.number(batch.peer);
        number.is_some_and(|number| self.connections.close(number))
    }

    /// Handles the server's GOAWAY. Running requests continue, but the connection takes no new
    /// ones. That counts as one error, because the load is no longer as specified.
    fn handle_goaway(&mut self, batch: &Batch, window: &mut Window) {
        if self.close(batch) {
            window.tally.failed(names::GOING_AWAY, 1);
        }
    }

    /// Handles a lost connection. If no request failed with it, the loss itself counts as one
    /// error.
    fn lost(&mut self, batch: &Batch, name: &'static str, window: &mut Window) {
        if self.close(batch) && batch.peer_events.len() == 1 {
            window.tally.failed(name, 1);
        }
    }
}

/// More permits than an open loop sends requests, so that none waits for one. Always making
/// `PERMITS_MAX` would take a noticeable part of a short window.
fn open_permits(spec: &Spec, rate: f64) -> usize {
    let seconds = spec.seconds + spec.warm_up_s.max(spec.kept_warm_up_s);
    ((2.0 * rate * seconds) as usize).clamp(PERMITS_MIN, PERMITS_MAX)
}

/// The flow-control credit that the peer grants a new connection.
struct Credit {
    count: u64,
    bytes: u64,
}

impl Credit {
    fn of(engine: &Engine, connections: &Connections) -> Result<Credit, String> {
        let statistics = engine.peer_statistics(connections.peer(0));
        let protocol = statistics.ok_or("the connection ended at once")?.protocol;
        Ok(Credit {
            count: protocol.request_credit,
            bytes: protocol.request_credit_bytes,
        })
    }

    /// The number of concurrent requests of `bytes` bytes that it allows.
    fn requests(&self, bytes: usize) -> Result<usize, String> {
        match self.count.min(self.bytes / bytes.max(1) as u64) {
            0 => Err(format!(
                "the peer takes no request of {bytes} bytes: its window is {} bytes",
                self.bytes
            )),
            count => Ok(count as usize),
        }
    }
}
