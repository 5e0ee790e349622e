//! The subjects and streams ("flows") that flow control has blocked, and the order in which they
//! resume. They are indexed, so that waking one does not scan them all.

use std::collections::{BTreeMap, BTreeSet};

use super::{Claim, Held, Priority, SMALL_FLOW_BYTES_MAX, Shares};
use crate::event::Event;

/// The subject or stream for which a message needs credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flow {
    Subject(u16),
    Stream(u64),
    /// An attempt to open a stream on the subject with this number.
    Opening(u16),
}

impl Flow {
    /// The event that notifies the blocked sender of this subject or stream that it may retry.
    pub(crate) fn event(self) -> Event {
        match self {
            Self::Subject(subject) | Self::Opening(subject) => Event::SubjectCredit { subject },
            Self::Stream(id) => Event::StreamCredit { id },
        }
    }
}

/// The flow-control resource that the next message of a subject or stream needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Credit in the window of the subject or stream itself. With `must_send_blocked`, the receiver
    /// might not send that credit unless we ask for it with a BLOCKED frame.
    Window { must_send_blocked: bool },
    /// Space in the connection's byte budget. `takes_number` is set for a subject with nothing in
    /// flight: its message would also count against the limit on subjects with unread messages
    /// (W-14).
    Budget { claim: Claim, takes_number: bool },
}

/// The key of a queue of blocked senders. Only senders with similar needs share a queue, so that a
/// large message at its head does not block much smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    priority: Priority,
    magnitude: u32,
    takes_number: bool,
}

impl Class {
    fn of(claim: Claim, takes_number: bool) -> Self {
        Self {
            priority: claim.priority,
            magnitude: (claim.own + claim.cost).ilog2(),
            takes_number,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    /// The blocked sender's place in the order of arrival; lower tickets are woken first.
    ticket: u64,
    /// The number of messages that the subject or stream had sent when it blocked, if they are
    /// counted. A sender that blocks again with the same number keeps its place in the queue.
    sent: Option<u64>,
    bytes: usize,
    need: Need,
}

/// All subjects and streams of a connection that flow control has blocked.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    flows: BTreeMap<Flow, Waiter>,
    /// The senders that wait for space in the connection's byte budget, grouped by similar needs
    /// and then in order of arrival. No queue is empty.
    queues: BTreeMap<Class, BTreeMap<u64, (Flow, Claim)>>,
    /// The senders that wait for credit in their own window, and will get none unless we ask the
    /// peer with a BLOCKED frame.
    needing_blocked: BTreeSet<Flow>,
    /// The senders that were woken. One that is refused again before it has sent anything keeps its
    /// former place in the queue.
    woken: BTreeMap<Flow, Waiter>,
    tickets: u64,
}

impl Waiters {
    /// The size of the refused message, if the subject or stream `flow` is blocked.
    pub(crate) fn bytes(&self, flow: Flow) -> Option<usize> {
        self.flows.get(&flow).map(|waiter| waiter.bytes)
    }

    pub(crate) fn flows(&self) -> Vec<Flow> {
        self.flows.keys().copied().collect()
    }

    /// Whether any blocked sender must be checked again when space in the connection's byte budget
    /// or send buffer is freed.
    #[inline]
    pub(crate) fn is_interested(&self) -> bool {
        !self.queues.is_empty() || !self.needing_blocked.is_empty()
    }

    /// Registers a subject or stream as blocked. If it is blocked already, it keeps its place in
    /// the order of waking.
    pub(crate) fn insert(&mut self, flow: Flow, sent: Option<u64>, bytes: usize, need: Need) {
        self.tickets += 1;
        let unserved = self
            .woken
            .remove(&flow)
            .filter(|woken| sent.is_some() && woken.sent == sent);
        let ticket = self
            .dequeue(flow)
            .or(unserved)
            .map_or(self.tickets, |former| former.ticket);
        self.flows.insert(
            flow,
            Waiter {
                ticket,
                sent,
                bytes,
                need,
            },
        );
        match need {
            Need::Window { must_send_blocked } => self
                .needing_blocked
                .extend(must_send_blocked.then_some(flow)),
            Need::Budget {
                claim,
                takes_number,
            } => {
                let queue = self.queues.entry(Class::of(claim, takes_number));
                queue.or_default().insert(ticket, (flow, claim));
            }
        }
    }

    /// Stops tracking a subject or stream, and returns whether it was blocked.
    pub(crate) fn remove(&mut self, flow: Flow) -> bool {
        self.woken.remove(&flow);
        self.dequeue(flow).is_some()
    }

    fn dequeue(&mut self, flow: Flow) -> Option<Waiter> {
        let waiter = self.flows.remove(&flow)?;
        self.needing_blocked.remove(&flow);
        if let Need::Budget {
            claim,
            takes_number,
        } = waiter.need
        {
            let class = Class::of(claim, takes_number);
            let queue = self.queues.get_mut(&class)?;
            queue.remove(&waiter.ticket);
            if queue.is_empty() {
                self.queues.remove(&class);
            }
        }
        Some(waiter)
    }

    /// For each queue of blocked senders, yields the first one's ticket (its order of arrival),
    /// subject or stream, and message cost. Yields `None` if that sender's message does not fit
    /// yet.
    fn heads(
        &self,
        held: Held,
        shares: Shares,
        has_number: bool,
    ) -> impl Iterator<Item = Option<(u64, Flow, u64)>> {
        self.queues.iter().map(move |(class, queue)| {
            let (ticket, (flow, claim)) = queue.first_key_value()?;
            let fits = held.allows_message(*claim, shares) && (has_number || !class.takes_number);
            fits.then_some((*ticket, *flow, claim.cost))
        })
    }

    /// Whether we must ask the peer for credit with a BLOCKED frame, because a sender lacks credit
    /// that the peer might not send unprompted.
    pub(crate) fn must_send_blocked(&self, held: Held, shares: Shares, has_number: bool) -> bool {
        !self.needing_blocked.is_empty()
            || self
                .heads(held, shares, has_number)
                .any(|head| head.is_none())
    }

    /// Wakes blocked senders, oldest first, until their messages would fill the connection's byte
    /// budget or the `space` left in the send buffer. Returns whether more senders would fit if the
    /// woken ones send nothing.
    pub(crate) fn wake(
        &mut self,
        held: Held,
        shares: Shares,
        has_number: bool,
        mut space: u64,
        events: &mut Vec<Event>,
    ) -> bool {
        let mut promised = held;
        while space > 0 {
            let oldest = self.heads(promised, shares, has_number).flatten().min();
            let Some((_, flow, cost)) = oldest else { break };
            if let Some(waiter) = self.dequeue(flow) {
                self.woken.insert(flow, waiter);
            }
            events.push(flow.event());
            match flow {
                Flow::Opening(_) => promised.hold_opening(cost),
                _ => promised.messages += cost,
            }
            // A woken sender of a small message usually sends several more, so assume that each
            // sender uses a minimum amount of the send buffer.
            space = space.saturating_sub(cost.max(SMALL_FLOW_BYTES_MAX));
        }
        self.heads(held, shares, has_number)
            .any(|head| head.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;

    const MIB: usize = 1 << 20;

    /// Blocks streams with the given ids and message sizes, then wakes them while 12.5 MiB of the
    /// 16 MiB budget are in use. Returns the events, and whether more streams would fit.
    fn woken(streams: &[(u64, usize)], space: u64) -> (Vec<Event>, bool) {
        let (mut waiters, mut events) = (Waiters::default(), Vec::new());
        for &(id, bytes) in streams {
            let (claim, takes_number) = (Claim::new(0, bytes, true), false);
            waiters.insert(
                Flow::Stream(id),
                None,
                bytes,
                Need::Budget {
                    claim,
                    takes_number,
                },
            );
        }
        let held = Held {
            messages: 25 << 19,
            ..Held::default()
        };
        let has_more = waiters.wake(held, Limits::default().shares(), true, space, &mut events);
        (events, has_more)
    }

    fn credit_events(ids: &[u64]) -> Vec<Event> {
        ids.iter().map(|&id| Event::StreamCredit { id }).collect()
    }

    #[test]
    fn blocked_streams_are_woken_oldest_first_until_the_budget_or_send_buffer_is_full() {
        let streams = [(9, MIB), (3, 2 * MIB), (5, MIB), (9, MIB)];
        assert_eq!(woken(&streams, u64::MAX), (credit_events(&[9, 3]), true));
        assert_eq!(woken(&streams, 1), (credit_events(&[9]), true));
    }

    #[test]
    fn a_message_that_exceeds_the_free_byte_budget_does_not_block_a_smaller_one() {
        assert_eq!(
            woken(&[(1, 4 * MIB), (2, MIB)], u64::MAX),
            (credit_events(&[2]), false)
        );
    }
}
