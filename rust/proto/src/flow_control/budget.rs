//! The connection budget: the limit on the bytes that all flows have in flight together.
//!
//! The receiver enforces only the totals (W-54). The sender divides them by two rules of its own:
//!
//! 1. **Fair share.** A flow must leave at least as much free as it holds, so that no single flow
//!    can exhaust the budget: [`is_fair`].
//! 2. **Reserve.** The last part of the budget is kept for messages that are likely to be consumed,
//!    so that unread flows cannot block those that are read: [`Priority`].

use super::{MESSAGE_OVERHEAD_BYTES, SMALL_FLOW_BYTES_MAX};
use crate::limits::{Limits, REQUEST_WINDOW_COUNT_CEILING};

/// The maximum number of outstanding requests over all subjects, given the per-subject `window`
/// (W-25).
#[inline]
#[must_use]
pub const fn request_slots(window: u32) -> u32 {
    let slots = window.saturating_mul(4);
    if slots < REQUEST_WINDOW_COUNT_CEILING {
        slots
    } else {
        REQUEST_WINDOW_COUNT_CEILING
    }
}

/// The division of `connection_bytes_max` among requests, messages and replies (W-54).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// The receiver's `connection_bytes_max`.
    pub bytes: u64,
    /// The receiver's `message_bytes_max`.
    pub message_bytes: u32,
}

impl Shares {
    /// The bytes available to outstanding requests and unconsumed messages together.
    #[inline]
    #[must_use]
    pub const fn all(self) -> u64 {
        self.bytes / 4 * 3
    }

    /// The bytes available to one-way and stream messages. This is less than [`all`](Self::all), so
    /// that unread messages cannot block requests.
    #[inline]
    #[must_use]
    pub const fn messages(self) -> u64 {
        self.bytes / 2
    }

    /// The maximum byte window of one subject or stream.
    #[inline]
    #[must_use]
    pub const fn flow(self) -> u64 {
        self.bytes / 4
    }

    /// The limit on the total announced length of partially received replies.
    #[inline]
    #[must_use]
    pub const fn replies(self) -> u64 {
        self.bytes / 4
    }
}

impl Limits {
    /// The division of this side's connection budget among requests, messages and replies.
    #[inline]
    #[must_use]
    pub const fn shares(&self) -> Shares {
        Shares {
            bytes: self.connection_bytes_max,
            message_bytes: self.message_bytes_max,
        }
    }
}

/// The amount that a message of `bytes` counts against the connection budget. A fixed overhead
/// bounds the number of empty messages.
#[inline]
#[must_use]
pub(crate) const fn cost(bytes: usize) -> u64 {
    bytes as u64 + MESSAGE_OVERHEAD_BYTES
}

/// The fair-share rule: a flow that holds `own` may add `more` if it would then hold no more than
/// is now free. `held` is the total of all flows, and `max` the budget. A message always fits into
/// an empty budget.
#[inline]
#[must_use]
pub(crate) const fn is_fair(own: u64, more: u64, held: u64, max: u64) -> bool {
    held == 0 || own + more <= max.saturating_sub(held)
}

/// Determines how much of the connection budget a message may fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// The first message in flight on its subject, or one that a stream's reader is waiting for. It
    /// may use the whole budget.
    Awaited,
    /// A message of a flow with little in flight. It must leave space for one message of the
    /// maximum size, plus a sixteenth of the budget.
    Small,
    /// Any other message. It must leave space for one message of the maximum size, plus an eighth
    /// of the budget.
    Bulk,
}

impl Priority {
    #[inline]
    pub(super) const fn ceiling(self, budget: u64, shares: Shares) -> u64 {
        let (largest, margin) = (shares.message_bytes as u64, budget / 16);
        match self {
            Self::Awaited => budget,
            Self::Small => budget - largest - margin,
            Self::Bulk => budget - largest - 2 * margin,
        }
    }
}

/// The part of the connection budget that one more message needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    /// The budget that the message's flow already uses.
    pub(super) own: u64,
    pub(super) cost: u64,
    pub(super) priority: Priority,
}

impl Claim {
    #[inline]
    pub(crate) const fn new(own: u64, bytes: usize, is_awaited: bool) -> Self {
        let cost = cost(bytes);
        let priority = match is_awaited {
            true => Priority::Awaited,
            false if own + cost <= SMALL_FLOW_BYTES_MAX => Priority::Small,
            false => Priority::Bulk,
        };
        Self {
            own,
            cost,
            priority,
        }
    }

    #[inline]
    const fn fits(self, held: u64, budget: u64, shares: Shares) -> bool {
        is_fair(
            self.own,
            self.cost,
            held,
            self.priority.ceiling(budget, shares),
        )
    }
}

/// The used part of a receiver's connection budget, in bytes. Sender and receiver each keep a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    /// The cost of outstanding requests.
    pub(crate) requests: u64,
    /// The cost of one-way and stream messages that are not credited yet.
    pub(crate) messages: u64,
    /// Whether budget or credit was freed since blocked senders were last checked.
    pub(crate) was_freed: bool,
}

impl Held {
    /// The cost of requests and messages together.
    #[inline]
    #[must_use]
    pub(crate) const fn all(&self) -> u64 {
        self.requests + self.messages
    }

    /// Frees the budget of requests that have got their reply.
    #[inline]
    pub(crate) fn release_requests(&mut self, cost: u64) {
        self.requests -= cost;
        self.was_freed = true;
    }

    /// Frees the budget of messages that were credited or dropped.
    #[inline]
    pub(crate) fn release_messages(&mut self, cost: u64) {
        self.messages -= cost;
        self.was_freed = true;
    }

    /// Whether the sender's fair-share and reserve rules allow another one-way or stream message.
    #[inline]
    #[must_use]
    pub(crate) const fn allows_message(&self, claim: Claim, shares: Shares) -> bool {
        claim.fits(self.messages, shares.messages(), shares) && self.allows_request(claim, shares)
    }

    /// Whether the sender's fair-share and reserve rules allow another request.
    #[inline]
    #[must_use]
    pub(crate) const fn allows_request(&self, claim: Claim, shares: Shares) -> bool {
        claim.fits(self.all(), shares.all(), shares)
    }

    /// Whether the receiver's hard limits allow a one-way or stream message that costs `more`.
    #[inline]
    #[must_use]
    pub(crate) const fn accepts(&self, more: u64, shares: Shares) -> bool {
        (self.messages == 0 || self.messages + more <= shares.messages())
            && self.accepts_request(more, shares)
    }

    /// Whether the receiver's hard limit allows a request that costs `more`.
    #[inline]
    #[must_use]
    pub(crate) const fn accepts_request(&self, more: u64, shares: Shares) -> bool {
        self.all() == 0 || self.all() + more <= shares.all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_flows_always_leave_budget_for_a_message_that_a_reader_awaits() {
        let shares = Limits::default().shares();
        for bytes in [0, 1_000, 60_000, 4 << 20] {
            let mut held = Held::default();
            for _ in 0..2_048 {
                let mut own = 0;
                while held.allows_message(Claim::new(own, bytes, false), shares) {
                    assert!(held.accepts(cost(bytes), shares));
                    own += cost(bytes);
                    held.messages += cost(bytes);
                }
                assert!(own < shares.messages() / 2);
                held.messages += cost(0);
            }
            assert!(
                held.allows_message(Claim::new(0, 4 << 20, true), shares),
                "{bytes}"
            );
        }
    }
}
