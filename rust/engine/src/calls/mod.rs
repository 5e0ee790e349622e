//! Outgoing requests, from the moment they are made until their reply.
//!
//! A call is either sent on one connection, or queued until its peer has a connection and credit.
//! Its caller is the application or, for a forwarded call, the connection that the request arrived
//! on. A forwarded call is cancelled when that connection ends.

mod callers;
mod forwarding;
mod grpc;
mod queue;
mod subjects;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use slab::Slab;
use ztransport_proto::event::{self, Body, Event, SendError};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::flow_control::Limit;
use ztransport_proto::time::Time;

pub use forwarding::Forward;

use crate::batch::{Batch, PeerEvent};
use crate::connections::{Connections, Ended};
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{CallKey, ConnectionKey, PeerKey};
use crate::os::{Os, Owner};
use crate::peers::{Gone, Nodes, Peers};
use forwarding::{fault, relay_reply};
use grpc::GrpcCall;
use queue::Queue;
use subjects::Offered;

/// A queued call that is cancelled or expires leaves a stale key in its queue. Stale keys are swept
/// out when they outnumber the live calls by more than this.
const STALE_MAX: usize = 64;

/// The arguments of an outgoing request.
pub(crate) struct Request<'a> {
    pub(crate) subject: &'a str,
    pub(crate) body: Body<'a>,
    pub(crate) metadata: &'a [u8],
    pub(crate) deadline: Option<Time>,
    /// Whether the request continues a batch. Only a batch's first request counts against the
    /// queue's limits.
    pub(crate) is_batched: bool,
}

/// The caller that waits for a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    /// The application, with the token that it passed.
    Local(u64),
    /// A peer whose request is being forwarded: its connection and the request's id there.
    Peer(ConnectionKey, u64),
}

impl Caller {
    /// Returns the id by which the codec shares the request window fairly among callers; 0 for the
    /// application.
    fn id(self) -> u64 {
        match self {
            Caller::Local(_) => 0,
            Caller::Peer(connection, _) => connection.to_caller(),
        }
    }

    fn of(self, call: CallKey) -> event::Caller {
        event::Caller {
            token: call.to_token(),
            caller: self.id(),
        }
    }
}

/// Whether a call is still queued or has been sent.
enum Location {
    Waiting(Box<Unsent>),
    /// Sent on this connection with this request id. Only a reply from that connection is accepted.
    Sent(ConnectionKey, u64),
}

#[derive(Clone)]
struct Unsent {
    subject: Box<str>,
    /// The time at which the queued call is reported with `PeerEvent::LongWait`.
    long_wait_at: Time,
    body: Bytes,
    metadata: Box<[u8]>,
    is_batched: bool,
}

impl Unsent {
    fn of(request: Request<'_>) -> Unsent {
        Unsent {
            subject: request.subject.into(),
            long_wait_at: Time::ZERO,
            body: request.body.into_bytes(),
            metadata: request.metadata.into(),
            is_batched: request.is_batched,
        }
    }
}

struct Call {
    serial: u32,
    caller: Caller,
    peer: PeerKey,
    node: u32,
    deadline: Option<Time>,
    location: Location,
    /// Retry and metadata state; `None` unless the peer is a gRPC server.
    grpc: Option<Box<GrpcCall>>,
}

/// All calls of an engine that have not ended.
#[derive(Default)]
pub(crate) struct Calls {
    calls: Slab<Call>,
    serial: u32,
    /// Forwarded calls, by the connection and id of the inbound request.
    forwarded: HashMap<ConnectionKey, BTreeMap<u64, CallKey>>,
    waiting: HashMap<PeerKey, Queue>,
}

impl Calls {
    /// Sends or queues a request on behalf of the application.
    ///
    /// # Errors
    /// `NoPeer`; `Oversize` above the peer's message size limit; `Limit` if the queue is full.
    pub(crate) fn request<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &Nodes<O>,
        peers: &Peers,
        peer: PeerKey,
        request: Request<'_>,
        token: u64,
    ) -> Result<CallKey, Refusal> {
        self.start(
            connections,
            nodes,
            peers,
            peer,
            request,
            Caller::Local(token),
        )
    }

    fn start<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &Nodes<O>,
        peers: &Peers,
        peer: PeerKey,
        mut request: Request<'_>,
        caller: Caller,
    ) -> Result<CallKey, Refusal> {
        let entry = peers.get(peer)?;
        let node = entry.node;
        let connection = match peers.open_connection(connections, peer) {
            Ok(connection) if !self.has_queued_before(peer, caller, request.subject) => connection,
            _ => return self.wait(connections, nodes, peers, peer, request, caller),
        };
        let key = self.next_key();
        if entry.is_grpc_server() {
            request.body = Body::Owned(request.body.into_bytes());
        }
        // Cloning the body is cheap: it is a borrowed slice or reference-counted.
        let (body, origin) = (request.body.clone(), caller.of(key));
        let sent = connections.command(connection, |codec, now| {
            let subject = codec.subject(request.subject)?;
            let (deadline, metadata) = (request.deadline, request.metadata);
            codec.request(now, subject, body, deadline, metadata, origin)
        });
        match sent {
            Ok(id) => {
                self.calls.insert(Call {
                    serial: key.serial,
                    caller,
                    peer,
                    node,
                    deadline: request.deadline,
                    location: Location::Sent(connection, id),
                    grpc: (entry.is_grpc_server()).then(|| GrpcCall::new(Unsent::of(request))),
                });
                Ok(key)
            }
            Err(Refusal::WouldBlock) => self.wait(connections, nodes, peers, peer, request, caller),
            Err(refusal) => Err(refusal),
        }
    }

    /// Whether the caller already has queued calls on this subject, which a new call must not
    /// overtake.
    fn has_queued_before(&self, peer: PeerKey, caller: Caller, subject: &str) -> bool {
        let has = |queue: &Queue| queue.calls.has(caller.id(), subject);
        !self.waiting.is_empty() && self.waiting.get(&peer).is_some_and(has)
    }

    fn next_key(&mut self) -> CallKey {
        self.serial = self.serial.wrapping_add(1);
        CallKey {
            slot: self.calls.vacant_key() as u32,
            serial: self.serial,
        }
    }

    fn get(&self, key: CallKey) -> Option<&Call> {
        find(&self.calls, key)
    }

    /// Returns the connection that a call was sent on; `None` if it is queued or has ended.
    pub(crate) fn connection_of(&self, key: CallKey) -> Option<ConnectionKey> {
        match self.get(key)?.location {
            Location::Sent(connection, _) => Some(connection),
            Location::Waiting(_) => None,
        }
    }

    // Queueing.

    fn wait<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &Nodes<O>,
        peers: &Peers,
        peer: PeerKey,
        request: Request<'_>,
        caller: Caller,
    ) -> Result<CallKey, Refusal> {
        let entry = peers.get(peer)?;
        if entry.is_going_away(connections) {
            return Err(Refusal::Draining);
        }
        let slot = entry.node;
        let node = nodes.get(slot).ok_or(Refusal::NoPeer)?;
        let bytes = request.body.size();
        let limit = node.settings.limits.message_bytes_max;
        if bytes > limit as usize {
            let limit = limit.into();
            return Err(Refusal::Oversize { limit });
        }
        let key = self.next_key();
        let (queue, caller_id) = (self.waiting.entry(peer).or_default(), caller.id());
        if !request.is_batched {
            queue.check(&node.limits, caller_id, bytes)?;
        }
        let deadline = request.deadline;
        let mut unsent = Unsent::of(request);
        queue.push(connections, peer, key, caller_id, deadline, &mut unsent);
        let grpc = (entry.is_grpc_server()).then(|| GrpcCall::new(unsent.clone()));
        self.calls.insert(Call {
            serial: key.serial,
            caller,
            peer,
            node: slot,
            deadline,
            location: Location::Waiting(Box::new(unsent)),
            grpc,
        });
        Ok(key)
    }

    /// Whether a call or a forwarded message is queued for any peer.
    #[inline]
    pub(crate) fn is_anything_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn waiting_count(&self, peer: PeerKey) -> usize {
        self.waiting.get(&peer).map_or(0, |queue| queue.all.0)
    }

    /// Whether a call or a forwarded message is queued for this peer.
    pub(crate) fn has_waiting(&self, peer: PeerKey) -> bool {
        let is_used = |queue: &Queue| queue.all.0 > 0 || !queue.messages.is_empty();
        self.waiting.get(&peer).is_some_and(is_used)
    }

    /// Returns the peers for which forwarded one-way messages are queued.
    pub(crate) fn peers_with_queued_messages(&self) -> impl Iterator<Item = PeerKey> {
        let waiting = self.waiting.iter();
        let has_messages = waiting.filter(|(_, queue)| !queue.messages.is_empty());
        has_messages.map(|(peer, _)| *peer)
    }

    /// Sends the calls and messages queued for a peer, which may have gained credit or a
    /// connection. If the peer is going away, its queued calls fail instead.
    pub(crate) fn send_queued<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        peers: &Peers,
        peer: PeerKey,
    ) {
        if (peers.get(peer)).is_ok_and(|entry| entry.is_going_away(connections)) {
            let failure = Failure::new(FailureKind::ShuttingDown, "the peer is shutting down");
            return self.fail_waiting(connections, nodes, peer, &failure);
        }
        if let Some(queue) = self.waiting.get_mut(&peer) {
            queue.calls.start_round();
            queue.messages.start_round();
            self.continue_round(connections, nodes, peers, peer);
        }
    }

    /// Continues the current round over a peer's queues, sending as far as credit allows. If the
    /// round is cut short to bound the work, a timer resumes it after 1 ms.
    pub(crate) fn continue_round<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        peers: &Peers,
        peer: PeerKey,
    ) {
        let Some(mut queue) = self.waiting.remove(&peer) else {
            return;
        };
        if let Ok(connection) = peers.open_connection(connections, peer) {
            let mut calls = std::mem::take(&mut queue.calls);
            let has_more = calls.offer(|subject, key| {
                self.send_waiting(connections, nodes, &mut queue, connection, subject, *key)
            });
            queue.calls = calls;
            if self.forward_queued(connections, nodes, peers, peer, &mut queue.messages) || has_more
            {
                let soon = connections.reactor.now().after_millis(1);
                connections.reactor.schedule(soon, Owner::Peer(peer));
            }
        }
        if !queue.calls.is_empty() || !queue.messages.is_empty() {
            self.waiting.insert(peer, queue);
        }
    }

    fn send_waiting<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        queue: &mut Queue,
        connection: ConnectionKey,
        subject: &str,
        key: CallKey,
    ) -> Offered {
        let call = self.calls.get_mut(key.slot as usize);
        let Some(call) = call.filter(|call| call.serial == key.serial) else {
            return Offered::Consumed;
        };
        let Location::Waiting(unsent) = &call.location else {
            return Offered::Consumed;
        };
        let origin = call.caller.of(key);
        let sent = connections.with(connection, |conn, now| {
            let codec = conn.codec.as_mut().ok_or(SendError::Closed)?;
            let subject = codec.subject(subject)?;
            let body = Body::Owned(unsent.body.clone());
            let metadata = &unsent.metadata;
            codec.request(now, subject, body, call.deadline, metadata, origin)
        });
        let sent = sent.unwrap_or(Err(SendError::Closed));
        match sent {
            Err(SendError::NoCredit) => return Offered::SubjectBlocked,
            Err(SendError::NoShare) => return Offered::CallerBlocked,
            Err(error) if Refusal::from(error) == Refusal::WouldBlock => {
                return Offered::ConnectionBlocked;
            }
            _ => queue.forget(key, call, unsent),
        }
        match sent {
            Ok(id) => call.location = Location::Sent(connection, id),
            Err(error) => {
                let kind = match Refusal::from(error) {
                    Refusal::Unsupported(_) => FailureKind::Unsupported,
                    Refusal::Limit(name) => FailureKind::Limit(name),
                    _ => FailureKind::Limit("message_bytes_max"),
                };
                let failure = Failure::new(kind, error.to_string());
                self.fail(connections, nodes, key, Retry::NotStarted, &failure);
            }
        }
        Offered::Consumed
    }

    /// Fails the calls queued for a peer whose deadlines have passed, and reports long waits.
    pub(crate) fn expire<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        peers: &Peers,
        peer: PeerKey,
    ) {
        let now = connections.reactor.now();
        let due = |times: &mut BTreeSet<(Time, CallKey)>| {
            times.first().filter(|(at, _)| *at <= now)?;
            times.pop_first().map(|(_, key)| key)
        };
        while let Some(queue) = self.waiting.get_mut(&peer) {
            if let Some(key) = due(&mut queue.deadlines) {
                let limit = self
                    .limit_of(connections, peers, key)
                    .map(|(_, limit)| limit);
                let failure = overdue(limit.unwrap_or_default(), peers.last_failure(peer));
                self.fail(connections, nodes, key, Retry::NotStarted, &failure);
            } else if let Some(key) = due(&mut queue.long_waits) {
                if let Some(((subject, limit), call)) =
                    self.limit_of(connections, peers, key).zip(self.get(key))
                {
                    let subject = subject.to_owned();
                    nodes.push_event(call.node, peer, PeerEvent::LongWait { subject, limit });
                }
            } else {
                return queue.schedule(connections, peer);
            }
        }
    }

    /// Returns the subject of a queued call and the limit that holds it back.
    fn limit_of<O: Os>(
        &self,
        connections: &Connections<O>,
        peers: &Peers,
        key: CallKey,
    ) -> Option<(&str, Limit)> {
        let call = self.get(key)?;
        let Location::Waiting(unsent) = &call.location else {
            return None;
        };
        let connection = peers.open_connection(connections, call.peer).ok();
        let codec = connection.and_then(|key| connections.get(key)?.codec.as_ref());
        let limit = codec.map(|codec| codec.request_limit(call.caller.id(), &unsent.subject));
        Some((&unsent.subject, limit.unwrap_or_default()))
    }

    /// Fails all calls queued for a peer, as retry-safe.
    pub(crate) fn fail_waiting<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        peer: PeerKey,
        error: &Failure,
    ) {
        let Some(queue) = self.waiting.get_mut(&peer) else {
            return;
        };
        let calls = std::mem::take(&mut queue.calls);
        for key in calls.into_entries() {
            self.fail(connections, nodes, key, Retry::NotStarted, error);
        }
    }

    // Completion.

    /// Removes a call from the slab and from every index, and returns it.
    fn take<O: Os>(&mut self, connections: &mut Connections<O>, key: CallKey) -> Option<Call> {
        self.get(key)?;
        let call = self.calls.remove(key.slot as usize);
        if let Location::Waiting(unsent) = &call.location
            && let Some(queue) = self.waiting.get_mut(&call.peer)
        {
            queue.forget(key, &call, unsent);
            queue.stale += 1;
            // The next call on this subject may be smaller and fit the available credit. No event
            // would trigger that attempt, so schedule one.
            if queue.calls.start_round_for(call.caller.id()) {
                let now = connections.reactor.now();
                connections.reactor.schedule(now, Owner::Peer(call.peer));
            }
            if queue.stale > queue.all.0 + STALE_MAX {
                let calls = &self.calls;
                queue.calls.retain(|key| find(calls, *key).is_some());
                queue.stale = 0;
            }
            if queue.calls.is_empty() && queue.messages.is_empty() {
                self.waiting.remove(&call.peer);
            }
        }
        if let Caller::Peer(connection, id) = call.caller
            && let Some(own) = self.forwarded.get_mut(&connection)
        {
            own.remove(&id);
            if own.is_empty() {
                self.forwarded.remove(&connection);
            }
        }
        Some(call)
    }

    /// Cancels a call. Returns `true` if it was still pending; no event is delivered for it
    /// afterwards.
    pub(crate) fn cancel<O: Os>(&mut self, connections: &mut Connections<O>, key: CallKey) -> bool {
        let Some(call) = self.take(connections, key) else {
            return false;
        };
        if let Location::Sent(connection, id) = call.location {
            // If the connection has ended, there is nothing to cancel at the peer.
            let _ = connections.command(connection, |codec, now| {
                codec.cancel(now, id);
                Ok(())
            });
        }
        true
    }

    /// Fails a call: the application gets `PeerEvent::Failed`, and a forwarded call's caller gets a
    /// fault.
    fn fail<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: CallKey,
        retry: Retry,
        error: &Failure,
    ) {
        let Some(call) = self.take(connections, key) else {
            return;
        };
        match call.caller {
            Caller::Local(token) => {
                let error = error.clone();
                let event = PeerEvent::Failed {
                    token,
                    retry,
                    error,
                };
                nodes.push_event(call.node, call.peer, event);
            }
            Caller::Peer(connection, id) => {
                let code = match error.kind() {
                    FailureKind::DeadlineExceeded => FaultCode::DeadlineExceeded,
                    FailureKind::ShuttingDown => FaultCode::ShuttingDown,
                    FailureKind::Limit(_) => FaultCode::Overloaded,
                    _ => FaultCode::Unavailable,
                };
                fault(connections, connection, id, code, retry, error.cause());
            }
        }
    }

    /// Handles the end of a connection: fails the requests sent on it, and cancels those forwarded
    /// from it.
    pub(crate) fn connection_ended<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        ended: &Ended,
    ) {
        let error = ended.failure.clone().unwrap_or_else(|| {
            let text = "the peer closed before it replied";
            Failure::new(FailureKind::ConnectionLost, text)
        });
        self.fail_sent(connections, nodes, &ended.outstanding, &error);
        for key in self
            .forwarded
            .remove(&ended.connection)
            .unwrap_or_default()
            .into_values()
        {
            self.cancel(connections, key);
        }
    }

    /// Fails sent calls, given by their tokens, that will get no reply. gRPC calls that the server
    /// has not processed are requeued instead.
    pub(crate) fn fail_sent<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        outstanding: &[(u64, Retry)],
        error: &Failure,
    ) {
        for (token, retry) in outstanding {
            let key = CallKey::of_token(*token);
            if *retry != Retry::NotStarted || !self.retry_unprocessed(connections, key, false) {
                self.fail(connections, nodes, key, *retry, error);
            }
        }
    }

    /// Fails everything that is queued for a removed peer, and queues the peer's final event.
    pub(crate) fn peer_gone<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        gone: Gone,
    ) {
        let error = match &gone.event {
            PeerEvent::ConnectFailed { error, .. }
            | PeerEvent::Down {
                error: Some(error), ..
            } => error.clone(),
            _ => Failure::closed(),
        };
        self.fail_waiting(connections, nodes, gone.peer, &error);
        nodes.push_event(gone.node, gone.peer, gone.event);
        if let Some(queue) = self.waiting.remove(&gone.peer) {
            self.drop_undelivered(
                connections,
                nodes,
                gone.node,
                gone.peer,
                queue.messages,
                &error,
            );
        }
    }

    /// Matches the replies in a batch with their calls. Replies for the application stay in the
    /// batch, with its token restored. Replies to forwarded calls are relayed and removed, and
    /// replies to cancelled calls are dropped.
    pub(crate) fn route_replies<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        batch: &mut Batch,
    ) {
        let mut events = std::mem::take(&mut batch.events);
        events.retain_mut(|event| match event {
            Event::ReplyHeaders { .. } | Event::ReplyMetadata { .. } => {
                self.take_metadata(connections, event)
            }
            Event::Fault {
                token,
                code,
                retry: Retry::NotStarted,
                ..
            } if self.retry_unprocessed(
                connections,
                CallKey::of_token(*token),
                *code == FaultCode::Overloaded,
            ) =>
            {
                false
            }
            Event::Reply { token, .. } | Event::Fault { token, .. } | Event::Expired { token } => {
                let key = CallKey::of_token(*token);
                match self.take(connections, key).map(|call| call.caller) {
                    Some(Caller::Local(own)) => {
                        *token = own;
                        true
                    }
                    Some(Caller::Peer(connection, id)) => {
                        relay_reply(connections, connection, id, event, batch);
                        false
                    }
                    None => false,
                }
            }
            Event::Cancelled { id } => !self.cancel_forwarded(connections, batch.connection, *id),
            _ => true,
        });
        batch.events = events;
    }
}

/// Returns the call for `key`, or `None` if it has ended, even if its slot has been reused.
fn find(calls: &Slab<Call>, key: CallKey) -> Option<&Call> {
    let call = calls.get(key.slot as usize);
    call.filter(|call| call.serial == key.serial)
}

/// Builds the error for a queued call whose deadline has passed. `cause` is the failure of the last
/// attempt to reach the peer.
fn overdue(limit: Limit, cause: Option<&Failure>) -> Failure {
    let text = match cause.filter(|_| limit == Limit::Connection) {
        Some(cause) => format!(
            "the deadline passed while reconnecting to the peer; the last attempt failed: {cause}"
        ),
        None => format!("the deadline passed while the call waited for {limit}"),
    };
    Failure::new(FailureKind::DeadlineExceeded, text)
}
