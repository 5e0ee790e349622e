//! Calls that wait for a connection or for credit: queueing them, sending them once that is
//! possible, and failing them at their deadlines.

use std::collections::BTreeSet;

use ztransport_proto::event::{Body, SendError};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::flow_control::Limit;
use ztransport_proto::time::Time;

use super::forwarding::fault;
use super::grpc::GrpcCall;
use super::queue::Queue;
use super::subjects::Offered;
use super::{Call, Caller, Calls, Location, Request, Unsent};
use crate::batch::PeerEvent;
use crate::connections::Connections;
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{CallKey, ConnectionKey, PeerKey};
use crate::os::{Os, Owner};
use crate::peers::{Nodes, Peers};

// Publishers recognise the ends of these texts: see `_broker/refusals.py`.
const UNREACHABLE: &str = "the gateway's broker is unreachable";
const LANE_CLOSED: &str = "the gateway's broker is unreachable, so the lane is closed";

impl Calls {
    /// Queues a call that cannot be sent now, within the limits of its peer's queue.
    pub(super) fn wait<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &Nodes<O>,
        peers: &Peers,
        peer: PeerKey,
        request: Request<'_>,
        caller: Caller,
    ) -> Result<CallKey, Refusal> {
        let entry = peers.get(peer)?;
        if let Some(refusal) = entry.refusal(connections) {
            return Err(refusal);
        }
        let slot = entry.node;
        let node = nodes.get(slot).ok_or(Refusal::NoPeer)?;
        let bytes = request.body.size();
        // This check only spares a copy. The connection that sends the call has the last word.
        let limit = (node.settings.limits.message_bytes_max).max(entry.message_bytes_max);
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
        peers.wake(connections, peer);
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

    /// Whether a forwarded one-way message is queued for this peer.
    pub(crate) fn has_queued_messages(&self, peer: PeerKey) -> bool {
        (self.waiting.get(&peer)).is_some_and(|queue| !queue.messages.is_empty())
    }

    /// Returns the peers for which forwarded one-way messages are queued.
    pub(crate) fn peers_with_queued_messages(&self) -> impl Iterator<Item = PeerKey> {
        let waiting = self.waiting.iter();
        let has_messages = waiting.filter(|(_, queue)| !queue.messages.is_empty());
        has_messages.map(|(peer, _)| *peer)
    }

    /// Sends the calls and messages queued for a peer, which may have gained credit or a
    /// connection. If the peer will never take them, they fail instead.
    pub(crate) fn send_queued<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        peers: &Peers,
        peer: PeerKey,
    ) {
        if let Ok(entry) = peers.get(peer)
            && let Some(refusal) = entry.refusal(connections)
        {
            let failure = match refusal {
                Refusal::NoPeer => Failure::closed(),
                _ => Failure::new(FailureKind::ShuttingDown, "the peer is shutting down"),
            };
            return self.fail_queued(connections, nodes, entry.node, peer, &failure);
        }
        if self.has_waiting(peer) {
            peers.wake(connections, peer);
        }
        if let Some(queue) = self.waiting.get_mut(&peer) {
            queue.calls.start_round();
            queue.messages.start_round();
            self.continue_round(connections, nodes, peers, peer);
        }
    }

    /// Tries the subjects of a peer's queues that have not been tried since credit last arrived,
    /// and sends as far as credit allows. If it stops early to bound the work, a timer resumes it
    /// after 1 ms.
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
        connections.check_hangups();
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
        if let (Some(pinned), Caller::Peer(from, id)) = (&unsent.pinned, call.caller)
            && let Some(text) = pinned.refusal(connection)
        {
            queue.forget(key, call, unsent);
            self.take(connections, key);
            let code = FaultCode::NoHandler;
            fault(connections, from, id, code, Retry::NotStarted, &text);
            return Offered::Consumed;
        }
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

    /// Fails those of a peer's queued calls whose deadlines have passed, and reports with
    /// `PeerEvent::LongWait` those that have been queued for unusually long.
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
                if let Some(failure) = self.timed_out(connections, peers, key) {
                    self.fail(connections, nodes, key, Retry::NotStarted, &failure);
                }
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

    /// Returns the failure of a queued call whose timer is due. Before its deadline, a call that
    /// only lacks credit has none.
    fn timed_out<O: Os>(
        &self,
        connections: &Connections<O>,
        peers: &Peers,
        key: CallKey,
    ) -> Option<Failure> {
        let call = self.get(key)?;
        let limit = self.limit_of(connections, peers, key);
        let limit = limit.map(|(_, limit)| limit).unwrap_or_default();
        if call.deadline <= Some(connections.reactor.now()) {
            return Some(overdue(limit, peers.last_failure(call.peer)));
        }
        let text = match &call.location {
            Location::Waiting(unsent) if unsent.pinned.is_some() => LANE_CLOSED,
            _ => UNREACHABLE,
        };
        (limit == Limit::Connection).then(|| Failure::new(FailureKind::ConnectionLost, text))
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

    /// Fails the calls and ends the forwarded messages that are queued for a peer of `node`.
    pub(super) fn fail_queued<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        node: u32,
        peer: PeerKey,
        error: &Failure,
    ) {
        self.fail_waiting(connections, nodes, peer, error);
        if let Some(queue) = self.waiting.remove(&peer) {
            self.end_undelivered(connections, nodes, node, peer, queue.messages, error);
        }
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
