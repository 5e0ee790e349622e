//! Outgoing requests, from the moment they are made until their reply.
//!
//! A call is either sent on one connection, or queued until its peer has a connection and credit.
//! Its caller is the application or, for a forwarded call, the connection that the request arrived
//! on. A forwarded call is cancelled when that connection ends.

mod callers;
mod forwarding;
mod grpc;
mod queue;
mod stranded;
mod subjects;
mod waiting;

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use slab::Slab;
use ztransport_proto::event::{self, Body, Event};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

pub use forwarding::{Forward, Route};

use crate::batch::{Batch, PeerEvent};
use crate::connections::{Connections, Ended};
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{CallKey, ConnectionKey, PeerKey};
use crate::os::{Os, Owner};
use crate::peers::{Gone, Nodes, Peers};
use forwarding::{Pinned, fault, relay_reply};
use grpc::GrpcCall;
use queue::Queue;
use stranded::Stranded;

/// A queued call that is cancelled or expires leaves a stale key in its queue. Stale keys are swept
/// out when they outnumber the live calls by more than this.
const STALE_MAX: usize = 64;

/// The arguments of an outgoing request.
pub(crate) struct Request<'a> {
    pub(crate) subject: &'a str,
    pub(crate) body: Body<'a>,
    pub(crate) metadata: &'a [u8],
    pub(crate) deadline: Option<Time>,
    /// Whether an earlier request of the same batch (requests that the application submits
    /// together) was accepted. If so, this one does not count against the limits of the peer's
    /// queue.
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
    /// Returns the id under which the codec counts this caller's share of the connection's request
    /// credit; 0 for the application.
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
    /// The time at which the queued call fails if its peer has no connection for it.
    give_up_at: Option<Time>,
    body: Bytes,
    metadata: Box<[u8]>,
    is_batched: bool,
    pinned: Option<Pinned>,
}

impl Unsent {
    fn of(request: Request<'_>) -> Unsent {
        Unsent {
            subject: request.subject.into(),
            long_wait_at: Time::ZERO,
            give_up_at: None,
            body: request.body.into_bytes(),
            metadata: request.metadata.into(),
            is_batched: request.is_batched,
            pinned: None,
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
    /// The stranded messages, by the number of their group.
    stranded: BTreeMap<u32, Stranded>,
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
        connections.check_hangups();
        let connection = match peers.open_connection(connections, peer) {
            Ok(connection) if !self.has_queued_before(peer, caller, request.subject) => connection,
            _ => return self.wait(connections, nodes, peers, peer, request, caller),
        };
        let key = self.next_key();
        // A call to a gRPC server keeps its message for retries. The codec refuses a larger one.
        if entry.is_grpc_server()
            && let Some(node) = nodes.get(node)
            && request.body.size() <= node.settings.limits.message_bytes_max as usize
        {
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

    /// Removes a call from the slab and from every index, and returns it.
    fn take<O: Os>(&mut self, connections: &mut Connections<O>, key: CallKey) -> Option<Call> {
        self.get(key)?;
        let call = self.calls.remove(key.slot as usize);
        if let Location::Waiting(unsent) = &call.location
            && let Some(queue) = self.waiting.get_mut(&call.peer)
        {
            queue.forget(key, &call, unsent);
            queue.stale += 1;
            // The next queued call on the removed call's subject may be smaller and fit the
            // available credit. No event would trigger an attempt to send it, so schedule one.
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
            if !self.retry_unprocessed(connections, key, FaultCode::Unavailable, *retry) {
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
        self.fail_queued(connections, nodes, gone.node, gone.peer, &error);
        nodes.push_event(gone.node, gone.peer, gone.event);
    }

    /// Returns the serial number of the newest call.
    pub(crate) fn last_serial(&self) -> u32 {
        self.serial
    }

    /// Cancels and fails the application's requests on `node` that are newer than the serial number
    /// `after`.
    pub(crate) fn abort_since<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        node: u32,
        after: u32,
        error: &Failure,
    ) {
        let age = |serial: u32| self.serial.wrapping_sub(serial);
        let calls = self.calls.iter();
        let late = calls.filter(|(_, call)| call.node == node && age(call.serial) < age(after));
        let late = late.filter_map(|(slot, call)| {
            let (slot, serial) = (slot as u32, call.serial);
            let Caller::Local(token) = call.caller else {
                return None;
            };
            Some((CallKey { slot, serial }, call.peer, token))
        });
        for (key, peer, token) in late.collect::<Vec<_>>() {
            self.cancel(connections, key);
            let event = PeerEvent::Failed {
                token,
                retry: Retry::Unknown,
                error: error.clone(),
            };
            nodes.push_event(node, peer, event);
        }
    }

    /// Matches the replies in a batch with their calls. A reply for the application stays in the
    /// batch, and gets the token that the application passed with the request. Replies to forwarded
    /// calls are relayed and removed, and replies to cancelled calls are dropped.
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
                token, code, retry, ..
            } if self.retry_unprocessed(connections, CallKey::of_token(*token), *code, *retry) => {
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
