//! Measures the event loop's lag with a periodic liveness check.

use ztransport_gossip::Time;

/// The actions that result from a tick of the lag monitor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tick {
    /// Whether to wake the event loop in order to measure how long it takes to respond.
    pub(crate) wake_loop: bool,
    /// The event loop's lag in nanoseconds, if this tick has measured it.
    pub(crate) lag: Option<u64>,
}

/// Ticks of the lag monitor without event loop activity after which the loop is woken to measure
/// its lag. The wake-up costs more CPU time than everything else that an idle member does, and a
/// long stall is still detected at this rate.
const QUIET_TICKS: u64 = 4;

/// Measures the event loop's lag by waking the loop and timing its response. A loop that has run
/// within the last few ticks is not woken.
#[derive(Clone, Debug)]
pub(crate) struct LagMonitor {
    /// The time between two ticks, in nanoseconds.
    interval: u64,
    next: Time,
    woken_at: Option<Time>,
    lag: u64,
}

impl LagMonitor {
    pub(crate) fn new(interval_ms: u32, now: Time) -> LagMonitor {
        let interval = u64::from(interval_ms) * 1_000_000;
        LagMonitor {
            interval,
            next: now.after_nanos(interval),
            woken_at: None,
            lag: 0,
        }
    }

    /// Returns the lag as of the last tick, in nanoseconds.
    pub(crate) const fn lag(&self) -> u64 {
        self.lag
    }

    /// Returns the time at which the gossip thread must wake for the next tick. That is half an
    /// interval after the tick is due, because the thread usually wakes earlier for other work and
    /// runs the tick then.
    pub(crate) const fn deadline(&self) -> Time {
        self.next.after_nanos(self.interval / 2)
    }

    /// Runs a tick if one is due. `alive_at` is the time at which the event loop last ran.
    pub(crate) fn tick(&mut self, now: Time, alive_at: Time) -> Tick {
        if now < self.next {
            return Tick::default();
        }
        self.next = now.after_nanos(self.interval);
        let lag = self.woken_at.map(|woken_at| match alive_at >= woken_at {
            true => alive_at.saturating_since(woken_at),
            false => now.saturating_since(woken_at),
        });
        self.lag = lag.unwrap_or(0);
        if self.woken_at.is_some_and(|woken_at| alive_at >= woken_at) {
            self.woken_at = None;
        }
        let quiet = now.saturating_since(alive_at) >= QUIET_TICKS * self.interval;
        let wake_loop = quiet && self.woken_at.is_none();
        if wake_loop {
            self.woken_at = Some(now);
        }
        Tick { wake_loop, lag }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn at(ms: u64) -> Time {
        Time::from_nanos(ms * MS)
    }

    #[test]
    fn a_recently_active_event_loop_is_not_woken() {
        let mut monitor = LagMonitor::new(1_000, at(0));
        for second in 4..20 {
            let tick = monitor.tick(at(second * 1_000), at(second * 1_000 - 3_999));
            assert_eq!(tick, Tick::default());
        }
    }

    #[test]
    fn an_idle_event_loop_is_woken_and_its_lag_measured() {
        let mut monitor = LagMonitor::new(1_000, at(0));
        assert!(monitor.tick(at(4_000), at(0)).wake_loop);
        let tick = monitor.tick(at(5_000), at(4_003));
        assert_eq!(tick.lag, Some(3 * MS));
        assert_eq!((tick.wake_loop, monitor.lag()), (false, 3 * MS));
    }

    #[test]
    fn a_stalled_event_loop_reports_growing_lag_at_every_tick() {
        let mut monitor = LagMonitor::new(1_000, at(0));
        assert!(monitor.tick(at(4_000), at(0)).wake_loop);
        for second in 5..12 {
            let tick = monitor.tick(at(second * 1_000), at(0));
            assert_eq!(tick.lag, Some((second - 4) * 1_000 * MS));
            assert!(!tick.wake_loop, "only one check is outstanding");
        }
        assert_eq!(monitor.tick(at(12_000), at(11_500)).lag, Some(7_500 * MS));
        assert_eq!(monitor.tick(at(13_000), at(12_500)).lag, None);
    }

    #[test]
    fn the_lag_monitor_does_nothing_before_its_interval_ends() {
        let mut monitor = LagMonitor::new(1_000, at(0));
        assert_eq!(monitor.tick(at(999), at(0)), Tick::default());
        assert_eq!(monitor.deadline(), at(1_500));
    }
}
