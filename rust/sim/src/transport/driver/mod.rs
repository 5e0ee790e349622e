//! Connects a simulated application to its engine, as the Python binding does for a real one. It
//! polls the engine like an event loop, and translates between the engine's keys and the
//! application's handles. It has no protocol rules of its own.

mod commands;
mod events;
mod held_bytes;

use std::collections::{BTreeMap, BTreeSet};

use ztransport_engine::{
    Batch, CallKey, ConnectionKey, Engine, EngineSettings, Failure, FailureKind, NodeKey,
    NodeSettings, PeerEvent, PeerKey, Poll, Value,
};
use ztransport_proto::event::{Event, Payload};
use ztransport_proto::fault::{FaultCode, Retry};

use super::kernel::Machine;
use held_bytes::HeldBytes;

pub(crate) use events::{AppEvent, MessageCredit, PeerHandle, RequestKey, StreamEvent};

pub(crate) struct PeerState {
    pub(crate) peer: PeerKey,
    pub(crate) is_up: bool,
    pub(crate) is_gone: bool,
}

/// An engine, with the tables of peers, calls and streams that the Python binding would keep for
/// it.
pub(crate) struct Driver {
    pub(crate) engine: Engine<Machine>,
    pub(crate) batch: Batch,
    /// The subject names that peers have declared, by connection and subject number.
    subjects: BTreeMap<ConnectionKey, BTreeMap<u16, String>>,
    pub(crate) peers: Vec<PeerState>,
    pub(crate) calls: BTreeMap<u64, CallKey>,
    /// The tokens of cancelled calls, for which the engine must report no result.
    pub(crate) withdrawn: BTreeSet<u64>,
    /// The requests whose handlers are running, by connection and wire id.
    pub(crate) running: BTreeMap<(ConnectionKey, u64), RequestKey>,
    pub(crate) streams: BTreeMap<(ConnectionKey, u64), RequestKey>,
    /// The received bytes that the application has not replied to or consumed yet.
    pub(crate) held: HeldBytes,
    serial: u64,
    pub(crate) token: u64,
    /// Peer events that have not been copied to the run's trace yet.
    pub(crate) trace: Vec<String>,
    /// The first breach of the engine's API contract, if any.
    pub(crate) violation: Option<String>,
}

impl Driver {
    pub(crate) fn new(machine: Machine) -> Driver {
        let engine = Engine::on(machine, EngineSettings::default());
        Driver {
            engine: engine.expect("a simulated machine has a clock"),
            batch: Batch::new(),
            subjects: BTreeMap::new(),
            peers: Vec::new(),
            calls: BTreeMap::new(),
            withdrawn: BTreeSet::new(),
            running: BTreeMap::new(),
            streams: BTreeMap::new(),
            held: HeldBytes::default(),
            serial: 0,
            token: 0,
            trace: Vec::new(),
            violation: None,
        }
    }

    pub(crate) fn open(&mut self, settings: NodeSettings) -> NodeKey {
        let node = self.engine.open_node(settings);
        node.expect("the settings of a plan are in range")
    }

    /// Polls the engine for one batch, and appends the resulting application events to `events`.
    pub(crate) fn poll(&mut self, events: &mut Vec<AppEvent>) -> Poll {
        let mut batch = std::mem::take(&mut self.batch);
        let polled = self.engine.poll(&mut batch);
        let polled = polled.expect("the simulated poller does not fail");
        if polled == Poll::Work {
            for event in std::mem::take(&mut batch.peer_events) {
                self.on_peer_event(batch.peer, batch.node, event, events);
            }
            // Messages name their subject by number. Remember the name of each number, which
            // arrives only with the first message that uses it.
            let named = self.subjects.entry(batch.connection).or_default();
            named.extend(batch.subjects.drain(..));
            for event in std::mem::take(&mut batch.events) {
                self.on_protocol_event(&batch, event, events);
            }
        }
        self.batch = batch;
        polled
    }

    fn on_peer_event(
        &mut self,
        peer: PeerKey,
        node: NodeKey,
        event: PeerEvent,
        events: &mut Vec<AppEvent>,
    ) {
        if !matches!(event, PeerEvent::SendReady | PeerEvent::Failed { .. }) {
            self.trace.push(format!("{peer:?}: {event:?}"));
        }
        match event {
            PeerEvent::Accepted => {
                let handle = self.register_peer(peer);
                self.peers[handle].is_up = true;
                events.push(AppEvent::Up(handle));
            }
            PeerEvent::Up => {
                if let Some(handle) = self.handle_of(peer) {
                    self.peers[handle].is_up = true;
                    events.extend([AppEvent::Up(handle), AppEvent::Credit(handle)]);
                }
            }
            PeerEvent::Ended { connection, .. } => {
                self.on_connection_ended(connection, events);
                events.push(AppEvent::Closed);
            }
            PeerEvent::SendReady | PeerEvent::GoingAway => {
                events.extend(self.handle_of(peer).map(AppEvent::Credit));
            }
            PeerEvent::ConnectFailed { value, .. } => self.on_peer_gone(peer, value, events),
            PeerEvent::Down { gone: None, .. } => {
                if let Some(handle) = self.handle_of(peer) {
                    self.peers[handle].is_up = false;
                    events.push(AppEvent::Credit(handle));
                }
            }
            PeerEvent::Down {
                gone: Some(value), ..
            } => self.on_peer_gone(peer, value, events),
            PeerEvent::Failed {
                token,
                retry,
                error,
            } => self.complete(token, Err((code_of(&error), retry)), events),
            PeerEvent::Refused { error } if matches!(error.kind(), FailureKind::Tls(_)) => {
                events.push(AppEvent::Refused);
            }
            PeerEvent::Undelivered { .. } => events.push(AppEvent::Undelivered),
            PeerEvent::Drained => events.push(AppEvent::Drained(node)),
            _ => {}
        }
    }

    fn on_protocol_event(&mut self, batch: &Batch, event: Event, events: &mut Vec<AppEvent>) {
        match event {
            Event::Reply { token, payload } => {
                self.complete(token, Ok(batch.bytes(&payload).to_vec()), events);
            }
            Event::Fault {
                token, code, retry, ..
            } => self.complete(token, Err((code, retry)), events),
            Event::Expired { token } => {
                let error = (FaultCode::DeadlineExceeded, Retry::Unknown);
                self.complete(token, Err(error), events);
            }
            Event::Request {
                id,
                subject,
                deadline,
                payload,
                ..
            } => {
                let number = subject;
                let Some((handle, subject)) = self.route(batch, number) else {
                    return;
                };
                // Zeebe's protocol does not distinguish one-way messages from requests. In the
                // simulation, the subjects of one-way messages start with "event".
                let is_one_way = subject.starts_with("event");
                if is_one_way && self.engine.treat_as_one_way(batch.connection, id) {
                    return events.push(message(batch, subject, number, &payload));
                }
                let request = self.new_key(batch.connection, id);
                self.running.insert((batch.connection, id), request);
                self.held.add(request, payload.len() as u64);
                events.push(AppEvent::Request {
                    request,
                    handle,
                    subject,
                    payload: batch.bytes(&payload).to_vec(),
                    deadline,
                });
            }
            Event::Cancelled { id } => {
                let cancelled = self.running.remove(&(batch.connection, id));
                events.extend(cancelled.map(AppEvent::Cancelled));
            }
            Event::Send {
                subject: number,
                payload,
                ..
            } => {
                let Some((_, subject)) = self.route(batch, number) else {
                    return;
                };
                events.push(message(batch, subject, number, &payload));
            }
            Event::SubjectCredit { .. } | Event::RequestCredit => {
                events.extend(self.handle_of(batch.peer).map(AppEvent::Credit));
            }
            other => self.on_stream_event(batch, other, events),
        }
    }

    fn on_stream_event(&mut self, batch: &Batch, event: Event, events: &mut Vec<AppEvent>) {
        let (id, stream_event) = match event {
            Event::StreamOpened {
                id,
                subject,
                payload,
                ..
            } => {
                if self.route(batch, subject).is_none() {
                    return;
                }
                let stream = self.new_key(batch.connection, id);
                self.streams.insert((batch.connection, id), stream);
                (id, StreamEvent::Opened(batch.bytes(&payload).to_vec()))
            }
            Event::StreamData { id, payload } => {
                (id, StreamEvent::Data(batch.bytes(&payload).to_vec()))
            }
            Event::StreamEnd { id } => (id, StreamEvent::End),
            Event::StreamCredit { id } => (id, StreamEvent::Credit),
            Event::StreamAcknowledged { id, count } => (id, StreamEvent::Acknowledged(count)),
            Event::StreamReset { id, code, .. } => (id, StreamEvent::Reset(code)),
            Event::StreamClosed { id } => (id, StreamEvent::Closed),
            _ => return,
        };
        let key = (batch.connection, id);
        let found = match stream_event {
            StreamEvent::Reset(_) | StreamEvent::Closed => self.streams.remove(&key),
            _ => self.streams.get(&key).copied(),
        };
        if let Some(stream) = found {
            match &stream_event {
                StreamEvent::Data(payload) => self.held.add(stream, payload.len() as u64),
                StreamEvent::Reset(_) | StreamEvent::Closed => self.held.drop_all(stream),
                _ => {}
            }
        }
        events.extend(found.map(|stream| AppEvent::Stream(stream, stream_event)));
    }

    pub(crate) fn new_key(&mut self, connection: ConnectionKey, id: u64) -> RequestKey {
        self.serial += 1;
        let serial = self.serial;
        RequestKey {
            serial,
            connection,
            id,
        }
    }

    pub(crate) fn register_peer(&mut self, peer: PeerKey) -> PeerHandle {
        let handle = self.peers.len();
        self.peers.push(PeerState {
            peer,
            is_up: false,
            is_gone: false,
        });
        let value = self.engine.peer_value(peer);
        value
            .expect("the peer's closing event is still to come")
            .set(handle);
        handle
    }

    pub(crate) fn handle_of(&mut self, peer: PeerKey) -> Option<PeerHandle> {
        self.engine.peer_value(peer)?.get_mut().copied()
    }

    /// Resolves the batch's peer to its handle, and a subject number to its name.
    fn route(&mut self, batch: &Batch, number: u16) -> Option<(PeerHandle, String)> {
        let handle = self.handle_of(batch.peer)?;
        let subjects = self.subjects.get(&batch.connection)?;
        Some((handle, subjects.get(&number)?.clone()))
    }

    /// Resets the streams and cancels the handlers of a connection that has closed.
    fn on_connection_ended(&mut self, connection: ConnectionKey, events: &mut Vec<AppEvent>) {
        self.subjects.remove(&connection);
        for stream in take_all(&mut self.streams, connection) {
            self.held.drop_all(stream);
            events.push(AppEvent::Stream(
                stream,
                StreamEvent::Reset(FaultCode::Unavailable),
            ));
        }
        events.extend(take_all(&mut self.running, connection).map(AppEvent::Cancelled));
    }

    /// The received bytes that the engine and the application still hold, per connection.
    pub(crate) fn held_bytes(&self) -> impl Iterator<Item = (ConnectionKey, u64)> {
        self.subjects.keys().map(|connection| {
            let in_engine = self.engine.held_bytes(*connection) as u64;
            (*connection, in_engine + self.held.of(*connection))
        })
    }

    /// Handles a peer that is closed for good. Checks that the engine's closing event gives back
    /// the handle that `register_peer` attached to the peer.
    fn on_peer_gone(&mut self, peer: PeerKey, mut value: Value, events: &mut Vec<AppEvent>) {
        let Some(handle) = value.take::<PeerHandle>() else {
            let violation = format!("the value attached to {peer:?} was not returned");
            self.violation.get_or_insert(violation);
            return;
        };
        (self.peers[handle].is_up, self.peers[handle].is_gone) = (false, true);
        events.push(AppEvent::Gone(handle));
    }

    fn complete(
        &mut self,
        token: u64,
        result: Result<Vec<u8>, (FaultCode, Retry)>,
        events: &mut Vec<AppEvent>,
    ) {
        if self.calls.remove(&token).is_some() {
            events.push(AppEvent::Ended(token, result));
        } else if self.withdrawn.contains(&token) || token == 0 || token > self.token {
            let violation = format!("token {token} was withdrawn and ends as {result:?}");
            self.violation.get_or_insert(violation);
        }
    }
}

fn message(batch: &Batch, subject: String, number: u16, payload: &Payload) -> AppEvent {
    AppEvent::Message {
        subject,
        payload: batch.bytes(payload).to_vec(),
        credit: MessageCredit {
            connection: batch.connection,
            number,
            bytes: payload.len() as u64,
        },
    }
}

/// Removes and returns all entries of one connection.
fn take_all(
    all: &mut BTreeMap<(ConnectionKey, u64), RequestKey>,
    connection: ConnectionKey,
) -> impl Iterator<Item = RequestKey> + use<> {
    let matching = all.range((connection, 0)..=(connection, u64::MAX));
    let matching: Vec<_> = matching.map(|(key, request)| (*key, *request)).collect();
    for (key, _) in &matching {
        all.remove(key);
    }
    matching.into_iter().map(|(_, request)| request)
}

/// Maps an engine failure to the fault code that its caller sees.
fn code_of(error: &Failure) -> FaultCode {
    match error.kind() {
        FailureKind::DeadlineExceeded => FaultCode::DeadlineExceeded,
        FailureKind::ShuttingDown => FaultCode::ShuttingDown,
        FailureKind::Limit(_) => FaultCode::Overloaded,
        _ => FaultCode::Unavailable,
    }
}
