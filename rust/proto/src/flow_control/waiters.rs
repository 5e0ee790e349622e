//! Blocked flows, and the order in which they resume. No operation scans all of them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Claim, Held, Priority, SMALL_FLOW_BYTES_MAX, Shares};
use crate::event::Event;

/// The subject or stream for which a message needs credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flow {
    Subject(u16),
    Stream(u64),
    /// The opening of a stream on a subject.
    Opening(u16),
}

impl Flow {
    /// The event that notifies this flow's sender that it may retry.
    pub(crate) fn event(self) -> Event {
        match self {
            Self::Subject(subject) | Self::Opening(subject) => Event::SubjectCredit { subject },
            Self::Stream(id) => Event::StreamCredit { id },
        }
    }
}

/// The resource that a flow's next message needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Credit in the flow's own window. With `must_send_blocked`, the receiver may not send that
    /// credit unless it gets BLOCKED.
    Window { must_send_blocked: bool },
    /// Space in the connection budget. `takes_number` is set for a subject with nothing in flight,
    /// which also counts against the limit on subjects with unread messages (W-14).
    Budget { claim: Claim, takes_number: bool },
}

/// The key of a wait queue. Only flows with similar needs share a queue, so that a large message at
/// its head does not block much smaller ones.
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
    /// The flow's place in the order of arrival; lower tickets are woken first.
    ticket: u64,
    /// The number of messages that the flow had sent when it blocked, if it counts them. This shows
    /// whether it has sent anything since it was woken.
    sent: Option<u64>,
    bytes: usize,
    need: Need,
}

/// All blocked flows of a connection.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    flows: BTreeMap<Flow, Waiter>,
    /// The flows that wait for the connection budget, by class and then by ticket. No queue is
    /// empty.
    queues: BTreeMap<Class, BTreeMap<u64, (Flow, Claim)>>,
    /// The flows that wait for their own window, and will get no credit without BLOCKED.
    needing_blocked: BTreeSet<Flow>,
    /// Flows that were woken. One that is refused again before it has sent anything keeps its place.
    woken: BTreeMap<Flow, Waiter>,
    tickets: u64,
}

impl Waiters {
    /// The size of the refused message, if `flow` is blocked.
    pub(crate) fn bytes(&self, flow: Flow) -> Option<usize> {
        self.flows.get(&flow).map(|waiter| waiter.bytes)
    }

    pub(crate) fn flows(&self) -> Vec<Flow> {
        self.flows.keys().copied().collect()
    }

    /// Whether any flow needs to be checked again when the budget or the send buffer changes.
    #[inline]
    pub(crate) fn is_interested(&self) -> bool {
        !self.queues.is_empty() || !self.needing_blocked.is_empty()
    }

    /// Registers a blocked flow. A flow that is already registered keeps its place in the order.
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

    /// Removes a flow, and returns whether it was waiting.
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

    /// Yields the ticket, flow and cost of the head of each queue, or `None` for a head that does
    /// not fit.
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

    /// Whether BLOCKED is needed, because a flow lacks credit that the receiver might not send
    /// unprompted.
    pub(crate) fn must_send_blocked(&self, held: Held, shares: Shares, has_number: bool) -> bool {
        !self.needing_blocked.is_empty()
            || self
                .heads(held, shares, has_number)
                .any(|head| head.is_none())
    }

    /// Wakes flows, oldest first, until their messages would fill the budget or the `space` left in
    /// the send buffer. Returns whether more flows would fit if the woken ones send nothing.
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
            promised.messages += cost;
            // A flow with a small message usually sends several, so assume a minimum size for each.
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

    /// Blocks the given streams and wakes them while 12.5 of 16 MiB are in use. Returns the events,
    /// and whether more streams would fit.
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
    fn blocked_streams_are_woken_in_arrival_order_while_they_fit() {
        let streams = [(9, MIB), (3, 2 * MIB), (5, MIB), (9, MIB)];
        assert_eq!(woken(&streams, u64::MAX), (credit_events(&[9, 3]), true));
        assert_eq!(woken(&streams, 1), (credit_events(&[9]), true));
    }

    #[test]
    fn a_message_too_large_for_the_budget_does_not_block_a_smaller_one() {
        assert_eq!(
            woken(&[(1, 4 * MIB), (2, MIB)], u64::MAX),
            (credit_events(&[2]), false)
        );
    }
}
