//! Forwards messages from one peer to another inside the engine, without running Python code:
//! requests with their replies, and one-way messages, which wait here for flow-control credit.

use std::collections::BTreeMap;

use bytes::Bytes;
use ztransport_proto::event::{Body, Event, Payload};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use super::subjects::{BLOCKED_SUBJECTS_MAX, Offered, SubjectQueues};
use super::{Caller, Calls, Location, Request};
use crate::batch::{Batch, PeerEvent};
use crate::connections::Connections;
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{ConnectionKey, PeerKey};
use crate::os::Os;
use crate::peers::{Nodes, Peers};

const LATE: &str = "the deadline passed at the node that forwarded the request";

/// The longest time that is reserved for a fault to reach the caller before its deadline.
const RETURN_NANOS_MAX: u64 = 1_000_000_000;

/// A message to forward.
#[derive(Clone, Debug)]
pub struct Forward<'a> {
    /// The connection that the message arrived on.
    pub from: ConnectionKey,
    /// The peer to forward the message to.
    pub to: PeerKey,
    /// The subject on which to send the forwarded message.
    pub subject: &'a str,
    /// The payload.
    pub body: Body<'a>,
    /// The encoded metadata.
    pub metadata: &'a [u8],
}

/// How the application has chosen the next hop of a message. The engine only compares the fields.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The number of the group of peers, which is unique within the engine.
    pub group: u32,
    /// The hash of the key that selects one of them.
    pub key: u32,
}

/// Ties a queued request to one connection. On a later one it could overtake its predecessors,
/// which may still be in transit on this one, or have failed with it and be retried.
#[derive(Clone)]
pub(super) struct Pinned {
    /// `None` if that connection had already ended.
    connection: Option<ConnectionKey>,
    /// The subject that the request arrived on.
    subject: Box<str>,
}

impl Pinned {
    /// Returns the text of the caller's fault if the request must not be sent on `connection`.
    /// Publishers recognise it by the subject: see `LANE_NOT_OPEN` in `_broker/refusals.py`.
    pub(super) fn refusal(&self, connection: ConnectionKey) -> Option<String> {
        let text = || format!("{} is not open: the next hop has reconnected", self.subject);
        (self.connection != Some(connection)).then(text)
    }
}

/// A one-way message that is queued until the next hop grants credit. Its sender gets credit back
/// once it is forwarded.
#[derive(Debug)]
pub(super) struct Forwarded {
    from: ConnectionKey,
    /// The subject's number on the sender's connection.
    number: u16,
    /// Whether the message still holds its sender's credit. If not, it counts as backlog.
    has_credit: bool,
    body: Bytes,
    metadata: Box<[u8]>,
    pub(super) route: Option<Route>,
}

impl Forwarded {
    /// Copies a message that has to wait. `credit` is its subject's number on the sender's
    /// connection, and whether it still holds the sender's credit.
    pub(super) fn keep<O: Os>(
        connections: &mut Connections<O>,
        forward: Forward<'_>,
        (number, has_credit): (u16, bool),
        route: Option<Route>,
    ) -> Forwarded {
        let message = Forwarded {
            from: forward.from,
            number,
            has_credit,
            body: forward.body.into_bytes(),
            metadata: forward.metadata.into(),
            route,
        };
        if !has_credit {
            connections.add_to_backlog(forward.to, (message.from, number), message.bytes() as u64);
        }
        message
    }

    /// Returns the message's size if it has arrived on `from`, and otherwise 0.
    pub(super) fn bytes_from(&self, from: ConnectionKey) -> usize {
        if self.from == from { self.bytes() } else { 0 }
    }

    fn bytes(&self) -> usize {
        self.body.len() + self.metadata.len()
    }

    /// Returns the flow-control credit of a message that has left the queue for `hop`.
    pub(super) fn release<O: Os>(&self, connections: &mut Connections<O>, hop: PeerKey) {
        if self.has_credit {
            connections.release(self.from, self.number, 1, self.bytes() as u64);
        }
        self.remove_from_backlog(connections, hop);
    }

    /// Stops counting a message without credit against the backlog of `hop`.
    pub(super) fn remove_from_backlog<O: Os>(
        &self,
        connections: &mut Connections<O>,
        hop: PeerKey,
    ) {
        if !self.has_credit {
            connections.remove_from_backlog(hop, self.bytes() as u64);
        }
    }
}

impl Calls {
    /// Forwards a request, and later relays its reply, cancellation and deadline. A request that
    /// its caller has already cancelled is not forwarded.
    ///
    /// # Errors
    /// As for [`Calls::request`]. The application must then still reply to the incoming request.
    pub(crate) fn forward<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &Nodes<O>,
        peers: &Peers,
        forward: Forward<'_>,
        id: u64,
        deadline: Option<Time>,
    ) -> Result<(), Refusal> {
        let from = forward.from;
        let codec = connections.get(from).and_then(|conn| conn.codec.as_ref());
        if !codec.is_some_and(|codec| codec.is_awaited(id)) {
            fault(
                connections,
                from,
                id,
                FaultCode::Cancelled,
                Retry::NotStarted,
                "",
            );
            return Ok(());
        }
        let request = Request {
            is_batched: false,
            subject: forward.subject,
            body: forward.body,
            metadata: forward.metadata,
            deadline,
        };
        let caller = Caller::Peer(from, id);
        let call = self.start(connections, nodes, peers, forward.to, request, caller)?;
        self.forwarded.entry(from).or_default().insert(id, call);
        Ok(())
    }

    /// Ties a forwarded request to its peer's current connection, unless it has been sent.
    pub(crate) fn pin(&mut self, peers: &Peers, from: ConnectionKey, id: u64, subject: &str) {
        let key = self.forwarded.get(&from).and_then(|own| own.get(&id));
        if let Some(call) = key.and_then(|key| self.calls.get_mut(key.slot as usize))
            && let Location::Waiting(unsent) = &mut call.location
        {
            unsent.pinned = Some(Pinned {
                connection: peers.get(call.peer).ok().and_then(|peer| peer.current),
                subject: subject.into(),
            });
        }
    }

    /// Ends a forwarded request's wait for a connection while a quarter of its time is left, or
    /// `RETURN_NANOS_MAX`. A fault at the deadline would arrive after the caller's own timeout,
    /// which leaves the outcome unknown.
    pub(crate) fn give_up_early<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        from: ConnectionKey,
        id: u64,
    ) {
        if let Some(&key) = self.forwarded.get(&from).and_then(|own| own.get(&id))
            && let Some(call) = self.calls.get_mut(key.slot as usize)
            && let Location::Waiting(unsent) = &mut call.location
            && let Some(deadline) = call.deadline
            && let Some(queue) = self.waiting.get_mut(&call.peer)
        {
            let now = connections.reactor.now();
            let left = deadline.saturating_since(now);
            let at = now.after_nanos(left - RETURN_NANOS_MAX.min(left / 4));
            unsent.give_up_at = Some(at);
            queue.deadlines.insert((at, key));
            queue.schedule(connections, call.peer);
        }
    }

    /// Forwards a one-way message, immediately or as soon as the next hop grants credit. The
    /// sender's credit is returned only then, so back-pressure from a slow receiver reaches the
    /// sender.
    ///
    /// # Errors
    /// As for [`Peers::send`], except `WouldBlock`. The application must then still release the
    /// credit.
    pub(crate) fn forward_send<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        peers: &Peers,
        forward: Forward<'_>,
        credit: (u16, bool),
        route: Option<Route>,
    ) -> Result<(), Refusal> {
        let (to, subject) = (forward.to, forward.subject);
        let (body, metadata) = (&forward.body, forward.metadata);
        let bytes = (body.size() + metadata.len()) as u64;
        let queue = self.waiting.get(&to);
        if !queue.is_some_and(|queue| queue.messages.has(subject)) {
            match peers.send(connections, to, subject, body.clone(), metadata) {
                Err(Refusal::WouldBlock) => {}
                Ok(()) => {
                    if let (number, true) = credit {
                        connections.release(forward.from, number, 1, bytes);
                    }
                    return Ok(());
                }
                Err(refusal) => return Err(refusal),
            }
        }
        let message = Forwarded::keep(connections, forward, credit, route);
        let queue = self.waiting.entry(to).or_default();
        queue.messages.push(subject, message);
        Ok(())
    }

    /// Forwards a copy of a message that was queued for another peer. The copy takes over its credit.
    pub(super) fn forward_again<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        peers: &Peers,
        to: PeerKey,
        subject: &str,
        message: &Forwarded,
    ) -> Result<(), Refusal> {
        let forward = Forward {
            from: message.from,
            to,
            subject,
            body: Body::Owned(message.body.clone()),
            metadata: &message.metadata,
        };
        let credit = (message.number, message.has_credit);
        self.forward_send(connections, peers, forward, credit, message.route)
    }

    /// Returns the bytes of the requests and messages from `from` that are queued for a peer.
    pub(super) fn queued_bytes_from(&self, from: ConnectionKey) -> usize {
        let calls = self
            .forwarded
            .get(&from)
            .into_iter()
            .flat_map(BTreeMap::values);
        let calls = calls.filter_map(|key| match &self.get(*key)?.location {
            Location::Waiting(unsent) => Some(unsent.body.len() + unsent.metadata.len()),
            Location::Sent(..) => None,
        });
        let messages = self
            .waiting
            .values()
            .flat_map(|queue| queue.messages.iter());
        let messages = messages.map(|message| message.bytes_from(from));
        calls.chain(messages).sum::<usize>()
    }

    /// Sends the one-way messages queued for a peer, as far as its flow-control credit allows.
    /// Returns `true` if it stopped early to bound the work, with some subjects still untried.
    pub(super) fn forward_queued<O: Os>(
        &self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        peers: &Peers,
        to: PeerKey,
        messages: &mut SubjectQueues<Forwarded>,
    ) -> bool {
        let mut blocked_left = BLOCKED_SUBJECTS_MAX;
        messages.offer(&mut blocked_left, |subject, message| {
            let body = Body::Owned(message.body.clone());
            let sent = peers.send(connections, to, subject, body, &message.metadata);
            // The messages of a peer that is ending are stranded or dropped together.
            if matches!(
                sent,
                Err(Refusal::WouldBlock | Refusal::NoPeer | Refusal::Draining)
            ) {
                return Offered::SubjectBlocked;
            }
            message.release(connections, to);
            if let Err(refusal) = sent {
                let node = peers.get(to).map_or(u32::MAX, |peer| peer.node);
                report_undelivered(nodes, node, to, subject, 1, &refused(&refusal));
            }
            Offered::Consumed
        });
        messages.has_unvisited()
    }

    /// Propagates the cancellation of a forwarded request to the next hop, and sends the fault that
    /// frees the request's slot in the caller's window. Returns `false` if the request was not
    /// forwarded.
    pub(super) fn cancel_forwarded<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        connection: ConnectionKey,
        id: u64,
    ) -> bool {
        let own = self.forwarded.get(&connection);
        let Some(key) = own.and_then(|own| own.get(&id)).copied() else {
            return false;
        };
        let deadline = self.get(key).and_then(|call| call.deadline);
        self.cancel(connections, key);
        // If the deadline has passed here, report that and not a cancellation. The caller's clock
        // may lag ours, so the caller may still be waiting for the outcome.
        let is_late = deadline.is_some_and(|deadline| deadline <= connections.reactor.now());
        let (code, text) = match is_late {
            true => (FaultCode::DeadlineExceeded, LATE),
            false => (FaultCode::Cancelled, ""),
        };
        fault(connections, connection, id, code, Retry::Unknown, text);
        true
    }
}

/// Relays the outcome of a forwarded call (reply, fault or expiry) to the original caller.
pub(super) fn relay_reply<O: Os>(
    connections: &mut Connections<O>,
    to: ConnectionKey,
    id: u64,
    event: &Event,
    batch: &Batch,
) {
    match event {
        Event::Reply { payload, .. } => {
            let body = match payload {
                Payload::Span { .. } => Body::Borrowed(batch.bytes(payload)),
                Payload::Whole(bytes) => Body::Owned(Bytes::copy_from_slice(bytes)),
            };
            let replied = connections.command(to, |codec, _| codec.reply(id, body));
            if let Err(Refusal::Oversize { limit }) = replied {
                let text = format!("the reply is longer than the {limit} bytes the caller accepts");
                fault(connections, to, id, FaultCode::Limit, Retry::Failed, &text);
            }
        }
        Event::Fault {
            code, retry, text, ..
        } => {
            let text = String::from_utf8_lossy(batch.bytes(text));
            fault(connections, to, id, *code, *retry, &text);
        }
        _ => fault(
            connections,
            to,
            id,
            FaultCode::DeadlineExceeded,
            Retry::Unknown,
            LATE,
        ),
    }
}

/// Replies to a request with a fault. Errors are ignored, since the caller may have disconnected.
pub(super) fn fault<O: Os>(
    connections: &mut Connections<O>,
    to: ConnectionKey,
    id: u64,
    code: FaultCode,
    retry: Retry,
    text: &str,
) {
    let _ = connections.command(to, |codec, _| codec.fault(id, code, retry, text));
}

pub(super) fn refused(refusal: &Refusal) -> Failure {
    Failure::new(
        FailureKind::Closed,
        format!("the next hop refused it: {refusal:?}"),
    )
}

pub(super) fn report_undelivered<O: Os>(
    nodes: &mut Nodes<O>,
    node: u32,
    to: PeerKey,
    subject: &str,
    count: u64,
    failure: &Failure,
) {
    if let Some(node) = nodes.get_mut(node) {
        node.counters.undelivered += count;
    }
    let event = PeerEvent::Undelivered {
        subject: subject.to_owned(),
        count,
        error: failure.clone(),
    };
    nodes.push_event(node, to, event);
}
