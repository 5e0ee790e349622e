//! What all flows of a connection hold together.
//!
//! The receiver enforces only the totals (W-54). The sender divides them by two rules of its own:
//!
//! 1. **Fair share.** A flow leaves as much free as it holds: [`is_fair`].
//! 2. **Reserve.** Messages that nobody may ever read stay out of the last part: [`Priority`].

use super::{MESSAGE_OVERHEAD_BYTES, SMALL_FLOW_BYTES_MAX};
use crate::limits::{Limits, REQUEST_WINDOW_COUNT_CEILING};

/// Requests of all subjects without an answer, where one subject may have `window` of them.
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

/// How `connection_bytes_max` is divided (W-54).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// `connection_bytes_max`.
    pub bytes: u64,
    /// `message_bytes_max`.
    pub message_bytes: u32,
}

impl Shares {
    /// Requests that are not answered and messages that are not consumed.
    #[inline]
    #[must_use]
    pub const fn all(self) -> u64 {
        self.bytes / 4 * 3
    }

    /// The part of it that one-way and stream messages may take: the rest is for requests.
    #[inline]
    #[must_use]
    pub const fn messages(self) -> u64 {
        self.bytes / 2
    }

    /// One-way messages of one subject, or messages of one stream.
    #[inline]
    #[must_use]
    pub const fn flow(self) -> u64 {
        self.bytes / 4
    }

    /// Announced bytes of answers of which fragments are missing.
    #[inline]
    #[must_use]
    pub const fn answers(self) -> u64 {
        self.bytes / 4
    }
}

impl Limits {
    /// What the peer may make this side hold.
    #[inline]
    #[must_use]
    pub const fn shares(&self) -> Shares {
        Shares {
            bytes: self.connection_bytes_max,
            message_bytes: self.message_bytes_max,
        }
    }
}

/// What a message of `bytes` counts in what is held of all messages together.
#[inline]
#[must_use]
pub(crate) const fn cost(bytes: usize) -> u64 {
    bytes as u64 + MESSAGE_OVERHEAD_BYTES
}

/// Whether a flow that has `own` of all that is `held` may add `more`. The first message always fits.
#[inline]
#[must_use]
pub(crate) const fn is_fair(own: u64, more: u64, held: u64, max: u64) -> bool {
    held == 0 || own + more <= max.saturating_sub(held)
}

/// How far a message may fill a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// The only message of its subject, or one that a reader waits for: it may fill the budget.
    Awaited,
    /// Its flow has little in flight: it leaves space for the largest message, and a margin.
    Small,
    /// It leaves that margin twice.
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

/// What one more message asks of a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    /// What its flow holds already.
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

/// What the receiver holds of the sender's messages, in bytes, as either end knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    /// Of requests that are not answered.
    pub(crate) requests: u64,
    /// Of one-way and stream messages that are not consumed.
    pub(crate) messages: u64,
    /// Whether it has become less since somebody who waits for that last looked.
    pub(crate) is_less: bool,
}

impl Held {
    /// All of it.
    #[inline]
    #[must_use]
    pub(crate) const fn all(&self) -> u64 {
        self.requests + self.messages
    }

    /// Requests were answered.
    #[inline]
    pub(crate) fn release_requests(&mut self, cost: u64) {
        self.requests -= cost;
        self.is_less = true;
    }

    /// Messages were consumed or dropped.
    #[inline]
    pub(crate) fn release_messages(&mut self, cost: u64) {
        self.messages -= cost;
        self.is_less = true;
    }

    /// Whether a sender may add a one-way or stream message.
    #[inline]
    #[must_use]
    pub(crate) const fn allows_message(&self, claim: Claim, shares: Shares) -> bool {
        claim.fits(self.messages, shares.messages(), shares) && self.allows_request(claim, shares)
    }

    /// Whether a sender may add a request.
    #[inline]
    #[must_use]
    pub(crate) const fn allows_request(&self, claim: Claim, shares: Shares) -> bool {
        claim.fits(self.all(), shares.all(), shares)
    }

    /// Whether a receiver takes another message.
    #[inline]
    #[must_use]
    pub(crate) const fn takes(&self, more: u64, shares: Shares) -> bool {
        (self.messages == 0 || self.messages + more <= shares.messages())
            && self.takes_request(more, shares)
    }

    /// Whether a receiver takes another request.
    #[inline]
    #[must_use]
    pub(crate) const fn takes_request(&self, more: u64, shares: Shares) -> bool {
        self.all() == 0 || self.all() + more <= shares.all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_of_unread_flows_takes_the_space_of_an_awaited_message() {
        let shares = Limits::default().shares();
        for bytes in [0, 1_000, 60_000, 4 << 20] {
            let mut held = Held::default();
            for _ in 0..2_048 {
                let mut own = 0;
                while held.allows_message(Claim::new(own, bytes, false), shares) {
                    assert!(held.takes(cost(bytes), shares));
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
