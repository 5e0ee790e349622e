//! Forwards messages to another peer without involving the binding: requests with their replies,
//! and one-way messages, which wait here for credit.

use std::collections::BTreeMap;

use bytes::Bytes;
use ztransport_proto::event::{Body, Event, Payload};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use super::lanes::{Lanes, Offered, REFUSALS_MAX};
use super::{Caller, Calls, Place, Request};
use crate::batch::{Batch, PeerEvent};
use crate::connections::Connections;
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{ConnectionKey, PeerKey};
use crate::os::Os;
use crate::peers::{Nodes, Peers};

const LATE: &str = "the deadline passed at the node that forwarded the request";

/// A message to forward.
#[derive(Debug)]
pub struct Forward<'a> {
    /// The connection it came by.
    pub from: ConnectionKey,
    /// Who will get it.
    pub to: PeerKey,
    /// Its subject there.
    pub subject: &'a str,
    /// The message.
    pub body: Body<'a>,
    /// Its metadata.
    pub metadata: &'a [u8],
}

/// A one-way message that waits for credit. Its sender gets credit once it is forwarded.
#[derive(Debug)]
pub(super) struct Forwarded {
    from: ConnectionKey,
    /// The sender's number of its subject.
    number: u16,
    body: Bytes,
    metadata: Box<[u8]>,
}

impl Forwarded {
    fn bytes(&self) -> usize {
        self.body.len() + self.metadata.len()
    }

    /// Gives the sender its credit back.
    fn release<O: Os>(&self, connections: &mut Connections<O>) {
        release(connections, self.from, self.number, self.bytes() as u64);
    }
}

impl Calls {
    /// Passes a request on. Its answer, cancellation and deadline are passed on, too. A request for
    /// which nobody waits is not.
    ///
    /// # Errors
    /// Those of a request; this one is still unanswered then.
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
        let codec = connections.get(from).and_then(|link| link.codec.as_ref());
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
        let asker = Caller::Peer(from, id);
        let call = self.ask(connections, nodes, peers, forward.to, request, asker)?;
        self.passed.entry(from).or_default().insert(id, call);
        Ok(())
    }

    /// Passes a one-way message on, at once or as soon as there is room. Its sender gets the credit
    /// back when it has left, so that a slow receiver slows the sender down.
    ///
    /// # Errors
    /// Those of a one-way message but `WouldBlock`; the credit is still to be released then.
    pub(crate) fn forward_send<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        peers: &Peers,
        forward: Forward<'_>,
        number: u16,
    ) -> Result<(), Refusal> {
        let (to, from, subject) = (forward.to, forward.from, forward.subject);
        let (body, metadata) = (forward.body, forward.metadata);
        let queue = self.waiting.get(&to);
        if !queue.is_some_and(|queue| queue.messages.has(subject)) {
            match peers.send(connections, to, subject, body.clone(), metadata) {
                Err(Refusal::WouldBlock) => {}
                Ok(()) => {
                    let bytes = body.as_slice().len() + metadata.len();
                    release(connections, from, number, bytes as u64);
                    return Ok(());
                }
                Err(refusal) => return Err(refusal),
            }
        }
        let message = Forwarded {
            from,
            number,
            body: body.into_bytes(),
            metadata: metadata.into(),
        };
        let queue = self.waiting.entry(to).or_default();
        queue.messages.push(subject, message);
        Ok(())
    }

    /// Bytes of what came by a connection, is to be passed on and still waits here.
    pub(crate) fn passed_bytes(&self, from: ConnectionKey) -> usize {
        let calls = self
            .passed
            .get(&from)
            .into_iter()
            .flat_map(BTreeMap::values);
        let calls = calls.filter_map(|key| match &self.get(*key)?.place {
            Place::Waiting(unsent) => Some(unsent.body.len() + unsent.metadata.len()),
            Place::Sent(..) => None,
        });
        let messages = self
            .waiting
            .values()
            .flat_map(|queue| queue.messages.iter());
        let own = messages.filter(|message| message.from == from);
        calls.sum::<usize>() + own.map(Forwarded::bytes).sum::<usize>()
    }

    /// Sends the one-way messages that wait for room at a peer, as far as there is some. Returns whether
    /// some had no turn.
    pub(super) fn pass_waiting<O: Os>(
        &self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        peers: &Peers,
        to: PeerKey,
        messages: &mut Lanes<Forwarded>,
    ) -> bool {
        let mut refusals = REFUSALS_MAX;
        messages.offer(&mut refusals, |subject, message| {
            let body = Body::Owned(message.body.clone());
            let sent = peers.send(connections, to, subject, body, &message.metadata);
            if matches!(sent, Err(Refusal::WouldBlock | Refusal::NoPeer)) {
                return Offered::Refused;
            }
            message.release(connections);
            if let Err(refusal) = sent {
                let text = format!("the next hop refused it: {refusal:?}");
                let node = peers.get(to).map_or(u32::MAX, |peer| peer.node);
                let failure = Failure::new(FailureKind::Closed, text);
                tell_undelivered(nodes, node, to, subject, 1, &failure);
            }
            Offered::Taken
        });
        messages.has_turns()
    }

    /// A peer is gone for good: what was to be passed on to it is lost, which is counted and told.
    pub(super) fn lose<O: Os>(
        &self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        node: u32,
        to: PeerKey,
        messages: Lanes<Forwarded>,
        failure: &Failure,
    ) {
        for (subject, lane) in messages.into_lanes() {
            tell_undelivered(nodes, node, to, &subject, lane.len() as u64, failure);
            lane.iter().for_each(|message| message.release(connections));
        }
    }

    /// The caller of a request that was passed on has given up: so does this node, and it frees the
    /// caller's slot. Returns whether the request was passed on.
    pub(super) fn cancel_passed<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        connection: ConnectionKey,
        id: u64,
    ) -> bool {
        let own = self.passed.get(&connection);
        let Some(key) = own.and_then(|own| own.get(&id)).copied() else {
            return false;
        };
        let deadline = self.get(key).and_then(|call| call.deadline);
        self.cancel(connections, key);
        // The caller's own clock may be behind: then it still waits, and is told why.
        let is_late = deadline.is_some_and(|deadline| deadline <= connections.reactor.now());
        let (code, text) = match is_late {
            true => (FaultCode::DeadlineExceeded, LATE),
            false => (FaultCode::Cancelled, ""),
        };
        fault(connections, connection, id, code, Retry::Unknown, text);
        true
    }
}

/// Gives the answer of a call to who asked.
pub(super) fn pass_back<O: Os>(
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

/// Answers with a fault. The caller may be gone by now: then nobody waits for it.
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

fn release<O: Os>(connections: &mut Connections<O>, from: ConnectionKey, number: u16, bytes: u64) {
    // A sender that is gone needs no credit.
    let _ = connections.command(from, |codec, _| {
        codec.release_subject(number, 1, bytes);
        Ok(())
    });
}

fn tell_undelivered<O: Os>(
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
    let notice = PeerEvent::Undelivered {
        subject: subject.to_owned(),
        count,
        error: failure.clone(),
    };
    nodes.tell(node, to, notice);
}
