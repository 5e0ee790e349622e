//! Handles the timeouts of a connection.

use ztransport_proto::Codec;
use ztransport_proto::error::Reason;
use ztransport_proto::table::Role;
use ztransport_proto::time::Time;

use super::state::{Close, CloseReason, Graceful, Phase};
use super::{Connection, ConnectionEvent, Connections, Verdict};
use crate::batch::Batch;
use crate::error::{Failure, FailureKind};
use crate::keys::ConnectionKey;
use crate::os::{Os, Ready, Socket, Source};

impl<O: Os> Connections<O> {
    /// Handles a connection's timer by checking each of its timeouts. The timer may be stale.
    pub(crate) fn due(&mut self, key: ConnectionKey, batch: &mut Batch) -> Verdict {
        let now = self.reactor.now();
        self.spares.expire(now);
        let conn = self.connections.get_mut(key.slot as usize);
        let Some(conn) = conn.filter(|conn| conn.key == key) else {
            return Verdict::Continue;
        };
        // A stale timer must leave the pending one alone, or it would be scheduled a second time.
        conn.wake_at.take_if(|at| *at <= now);
        if conn.phase == Phase::Lingering {
            return self.check_linger_deadline(key.slot as usize);
        }
        let has_passed = |at: Option<Time>| at.is_some_and(|at| at <= now);
        conn.connect_again_at.take_if(|at| *at <= now);
        if let Some(ready) = conn.overlooked(now) {
            return self.serve(ready, key, batch);
        }
        conn.check_send_queue(now);
        conn.extend_flush(now);
        if has_passed(conn.phase_deadline) {
            return self.phase_timed_out(key.slot as usize);
        }
        if let Some(why) = conn.take_age(now) {
            (conn.retire_at, conn.has_aged) = (None, true);
            conn.limit_peers_shutdown(now);
            if conn.phase == Phase::Open && !conn.is_shutting_down() {
                let connection = key;
                self.push_event(ConnectionEvent::Aged { connection, why });
            }
            return Verdict::Continue;
        }
        if has_passed(conn.stall_at()) {
            let text =
                "the peer did not read what was sent to it in time: it is overloaded or stuck";
            conn.socket.reset_on_close();
            let failure = Failure::new(FailureKind::SlowConsumer, text).with_remedy(
                "raise Limits.write_stall_ms (gRPC: grpc_write_stall_ms) if it needs more time",
            );
            return Verdict::Close(Close::Lost(failure));
        }
        conn.report_send_progress(now);
        let codec = conn.codec.as_mut();
        let Some(codec) = codec.filter(|codec| has_passed(codec.poll_timeout())) else {
            return Verdict::Continue;
        };
        batch.base = 0;
        match codec.handle_timeout(now, &mut batch.events) {
            Ok(()) => Verdict::Continue,
            Err(error) if error.kind() == Reason::Silent => {
                conn.socket.reset_on_close();
                Verdict::Close(Close::Lost(Failure::protocol(&error)))
            }
            Err(error) => Verdict::Close(Close::Refused(Failure::protocol(&error))),
        }
    }

    /// Drops the timers of closed connections, and those that an earlier one has superseded. They
    /// would otherwise stay until they are due, which may be in days.
    #[cold]
    pub(super) fn sweep_timers(&mut self) {
        self.reactor.sweep(|at, key| {
            let conn = self.connections.get(key.slot as usize);
            conn.is_some_and(|conn| conn.key == key && conn.wake_at == Some(at))
        });
    }

    /// Closes a connection that has exceeded the timeout for connecting, the TLS handshake or
    /// shutdown.
    fn phase_timed_out(&mut self, slot: usize) -> Verdict {
        let conn = &mut self.connections[slot];
        match conn.phase {
            Phase::Connecting => {
                let error = std::io::Error::from(std::io::ErrorKind::TimedOut);
                Verdict::Close(Close::Lost(Failure::unreachable(&conn.address(), &error)))
            }
            Phase::Handshaking => {
                let text = "the TLS handshake did not finish in time";
                let remedy = "check whether the peer is stuck, or does not speak TLS at all";
                let failure = Failure::new(FailureKind::HandshakeTimeout, text).with_remedy(remedy);
                // A dialer cannot send an alert before the listener has responded.
                if conn.role == Role::Dialer {
                    return Verdict::Close(Close::Lost(failure));
                }
                conn.filter.give_up();
                Verdict::Close(Close::Refused(failure))
            }
            Phase::Open if matches!(conn.close_reason, Some(CloseReason::Retired(_))) => {
                let text = "the connection was replaced, and its running calls did not finish in time: raise retire_timeout_ms";
                let failure = Failure::new(FailureKind::ConnectionLost, text);
                conn.close_reason = Some(CloseReason::Failed(failure));
                Verdict::Close(Close::Cancelled)
            }
            _ => Verdict::Close(Close::Lost(
                conn.take_failure().unwrap_or_else(Failure::closed),
            )),
        }
    }
}

impl<O: Os> Connection<O> {
    /// Returns the reason to retire the connection, if its time has come.
    fn take_age(&mut self, now: Time) -> Option<Graceful> {
        let take = |time: &mut Option<Time>| time.take_if(|at| *at <= now).is_some();
        // The peer's HELLO checks the trust again, if it is still to come.
        if take(&mut self.distrust_at) && self.is_established {
            self.has_lost_trust = true;
            return Some(Graceful::TrustRemoved);
        }
        if take(&mut self.expire_at) {
            return Some(Graceful::Expired);
        }
        take(&mut self.retire_at).then_some(Graceful::Replaced)
    }

    /// Returns the socket's readiness if a timeout may be about to blame the peer for something that
    /// it has done already (W-49). Timers run before sockets, so a busy event loop handles a timer
    /// on time without having seen that the peer sent, read or accepted. The socket is then served
    /// first.
    ///
    /// That happens once for each deadline, so that a peer cannot put it off by sending more.
    fn overlooked(&mut self, now: Time) -> Option<Ready> {
        // `poll_timeout` would hide the codec's deadline while it has pending events.
        let deadline = self.deadline_with(self.codec.as_ref().and_then(Codec::next_deadline))?;
        if deadline > now || deadline <= self.caught_up_at {
            return None;
        }
        self.caught_up_at = now;
        let (reads, writes) = self.watched?;
        let source = Source::Connection(self.key.slot, self.key.serial);
        self.socket.ready(source, reads, writes)
    }
}
