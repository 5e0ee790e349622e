//! The connection-rate load pattern: each operation dials, sends one request, and closes.

use std::collections::HashMap;

use bytes::Bytes;
use ztransport_engine::{Batch, DialOptions, Engine, NodeKey, PeerEvent, PeerKey};
use ztransport_proto::event::Event;

use crate::names;
use crate::pattern::{InFlight, Negotiated, Pattern, RequestTemplate, SendResult};
use crate::spec::{Load, Spec, Target};
use crate::window::Window;

pub(crate) struct Connects {
    node: NodeKey,
    target: Target,
    at_once: usize,
    /// Each connection that has not finished its one request yet, with the payload to send once it
    /// is established.
    operations: HashMap<PeerKey, (InFlight, Bytes)>,
    template: RequestTemplate,
    negotiated: Option<Negotiated>,
}

impl Connects {
    pub(crate) fn new(node: NodeKey, spec: &Spec, target: &Target) -> Result<Connects, String> {
        Ok(Connects {
            node,
            target: target.clone(),
            at_once: 0,
            operations: HashMap::new(),
            template: RequestTemplate::new(spec)?,
            negotiated: None,
        })
    }

    /// Sends the one request on a newly established connection.
    fn request(&mut self, engine: &mut Engine, peer: PeerKey, window: &mut Window) {
        if self.negotiated.is_none() {
            let info = engine.peer_info(peer);
            self.negotiated = info.as_ref().and_then(Negotiated::of);
        }
        if let Some((_, payload)) = self.operations.get(&peer)
            && let Err(refusal) = self.template.send(engine, peer, payload, 0)
        {
            self.failed(engine, peer, refusal, window);
        }
    }

    /// Ends the dial-and-request operation on `peer`, and closes its connection. Returns `None` if
    /// it had already ended.
    fn end(&mut self, engine: &mut Engine, peer: PeerKey) -> Option<InFlight> {
        let (operation, _) = self.operations.remove(&peer)?;
        engine.close_peer(peer);
        Some(operation)
    }

    fn failed(
        &mut self,
        engine: &mut Engine,
        peer: PeerKey,
        name: &'static str,
        window: &mut Window,
    ) {
        if self.end(engine, peer).is_some() {
            window.failed(name, 1);
        }
    }
}

impl Pattern for Connects {
    /// Sets the number of concurrent connections. An open loop has no limit: it dials on schedule,
    /// however many earlier connections are still pending.
    fn begin(&mut self, spec: &Spec) -> Result<(), String> {
        self.template = RequestTemplate::new(spec)?;
        self.at_once = match spec.load {
            Load::Closed {} => spec.connections * spec.window,
            Load::Open { .. } => usize::MAX,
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
        if self.operations.len() >= self.at_once {
            return SendResult::AtCapacity;
        }
        match engine.connect(self.node, &self.target.dialled, &DialOptions::default()) {
            Ok(peer) => {
                let operation = InFlight {
                    intended,
                    sent: now,
                    connection: 0,
                    bytes: payload.len(),
                };
                self.operations.insert(peer, (operation, payload.clone()));
                SendResult::Sent
            }
            Err(error) => SendResult::Refused(names::failure(error.kind())),
        }
    }

    fn handle_batch(&mut self, engine: &mut Engine, batch: &Batch, window: &mut Window, now: u64) {
        let peer = batch.peer;
        for peer_event in &batch.peer_events {
            match peer_event {
                PeerEvent::Up => self.request(engine, peer, window),
                PeerEvent::Resolve { .. } => {
                    engine.resolved(peer, Ok(self.target.addresses.clone()));
                }
                PeerEvent::ConnectFailed { error, .. }
                | PeerEvent::Failed { error, .. }
                | PeerEvent::Down {
                    error: Some(error), ..
                } => self.failed(engine, peer, names::failure(error.kind()), window),
                PeerEvent::Down { error: None, .. } => {
                    self.failed(engine, peer, names::LOST, window);
                }
                _ => {}
            }
        }
        for event in &batch.events {
            match event {
                Event::Reply { payload, .. } => {
                    if let Some(operation) = self.end(engine, peer) {
                        self.template.replied(operation, payload.len(), window, now);
                    }
                }
                Event::Fault { code, text, .. } => {
                    if let Some(operation) = self.end(engine, peer) {
                        let fault = (*code, batch.bytes(text));
                        self.template.faulted(operation, fault, window, now);
                    }
                }
                Event::Expired { .. } => self.failed(engine, peer, names::EXPIRED, window),
                _ => {}
            }
        }
    }

    fn finish(&mut self, engine: &mut Engine) -> u64 {
        let count = self.operations.len() as u64;
        for (peer, _) in self.operations.drain() {
            engine.close_peer(peer);
        }
        count
    }

    fn negotiated(&self) -> Option<Negotiated> {
        self.negotiated.clone()
    }
}
