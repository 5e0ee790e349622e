//! Shares a server's SETTINGS_MAX_CONCURRENT_STREAMS between waiting requests and streams.
//!
//! The engine sends a queued request as soon as a call ends, whereas a stream's task must be woken
//! first. Requests would thus take every free slot, so the two kinds take turns at the last one.

use ztransport_proto::time::Time;

/// How long requests leave the last slot to a stream, whose task may have stopped waiting.
const HOLD_MS: u64 = 50;

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Whether a stream has found no free slot since the last one started.
    pub(super) is_stream_waiting: bool,
    was_request_last: bool,
    /// The time at which requests stop leaving the last slot to that stream.
    pub(super) held_until: Option<Time>,
}

impl Turns {
    /// Whether a request must leave the last free slot to a stream.
    pub(super) fn hold_last_slot(&mut self, now: Time) -> bool {
        let is_held = self.is_stream_waiting && self.was_request_last;
        if is_held {
            self.held_until.get_or_insert(now.after_millis(HOLD_MS));
        }
        is_held
    }

    pub(super) fn record_start(&mut self, is_request: bool) {
        self.was_request_last = is_request;
        if !is_request {
            *self = Self::default();
        }
    }

    pub(super) fn expire(&mut self, now: Time) {
        if self.held_until.is_some_and(|until| until <= now) {
            *self = Self::default();
        }
    }
}
