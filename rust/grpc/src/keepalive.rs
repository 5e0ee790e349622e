//! A server connection's keepalive pings, and its timeouts for liveness, idleness and GOAWAY.

use std::task::{Context, Waker};

use h2::Ping;
use ztransport_proto::error::{Error, Reason};
use ztransport_proto::external::ExternalCodec;
use ztransport_proto::fault::FaultCode;
use ztransport_proto::time::Time;

use crate::connection::{Connection, Http};
use crate::limits::GOAWAY_TIMEOUT_MS;
use crate::progress::{Backlog, Movement};

impl Connection {
    /// Pings a silent client, and ends the connection if it stays silent. A client owes no reply
    /// while a download ahead of the ping is still reaching it.
    pub(crate) fn check_keepalive(&mut self) -> Result<(), Error> {
        let (now, progress) = (self.now, self.guard.progress);
        if self.keepalive_at() > now {
            return Ok(());
        }
        if Backlog::advance(&mut self.guard.backlog, now, progress.delivered) == Movement::Partial {
            (self.guard.received_at, self.guard.moved_at) = (now, Some(now));
        }
        if self.dead_at() <= self.now {
            let silent = "no reply to a PING within grpc_liveness_timeout_ms";
            return Err(match self.http {
                Http::Handshake(_) => Error::new(Reason::NoHello, "no HTTP/2 preface came in time"),
                _ => Error::new(Reason::Silent, silent),
            });
        }
        if self.ping_at() <= self.now {
            self.guard.pinged_at = self.now;
            let end = progress.accepted + (self.output_bytes() + self.unwritten) as u64;
            self.guard.backlog = Backlog::new(now, progress.delivered, end);
            if let Some(ping) = &mut self.guard.ping {
                let _ = ping.poll_pong(&mut Context::from_waker(Waker::noop()));
                let _ = ping.send_ping(Ping::opaque());
                self.statistics.sent.pings += 1;
                self.is_dirty = true;
            }
        }
        Ok(())
    }

    /// Starts the timers for idleness and for GOAWAY. A handler's reply and the start of a shutdown
    /// come without the current time, so this runs when the output is collected.
    pub(crate) fn start_timers(&mut self, now: Time) {
        if self.calls.is_empty() {
            self.guard.idle_since.get_or_insert(now);
        }
        if self.is_going_away {
            (self.goaway_until).get_or_insert(now.after_millis(GOAWAY_TIMEOUT_MS));
        }
    }

    /// The time at which the idle timeout sends GOAWAY; `None` once it was sent.
    pub(crate) fn idle_at(&self) -> Option<Time> {
        self.idle_until().filter(|_| !self.is_going_away)
    }

    fn idle_until(&self) -> Option<Time> {
        let timeout = self.policy.idle_timeout_ms?;
        Some(self.guard.idle_since?.after_millis(timeout.into()))
    }

    /// Sends GOAWAY at the idle timeout.
    pub(crate) fn check_idle(&mut self) {
        if self.idle_until().is_some_and(|until| until <= self.now) {
            self.goaway(FaultCode::ShuttingDown, "");
        }
    }

    /// Whether all calls have ended, and the client has not acknowledged GOAWAY in time. The final
    /// GOAWAY is then sent anyway: only its stream id tells the client that later calls never ran.
    pub(crate) fn is_goaway_overdue(&self) -> bool {
        self.goaway_until.is_some_and(|until| until <= self.now)
            && matches!(&self.http, Http::Open(http) if !http.has_streams())
            && self.calls.is_empty()
            && self.output_bytes() == 0
    }

    pub(crate) fn keepalive_at(&self) -> Time {
        let due_at = self.ping_at().min(self.dead_at());
        (self.guard.backlog).map_or(due_at, |backlog| backlog.check_at.min(due_at))
    }

    /// Schedules a report of progress while a request arrives slowly, if the client wants reports.
    pub(crate) fn report_progress(&mut self) {
        let received = self.statistics.received.wire_bytes;
        let is_receiving = self.frames.wants_reports && self.memory.windows.receiving > 0;
        self.is_dirty |= (self.guard.reporter).note_input(self.now, received, is_receiving);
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
