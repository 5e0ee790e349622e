//! The connection budget: the limit on the bytes that all subjects and streams ("flows") have in
//! flight together.
//!
//! The receiver enforces only the totals (W-54). The sender divides them by two rules of its own:
//!
//! 1. **Fair share.** A flow must leave at least as much free as it holds, so that no single flow
//!    can exhaust the budget: [`is_fair`].
//! 2. **Reserve.** The last part of the budget is kept for messages that are likely to be consumed,
//!    so that unread flows cannot block those that are read: [`Priority`].

use super::{MESSAGE_OVERHEAD_BYTES, SMALL_FLOW_BYTES_MAX};
use crate::limits::{Limits, REQUEST_WINDOW_COUNT_CEILING};

/// The maximum number of outstanding requests on a connection, given the maximum `window` for one
/// subject (W-25).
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

/// The division of a receiver's memory budget for one connection, `connection_bytes_max`, among
/// requests, messages and replies (W-54).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// The whole budget in bytes: the receiver's `connection_bytes_max`.
    pub bytes: u64,
    /// The size of the largest message that the receiver accepts: its `message_bytes_max`.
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

    /// The most bytes that one subject or stream may have in flight.
    #[inline]
    #[must_use]
    pub const fn flow(self) -> u64 {
        self.bytes / 4
    }

    /// The bytes that a sender lets its streams' openings use. They count until their streams
    /// close, so they must leave space for the largest message that such a stream may need first.
    const fn openings(self) -> u64 {
        self.messages() - cost(self.message_bytes as usize)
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

/// The amount that a message of `bytes` counts against the connection's byte budget. A fixed
/// overhead is added, so that the budget also bounds the number of empty messages.
#[inline]
#[must_use]
pub(crate) const fn cost(bytes: usize) -> u64 {
    bytes as u64 + MESSAGE_OVERHEAD_BYTES
}

/// The fair-share rule: a subject or stream that uses `own` of a shared budget may add `more` if it
/// would then use no more than is now free. `held` is the total in use, and `max` the budget. A
/// message always fits into an unused budget.
#[inline]
#[must_use]
pub(crate) const fn is_fair(own: u64, more: u64, held: u64, max: u64) -> bool {
    held == 0 || own + more <= max.saturating_sub(held)
}

/// The priority of an outgoing message, which determines how much of the connection's byte budget
/// it may fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// The first message in flight on its subject, or one that a stream's reader is waiting for. It
    /// is likely to be consumed soon, so it may use the connection's whole byte budget.
    Awaited,
    /// The opening of a stream. It is like `Awaited`, but all openings together have a limit.
    Opening,
    /// A message of a subject or stream with little in flight. It must leave enough of the
    /// connection's byte budget free for one message of the maximum size, plus a sixteenth.
    Small,
    /// A message of a subject or stream with much in flight. It must leave enough of the
    /// connection's byte budget free for one message of the maximum size, plus an eighth.
    Bulk,
}

impl Priority {
    #[inline]
    pub(super) const fn ceiling(self, budget: u64, shares: Shares) -> u64 {
        let (largest, margin) = (shares.message_bytes as u64, budget / 16);
        match self {
            Self::Awaited | Self::Opening => budget,
            Self::Small => budget - largest - margin,
            Self::Bulk => budget - largest - 2 * margin,
        }
    }
}

/// A sender's request for space in the connection's byte budget, for one more message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    /// The bytes of the connection's budget that the message's subject or stream already uses.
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

    pub(crate) const fn opening(bytes: usize) -> Self {
        Self {
            own: 0,
            cost: cost(bytes),
            priority: Priority::Opening,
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
    /// The bytes that outstanding requests count against the budget.
    pub(crate) requests: u64,
    /// The bytes that one-way and stream messages count against the budget, until the receiver
    /// returns their credit.
    pub(crate) messages: u64,
    /// The part of `messages` that the openings of streams use.
    pub(crate) openings: u64,
    /// Whether budget or credit was freed since blocked senders were last checked.
    pub(crate) was_freed: bool,
}

impl Held {
    /// The bytes of the connection's budget that requests and messages use together.
    #[inline]
    #[must_use]
    pub(crate) const fn all(&self) -> u64 {
        self.requests + self.messages
    }

    /// Returns `cost` bytes to the connection's budget, for requests that have got their reply.
    #[inline]
    pub(crate) fn release_requests(&mut self, cost: u64) {
        self.requests -= cost;
        self.was_freed = true;
    }

    /// Returns `cost` bytes to the connection's budget, for messages that were consumed or dropped.
    #[inline]
    pub(crate) fn release_messages(&mut self, cost: u64) {
        self.messages -= cost;
        self.was_freed = true;
    }

    /// Counts the opening of a stream against the connection's budget.
    pub(crate) fn hold_opening(&mut self, cost: u64) {
        self.openings += cost;
        self.messages += cost;
    }

    /// Undoes [`hold_opening`](Self::hold_opening), for a stream that has closed.
    pub(crate) fn release_opening(&mut self, cost: u64) {
        self.openings -= cost;
        self.release_messages(cost);
    }

    /// Whether messages fill some of the part of the budget that is kept for awaited ones.
    pub(crate) const fn uses_reserve(&self, shares: Shares) -> bool {
        self.messages > Priority::Small.ceiling(shares.messages(), shares)
    }

    /// Whether the opening payloads of open streams leave space for another.
    #[inline]
    pub(crate) const fn allows_opening(&self, claim: Claim, shares: Shares) -> bool {
        self.openings + claim.cost <= shares.openings()
    }

    /// Whether the sender may send another one-way or stream message: it must leave other subjects
    /// and streams their fair share of the byte budget, and leave the part reserved for higher
    /// priorities.
    #[inline]
    #[must_use]
    pub(crate) const fn allows_message(&self, claim: Claim, shares: Shares) -> bool {
        let is_opening = matches!(claim.priority, Priority::Opening);
        (!is_opening || self.allows_opening(claim, shares))
            && claim.fits(self.messages, shares.messages(), shares)
            && self.allows_request(claim, shares)
    }

    /// Whether the sender may send another request: it must leave other subjects their fair share
    /// of the byte budget, and leave the part reserved for higher priorities.
    #[inline]
    #[must_use]
    pub(crate) const fn allows_request(&self, claim: Claim, shares: Shares) -> bool {
        claim.fits(self.all(), shares.all(), shares)
    }

    /// Whether the receiver's byte budget has space for a one-way or stream message that counts as
    /// `more` bytes.
    #[inline]
    #[must_use]
    pub(crate) const fn accepts(&self, more: u64, shares: Shares) -> bool {
        (self.messages == 0 || self.messages + more <= shares.messages())
            && self.accepts_request(more, shares)
    }

    /// Whether the receiver's byte budget has space for a request that counts as `more` bytes.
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
    fn unread_streams_cannot_use_up_the_byte_budget_reserved_for_a_waiting_reader() {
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
