//! Backs off when a server refuses calls near its limit on concurrent streams.
//!
//! gRPC's C core counts a call until its handler returns, which is after its stream ends. It may
//! thus send REFUSED_STREAM for a call within the advertised limit. That is not an overload: new
//! calls pause briefly, and the refused one is retried as if it had never been sent.

use ztransport_proto::time::Time;

const PAUSE_MS_MIN: u64 = 1;
const PAUSE_MS_MAX: u64 = 64;

#[derive(Debug, Default)]
pub(super) struct RefusalBackoff {
    pub(super) has_reached_limit: bool,
    /// The end of the current pause, during which no call starts.
    pub(super) paused_until: Option<Time>,
    /// The length of the last pause after a refused call; 0 if the server has processed a call
    /// since.
    pause_ms: u64,
}

impl RefusalBackoff {
    /// Updates the backoff when a call ends. `is_refused` means that the server sent
    /// REFUSED_STREAM.
    pub(super) fn record_call_end(&mut self, now: Time, is_refused: bool) {
        if !is_refused {
            self.pause_ms = 0;
        } else if self.has_reached_limit && self.paused_until.is_none() {
            self.pause_ms = (4 * self.pause_ms).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
            self.paused_until = Some(now.after_millis(self.pause_ms));
        }
    }
}
