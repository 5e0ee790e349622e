//! What ends a connection: a flood of control frames, a client that no longer responds, or idleness.

use std::task::{Context, Waker};

use h2::{Ping, PingPong, Reason as Http2Reason};
use ztransport_proto::error::{Error, Reason};
use ztransport_proto::external::ExternalCodec;
use ztransport_proto::fault::FaultCode;
use ztransport_proto::limits::Limits;
use ztransport_proto::overhead::Overhead;
use ztransport_proto::time::Time;

use crate::connection::{Connection, Http, calls_max};
use crate::limits::{BYTES_PER_OVERHEAD_FRAME, OVERHEAD_FRAMES_PER_MESSAGE};

#[derive(Debug)]
pub(crate) struct Guard {
    overhead: Overhead,
    /// Calls cancelled after the read that opened them. Like completed calls, they earn the client
    /// control frames.
    pub(crate) cancelled: u64,
    /// The time of the client's last input.
    pub(crate) received_at: Time,
    pinged_at: Time,
    pub(crate) ping: Option<PingPong>,
    /// The time since which the connection has had no call.
    pub(crate) idle_since: Option<Time>,
}

impl Guard {
    pub(crate) fn new(limits: &Limits, now: Time) -> Self {
        Self {
            overhead: Overhead::new(Self::burst(limits), limits.overhead_per_second, now),
            cancelled: 0,
            received_at: now,
            pinged_at: now,
            ping: None,
            idle_since: Some(now),
        }
    }

    /// The burst allowance of control frames, large enough for a client to cancel all its calls at
    /// once.
    pub(crate) fn burst(limits: &Limits) -> u32 {
        (limits.overhead_burst).saturating_add(OVERHEAD_FRAMES_PER_MESSAGE * calls_max(limits))
    }
}

impl Connection {
    /// Scans the last `count` input bytes, and fails the connection if the client floods it with
    /// control frames. Beyond a fixed rate, such frames must be earned by served calls and bytes.
    pub(crate) fn check_flood(&mut self, count: usize) -> Result<(), Error> {
        let (sent, received) = (&self.statistics.sent, &self.statistics.received);
        let calls = sent.replies.messages + sent.faults.messages + self.guard.cancelled;
        let messages = calls + sent.streams.messages + received.streams.messages;
        let bytes = sent.wire_bytes + received.requests.bytes + received.streams.bytes;
        let earned =
            messages * u64::from(OVERHEAD_FRAMES_PER_MESSAGE) + bytes / BYTES_PER_OVERHEAD_FRAME;
        let control = {
            let input = &mut self.pipe.buffers().input;
            let start = input.len() - count;
            self.frames.scan(&mut input[start..])
        };
        for _ in 0..control {
            if !self.guard.overhead.spend(self.now, earned) {
                self.end_abruptly(Http2Reason::ENHANCE_YOUR_CALM);
                let detail = "the client sends more control frames than its calls explain";
                return Err(Error::new(Reason::Flood, detail));
            }
        }
        Ok(())
    }

    pub(crate) fn end_abruptly(&mut self, reason: Http2Reason) {
        self.is_dirty = true;
        self.pipe.buffers().input.clear();
        if let Http::Open(http) = &mut self.http {
            http.abrupt_shutdown(reason);
        }
    }

    /// Pings a silent client, and ends the connection if it stays silent.
    pub(crate) fn check_keepalive(&mut self) -> Result<(), Error> {
        if self.dead_at() <= self.now {
            let silent = "no reply to a PING within grpc_liveness_timeout_ms";
            return Err(match self.http {
                Http::Handshake(_) => Error::new(Reason::NoHello, "no HTTP/2 preface came in time"),
                _ => Error::new(Reason::Silent, silent),
            });
        }
        if self.ping_at() <= self.now {
            self.guard.pinged_at = self.now;
            if let Some(ping) = &mut self.guard.ping {
                let _ = ping.poll_pong(&mut Context::from_waker(Waker::noop()));
                let _ = ping.send_ping(Ping::opaque());
                self.statistics.sent.pings += 1;
                self.is_dirty = true;
            }
        }
        Ok(())
    }

    /// Starts the idle timer if no call is left. Replies carry no timestamp, so this runs when
    /// their output is taken.
    pub(crate) fn track_idle(&mut self, now: Time) {
        if self.calls.is_empty() {
            self.guard.idle_since.get_or_insert(now);
        }
    }

    /// The time at which the idle timeout sends GOAWAY; `None` once it was sent.
    pub(crate) fn idle_at(&self) -> Option<Time> {
        self.idle_until().filter(|_| self.goaway_until.is_none())
    }

    fn idle_until(&self) -> Option<Time> {
        let timeout = self.policy.idle_timeout_ms?;
        Some(self.guard.idle_since?.after_millis(timeout.into()))
    }

    /// Sends GOAWAY at the idle timeout, and closes the connection if the client ignores it.
    pub(crate) fn check_idle(&mut self) {
        if self.idle_until().is_some_and(|until| until <= self.now) {
            self.goaway(FaultCode::ShuttingDown, "");
            if self.is_drained() {
                self.end_abruptly(Http2Reason::NO_ERROR);
            }
        }
    }

    pub(crate) fn keepalive_at(&self) -> Time {
        self.ping_at().min(self.dead_at())
    }

    fn ping_at(&self) -> Time {
        let quiet = self.guard.received_at.max(self.guard.pinged_at);
        quiet.after_millis(self.settings.limits.grpc_ping_interval().into())
    }

    fn dead_at(&self) -> Time {
        let limits = &self.settings.limits;
        self.guard.received_at.after_millis(match self.http {
            Http::Handshake(_) => limits.hello_timeout_ms.into(),
            _ => limits.grpc_liveness_timeout().into(),
        })
    }
}
