//! Blocked flows, and the order in which they resume. No operation scans all of them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Claim, Held, Priority, SMALL_FLOW_BYTES_MAX, Shares};
use crate::event::Event;

/// What a message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flow {
    Subject(u16),
    Stream(u64),
    /// The opening of a stream on a subject.
    Opening(u16),
}

impl Flow {
    /// The event that lets it try again.
    pub(crate) fn event(self) -> Event {
        match self {
            Self::Subject(subject) | Self::Opening(subject) => Event::Room { subject },
            Self::Stream(id) => Event::StreamRoom { id },
        }
    }
}

/// What the next message of a flow needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Credit for its own window. If it `must_ask`, the receiver sends none without BLOCKED.
    Window { must_ask: bool },
    /// A part of what all flows share. A subject with nothing in flight also `takes_number` (W-14).
    Budget { claim: Claim, takes_number: bool },
}

/// Flows with similar needs share a queue, so that one that cannot go blocks none that needs much less.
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
    /// Its place in the order of arrival.
    ticket: u64,
    /// Messages that the flow had sent when it began to wait, if it counts them.
    sent: Option<u64>,
    bytes: usize,
    need: Need,
}

/// All blocked flows of a connection.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    flows: BTreeMap<Flow, Waiter>,
    /// Those that need a part of the budget, by ticket. No queue is empty.
    queues: BTreeMap<Class, BTreeMap<u64, (Flow, Claim)>>,
    /// Those that must ask for their own credit.
    asking: BTreeSet<Flow>,
    /// Flows that were woken. One that is refused again before it has sent anything keeps its place.
    woken: BTreeMap<Flow, Waiter>,
    tickets: u64,
}

impl Waiters {
    /// The size of the message that a flow waits with.
    pub(crate) fn bytes(&self, flow: Flow) -> Option<usize> {
        self.flows.get(&flow).map(|waiter| waiter.bytes)
    }

    pub(crate) fn flows(&self) -> Vec<Flow> {
        self.flows.keys().copied().collect()
    }

    /// Whether a change of the budget or of the output concerns any flow.
    #[inline]
    pub(crate) fn is_interested(&self) -> bool {
        !self.queues.is_empty() || !self.asking.is_empty()
    }

    /// Adds a flow, or updates one, which keeps its place.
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
            Need::Window { must_ask } => self.asking.extend(must_ask.then_some(flow)),
            Need::Budget {
                claim,
                takes_number,
            } => {
                let queue = self.queues.entry(Class::of(claim, takes_number));
                queue.or_default().insert(ticket, (flow, claim));
            }
        }
    }

    /// Forgets a flow, and returns whether it was waiting.
    pub(crate) fn remove(&mut self, flow: Flow) -> bool {
        self.woken.remove(&flow);
        self.dequeue(flow).is_some()
    }

    fn dequeue(&mut self, flow: Flow) -> Option<Waiter> {
        let waiter = self.flows.remove(&flow)?;
        self.asking.remove(&flow);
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

    /// The first flow of each queue with its ticket and cost, or `None` where it does not fit.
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

    /// Whether a flow lacks credit that the receiver might not send by itself.
    pub(crate) fn must_ask(&self, held: Held, shares: Shares, has_number: bool) -> bool {
        !self.asking.is_empty()
            || self
                .heads(held, shares, has_number)
                .any(|head| head.is_none())
    }

    /// Wakes flows, oldest first, until their messages would fill the budget or `space` in the output.
    /// Returns whether there is credit for others if these send nothing after all.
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
            // A small message is seldom the only one.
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

    /// Which streams are woken while 12.5 of 16 MiB are held, and whether others would fit.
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

    fn rooms(ids: &[u64]) -> Vec<Event> {
        ids.iter().map(|&id| Event::StreamRoom { id }).collect()
    }

    #[test]
    fn as_many_as_fit_are_woken_in_the_order_of_arrival() {
        let streams = [(9, MIB), (3, 2 * MIB), (5, MIB), (9, MIB)];
        assert_eq!(woken(&streams, u64::MAX), (rooms(&[9, 3]), true));
        assert_eq!(woken(&streams, 1), (rooms(&[9]), true));
    }

    #[test]
    fn a_message_that_does_not_fit_blocks_no_smaller_one() {
        assert_eq!(
            woken(&[(1, 4 * MIB), (2, MIB)], u64::MAX),
            (rooms(&[2]), false)
        );
    }
}
