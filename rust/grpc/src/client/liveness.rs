//! The client's keepalive timing: when to probe a silent server, and when to give up on it.
//!
//! Servers close connections that send many more control frames than calls: Tomcat tolerates about
//! ten. So the silence that precedes a probe doubles with each probe, until the next call starts.
//! Limits that the user has set take precedence over that backoff.

use ztransport_proto::limits::Limits;
use ztransport_proto::time::Time;

use crate::limits::{PROBE_INTERVAL_MS_MAX, WAITING_PROBE_INTERVAL_MS};

#[derive(Debug)]
pub(super) struct Liveness {
    received_at: Time,
    /// The start of the first call since the last input.
    called_at: Option<Time>,
    /// The time of the probe that no input has followed yet.
    probed_at: Option<Time>,
    /// The number of probes since the last call started.
    probes: u32,
}

impl Liveness {
    pub(super) fn new(now: Time) -> Self {
        Self {
            received_at: now,
            called_at: None,
            probed_at: None,
            probes: 0,
        }
    }

    /// Records input from the server. Returns whether it answers a probe.
    pub(super) fn received(&mut self, now: Time) -> bool {
        (self.received_at, self.called_at) = (now, None);
        self.probed_at.take().is_some()
    }

    pub(super) fn called(&mut self, now: Time) {
        self.called_at.get_or_insert(now);
        self.probes = 0;
    }

    pub(super) fn probed(&mut self, now: Time) {
        self.probed_at = Some(now);
        self.probes = self.probes.saturating_add(1);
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

    /// The time at which to send a probe, or to give up on the server if one is unanswered. Probes
    /// come sooner while a request `is_waiting` for its reply, so that the caller can distinguish a
    /// slow handler from a frozen server.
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
            return (self.received_at.after_millis(timeout)).max(probed_at.after_millis(reply_ms));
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
            liveness.probed(at(*second));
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
        liveness.probed(at(15));
        assert_eq!(liveness.due_at(&limits, true), at(19));
        limits.grpc_ping_interval_ms = 6_000;
        let mut liveness = answering(&limits, true, &[6, 12]);
        liveness.probed(at(18));
        assert_eq!(liveness.due_at(&limits, true), at(20));
        (
            limits.grpc_ping_interval_ms,
            limits.grpc_liveness_timeout_ms,
        ) = (100_000, 0);
        answering(&limits, true, &[100, 200]);
    }

    #[test]
    fn further_calls_postpone_neither_the_probe_nor_the_timeout_of_a_silent_server() {
        let (limits, mut liveness) = (Limits::default(), Liveness::new(Time::ZERO));
        liveness.called(at(1));
        liveness.called(at(2));
        assert_eq!(liveness.due_at(&limits, true), at(2));
        liveness.probed(at(2));
        liveness.called(at(14));
        assert_eq!(liveness.due_at(&limits, true), at(15));
    }
}
