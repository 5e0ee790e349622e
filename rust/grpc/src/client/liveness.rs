//! The client's keepalive timing: when to probe a silent server, and when to give up on it.
//!
//! Servers close connections that send many more control frames than calls: Tomcat tolerates about
//! ten. So the silence that precedes a probe doubles with each probe, until the next call starts.
//! Limits that the user has set take precedence over that backoff.
//!
//! A probe waits behind earlier output, which on a slow link may take longer than the timeout. So
//! its time restarts while that output keeps leaving. Later output counts only while it fills the
//! socket, because the kernel of a frozen server still accepts some.

use ztransport_proto::external::SendProgress;
use ztransport_proto::limits::Limits;
use ztransport_proto::time::Time;

use crate::limits::{PROBE_INTERVAL_MS_MAX, WAITING_PROBE_INTERVAL_MS};
use crate::progress::{Backlog, Movement};

#[derive(Debug)]
pub(super) struct Liveness {
    received_at: Time,
    /// The start of the first call since the last input.
    called_at: Option<Time>,
    /// The time of the probe that no input has followed yet.
    probed_at: Option<Time>,
    /// The number of probes since the last call started.
    probes: u32,
    /// The latest measurement of the output.
    progress: SendProgress,
    /// The output ahead of the unanswered probe, until it has left.
    backlog: Option<Backlog>,
    /// The last time at which a part of such output has left, or the server has reported progress.
    pub(super) moved_at: Option<Time>,
}

impl Liveness {
    pub(super) fn new(now: Time) -> Self {
        Self {
            received_at: now,
            called_at: None,
            probed_at: None,
            probes: 0,
            progress: SendProgress::default(),
            backlog: None,
            moved_at: None,
        }
    }

    /// Records input from the server. Returns whether it answers a probe.
    pub(super) fn received(&mut self, now: Time) -> bool {
        (self.received_at, self.called_at, self.backlog) = (now, None, None);
        self.probed_at.take().is_some()
    }

    pub(super) fn called(&mut self, now: Time) {
        self.called_at.get_or_insert(now);
        self.probes = 0;
    }

    pub(super) fn note_progress(&mut self, progress: SendProgress) {
        self.progress = progress;
    }

    /// Records a probe that follows `queued_bytes` which the codec still holds.
    pub(super) fn probed(&mut self, now: Time, queued_bytes: usize) {
        self.probed_at = Some(now);
        self.probes = self.probes.saturating_add(1);
        let end = self.progress.accepted + queued_bytes as u64;
        self.backlog = Backlog::new(now, self.progress.delivered, end);
    }

    /// Records that the socket is full, with `queued_bytes` and more waiting in the codec. The probe
    /// may be behind all of them.
    pub(super) fn note_blocked(&mut self, now: Time, queued_bytes: usize) {
        let end = self.progress.accepted + queued_bytes as u64;
        match &mut self.backlog {
            Some(backlog) => backlog.end = end,
            None => self.backlog = Backlog::new(now, self.progress.delivered, end),
        }
    }

    /// Restarts the time of the unanswered probe if output ahead of it has left, and returns whether
    /// that time is over.
    pub(super) fn has_timed_out(&mut self, now: Time, limits: &Limits) -> bool {
        match Backlog::advance(&mut self.backlog, now, self.progress.delivered) {
            Movement::None => {}
            Movement::Partial => {
                (self.probed_at, self.received_at, self.moved_at) = (Some(now), now, Some(now));
            }
            // Bytes that were merely in flight must not hide the silence before the probe.
            Movement::Complete => self.probed_at = Some(now),
        }
        self.due_at(limits, true) <= now
    }

    /// Excludes time in which our own event loop was stalled from the server's silence.
    pub(super) fn stalled(&mut self, now: Time, nanos: u64) {
        let later = |time: Time| time.after_nanos(nanos).min(now);
        self.probed_at = self.probed_at.map(later);
        self.received_at = later(self.received_at);
    }

    pub(super) fn is_probing(&self) -> bool {
        self.probed_at.is_some()
    }

    /// The time at which to send a probe, or to check an unanswered one. Probes come sooner while a
    /// request `is_waiting` for its reply, so that the caller can distinguish a slow handler from a
    /// frozen server.
    pub(super) fn due_at(&self, limits: &Limits, is_waiting: bool) -> Time {
        let defaults = Limits::default();
        let own_timeout = configured(
            limits.grpc_liveness_timeout_ms,
            limits.liveness_timeout_ms,
            defaults.liveness_timeout_ms,
        );
        let timeout = own_timeout.unwrap_or(defaults.liveness_timeout_ms.into());
        let own_interval = configured(
            limits.grpc_ping_interval_ms,
            limits.ping_interval_ms,
            defaults.ping_interval_ms,
        );
        if let Some(probed_at) = self.probed_at {
            let left = own_interval.and_then(|interval| timeout.checked_sub(interval));
            let reply_ms = left
                .filter(|left| *left > 0)
                .unwrap_or(timeout)
                .min(timeout / 2);
            let end =
                (self.received_at.after_millis(timeout)).max(probed_at.after_millis(reply_ms));
            return self.backlog.map_or(end, |it| it.check_at.min(end));
        }
        let longest = own_timeout.map_or(PROBE_INTERVAL_MS_MAX, |timeout| timeout / 2);
        if let Some(interval) = own_interval {
            // The general interval may have been chosen for a longer timeout than gRPC's.
            let is_general = limits.grpc_ping_interval_ms == 0;
            let interval = if is_general {
                interval.min(longest)
            } else {
                interval
            };
            return self.received_at.after_millis(interval);
        }
        let first = match is_waiting {
            true => WAITING_PROBE_INTERVAL_MS,
            false => defaults.ping_interval_ms.into(),
        };
        let quiet_since = self.called_at.unwrap_or(self.received_at);
        let backed_off = quiet_since.after_millis(first << self.probes.min(16));
        backed_off.min(self.received_at.after_millis(longest))
    }

    /// The time at which to give up on a server that has not completed the handshake.
    pub(super) fn handshake_due_at(&self, limits: &Limits) -> Time {
        (self.received_at).after_millis(limits.hello_timeout_ms.into())
    }
}

/// The limit that the user has set: the gRPC-specific one, or else a general one that was changed.
///
/// Unlike our gRPC server, the client does not fall back to longer defaults: those suit a server
/// whose clients are behind proxies, but would delay a client's failover.
fn configured(grpc: u32, general: u32, default: u32) -> Option<u64> {
    match grpc {
        0 => (general != default).then_some(general.into()),
        own => Some(own.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO.after_millis(1_000 * seconds)
    }

    /// Checks the seconds at which a server that answers at once is probed.
    fn answering(limits: &Limits, is_waiting: bool, expected: &[u64]) -> Liveness {
        let mut liveness = Liveness::new(Time::ZERO);
        for second in expected {
            assert_eq!(liveness.due_at(limits, is_waiting), at(*second));
            liveness.probed(at(*second), 0);
            assert!(liveness.received(at(*second)));
        }
        liveness
    }

    #[test]
    fn probes_back_off_to_five_minutes_and_start_over_with_the_next_call() {
        let limits = Limits::default();
        answering(&limits, true, &[1, 3, 7, 15, 31, 63]);
        let mut idle = answering(&limits, false, &[5, 15, 35, 75, 155, 315, 615, 915]);
        idle.called(at(1_000));
        assert_eq!(idle.due_at(&limits, true), at(1_001));
    }

    #[test]
    fn a_configured_interval_is_kept_exactly_and_a_configured_timeout_bounds_the_backoff() {
        let mut limits = Limits {
            grpc_liveness_timeout_ms: 8_000,
            ..Limits::default()
        };
        let mut liveness = answering(&limits, true, &[1, 3, 7, 11]);
        liveness.probed(at(15), 0);
        assert_eq!(liveness.due_at(&limits, true), at(19));
        limits.grpc_ping_interval_ms = 6_000;
        let mut liveness = answering(&limits, true, &[6, 12]);
        liveness.probed(at(18), 0);
        assert_eq!(liveness.due_at(&limits, true), at(20));
        (
            limits.grpc_ping_interval_ms,
            limits.grpc_liveness_timeout_ms,
        ) = (100_000, 0);
        answering(&limits, true, &[100, 200]);
    }

    /// Returns the time at which a silent server is given up, if it is probed in second 1, behind
    /// 1,000 bytes. `delivered` gives the bytes that have left by each second.
    fn given_up_at(delivered: fn(u64) -> u64) -> Time {
        let (limits, mut liveness) = (Limits::default(), Liveness::new(Time::ZERO));
        let progress = |now: Time| SendProgress {
            accepted: 900,
            delivered: delivered(now.saturating_since(Time::ZERO) / 1_000_000_000),
        };
        liveness.note_progress(progress(at(1)));
        liveness.probed(at(1), 100);
        let check = |_| {
            let now = liveness.due_at(&limits, true);
            liveness.note_progress(progress(now));
            liveness.has_timed_out(now, &limits).then_some(now)
        };
        (0..1_000).find_map(check).unwrap()
    }

    #[test]
    fn a_probes_time_restarts_while_the_output_ahead_of_it_leaves() {
        assert_eq!(given_up_at(|second| 10 * second.min(40)), at(40 + 15));
        assert_eq!(given_up_at(|second| second.min(28) / 14 * 400), at(28 + 15));
        assert_eq!(given_up_at(|_| 500), at(15));
    }

    #[test]
    fn output_behind_a_probe_does_not_extend_its_time() {
        assert_eq!(given_up_at(|second| 1_000 * second), at(15));
        assert_eq!(given_up_at(|second| 10 * second), at(99 + 15));
    }

    #[test]
    fn output_that_was_only_in_flight_does_not_extend_a_probes_time() {
        assert_eq!(given_up_at(|second| 600 * second), at(15));
    }

    #[test]
    fn further_calls_postpone_neither_the_probe_nor_the_timeout_of_a_silent_server() {
        let (limits, mut liveness) = (Limits::default(), Liveness::new(Time::ZERO));
        liveness.called(at(1));
        liveness.called(at(2));
        assert_eq!(liveness.due_at(&limits, true), at(2));
        liveness.probed(at(2), 0);
        liveness.called(at(14));
        assert_eq!(liveness.due_at(&limits, true), at(15));
    }
}
