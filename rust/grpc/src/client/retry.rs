//! The rules for retrying a call that a server has not processed (gRFC A6, "transparent retries").
//!
//! They cover requests and streams. The engine and the binding only carry them out: each keeps a
//! call's [`Retries`], and sends the call again if that allows it.

use bytes::Bytes;
use ztransport_proto::event::Body;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

/// The maximum number of retries of a call. Each waits for a new connection or a free HTTP/2 stream.
pub const RETRIES_MAX: u8 = 8;
/// The bytes that a stream keeps for a retry. It sends as many before it first waits for
/// flow-control credit, so that resending them never blocks.
pub(super) const REPLAY_BYTES_MAX: usize = 256 * 1024;
/// The bytes that each kept message counts in addition to its size.
const MESSAGE_OVERHEAD_BYTES: usize = 64;
const PAUSE_MS_MIN: u64 = 1;
const PAUSE_MS_MAX: u64 = 64;

/// The retries that one call has had at one peer.
#[derive(Debug, Default)]
pub struct Retries {
    count: u8,
    was_overloaded: bool,
}

impl Retries {
    /// Decides whether a call that has failed with this fault is sent again, and counts that retry.
    /// An overloaded server gets only one.
    pub fn allow(&mut self, code: FaultCode, retry: Retry) -> bool {
        let is_overloaded = code == FaultCode::Overloaded;
        let is_allowed = retry == Retry::NotStarted
            && self.count < RETRIES_MAX
            && !(is_overloaded && self.was_overloaded);
        self.count += u8::from(is_allowed);
        self.was_overloaded |= is_overloaded;
        is_allowed
    }
}

/// The messages that a stream has sent, for as long as it may be retried.
#[derive(Debug, Default)]
pub struct Replay {
    messages: Vec<Bytes>,
    bytes: usize,
    is_committed: bool,
}

impl Replay {
    /// Keeps a sent message. The one that exceeds the limit is still kept, so that a call with a
    /// single large message can be retried. The next one commits the call.
    pub fn keep(&mut self, message: Body<'_>) {
        if self.bytes > REPLAY_BYTES_MAX {
            self.commit();
        }
        if !self.is_committed {
            self.bytes += message.size() + MESSAGE_OVERHEAD_BYTES;
            self.messages.push(message.into_bytes());
        }
    }

    /// Rules out a retry, as the server's headers do, and discards the messages.
    pub fn commit(&mut self) {
        (self.messages, self.is_committed) = (Vec::new(), true);
    }

    /// The messages to send again; `None` once the call is committed.
    #[must_use]
    pub fn messages(&self) -> Option<&[Bytes]> {
        (!self.is_committed).then_some(&self.messages)
    }
}

/// Backs off when a server refuses calls near its limit on concurrent streams.
///
/// gRPC's C core counts a call until its handler returns, which is after its stream ends. It may
/// thus send REFUSED_STREAM for a call within the advertised limit. That is not an overload: new
/// calls pause briefly, and the refused one is retried as if it had never been sent.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unprocessed_calls_are_retried_and_at_an_overloaded_server_only_once() {
        let allowed = |code, retry| {
            let mut retries = Retries::default();
            (0..20).filter(|_| retries.allow(code, retry)).count()
        };
        assert_eq!(allowed(FaultCode::ShuttingDown, Retry::NotStarted), 8);
        assert_eq!(allowed(FaultCode::Overloaded, Retry::NotStarted), 1);
        assert_eq!(allowed(FaultCode::ShuttingDown, Retry::Unknown), 0);
    }

    #[test]
    fn a_stream_can_be_replayed_until_it_sends_again_beyond_the_limit() {
        let mut replay = Replay::default();
        replay.keep(Body::Borrowed(b"first"));
        replay.keep(Body::Borrowed(&vec![0; REPLAY_BYTES_MAX]));
        assert_eq!(replay.messages().map(<[Bytes]>::len), Some(2));
        replay.keep(Body::Borrowed(b""));
        assert_eq!(replay.messages(), None);
    }
}
