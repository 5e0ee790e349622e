//! A server connection's keepalive pings, liveness timeout and idle timeout.

use std::task::{Context, Waker};

use h2::{Ping, Reason as Http2Reason};
use ztransport_proto::error::{Error, Reason};
use ztransport_proto::external::ExternalCodec;
use ztransport_proto::fault::FaultCode;
use ztransport_proto::time::Time;

use crate::connection::{Connection, Http};

impl Connection {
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

    /// Starts the idle timer if the connection has no call left. A handler's reply comes without
    /// the current time, so this runs when the output is collected.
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
