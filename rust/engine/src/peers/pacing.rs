//! The pace at which dials begin.
//!
//! A process that begins thousands of handshakes at once responds to each too late, and finishes
//! none. So only a few dials begin between two calls of the poller, and fewer while ready
//! handshakes are waiting for the event loop. The number of dials in progress is not limited,
//! because unreachable addresses would then hold up the others until their timeouts.

use std::collections::VecDeque;

use crate::connections::HandshakeBudget;
use crate::keys::PeerKey;
use crate::limits::{DIALS_PER_POLL, DIALS_PER_POLL_MAX};

/// The dials that have not opened a socket yet.
#[derive(Default)]
pub(crate) struct DialQueue {
    /// Oldest first. Some of these peers may have been closed since.
    waiting: VecDeque<PeerKey>,
    /// Dials that have bypassed the queue since the last poll.
    bypassed: usize,
    /// Dials that have begun from the queue since the last poll.
    begun: usize,
    /// Whether ready handshakes were deferred to the last poll.
    is_behind: bool,
}

impl DialQueue {
    /// Starts the counts again at a poll. `handshakes` is the budget that ends with it.
    pub(crate) fn renew(&mut self, handshakes: &HandshakeBudget) {
        (self.bypassed, self.begun) = (0, 0);
        self.is_behind = handshakes.has_deferred();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether one more dial may begin immediately. The first since a poll always may.
    pub(super) fn take_bypass(&mut self) -> bool {
        self.bypassed += 1;
        self.bypassed == 1 || (!self.is_behind && self.bypassed <= DIALS_PER_POLL_MAX)
    }

    /// Whether one more queued dial may begin before the next poll.
    pub(crate) fn take_step(&mut self, handshakes: &HandshakeBudget) -> bool {
        self.begun += 1;
        let count_max = match (handshakes.has_deferred(), handshakes.has_time()) {
            (true, _) => 1,
            (false, false) => DIALS_PER_POLL,
            (false, true) => DIALS_PER_POLL_MAX,
        };
        self.begun <= count_max
    }

    pub(super) fn push(&mut self, peer: PeerKey) {
        self.waiting.push_back(peer);
    }

    pub(super) fn pop(&mut self) -> Option<PeerKey> {
        self.waiting.pop_front()
    }
}
