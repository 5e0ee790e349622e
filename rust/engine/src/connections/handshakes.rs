//! The share of the event loop's time that TLS handshakes get.
//!
//! Each loop iteration serves established connections first, and then a few handshakes. That alone
//! starves handshakes when iterations are long. So deferred handshakes earn a share of the time for
//! which they were kept waiting, and spend it after the next poll.

use ztransport_proto::time::Time;

use crate::limits::{
    HANDSHAKE_SHARE_NANOS_MAX, HANDSHAKE_SHARE_PERCENT, HANDSHAKES_PER_BUSY_TURN,
    HANDSHAKES_PER_IDLE_TURN,
};

/// Limits the time spent on TLS handshakes and on accepting connections between two calls of the
/// poller, so that established connections are not starved.
#[derive(Debug, Default)]
pub(crate) struct HandshakeBudget {
    /// The end of the last handshake step, if any has run since the last poll.
    served_at: Option<Time>,
    /// Whether a ready handshake or listener was left for the next poll. If so, the event loop
    /// cannot have slept since, and all the elapsed time counts as waiting time.
    has_deferred: bool,
    /// Whether dials were left for the next poll. Their waiting time counts in the same way.
    pub(crate) has_queued_dials: bool,
    nanos_left: u64,
    steps: usize,
    is_busy: bool,
}

impl HandshakeBudget {
    /// Resets the budget after a poll. `is_busy` means that established connections are ready too.
    pub(crate) fn renew(&mut self, now: Time, is_busy: bool) {
        let has_waited = self.has_deferred || self.has_queued_dials;
        let since = self.served_at.filter(|_| has_waited);
        let waited = since.map_or(0, |since| now.saturating_since(since));
        *self = HandshakeBudget {
            nanos_left: (waited / 100 * HANDSHAKE_SHARE_PERCENT).min(HANDSHAKE_SHARE_NANOS_MAX),
            is_busy,
            ..HandshakeBudget::default()
        };
    }

    /// Whether a ready handshake or listener has been deferred to the next poll.
    pub(crate) fn has_deferred(&self) -> bool {
        self.has_deferred
    }

    /// Whether handshakes have extra processing time left. They are granted a share of the time for
    /// which they were deferred.
    pub(crate) fn has_time(&self) -> bool {
        self.nanos_left > 0
    }

    /// Whether the budget allows one more handshake to process its input now. If not, the
    /// level-triggered poller reports that socket again.
    pub(crate) fn take_step(&mut self) -> bool {
        let steps_min = match self.is_busy {
            true => HANDSHAKES_PER_BUSY_TURN,
            false => HANDSHAKES_PER_IDLE_TURN,
        };
        self.steps += 1;
        let may_step = self.steps <= steps_min || self.has_time();
        self.has_deferred |= !may_step;
        may_step
    }

    /// Records that connections were left in a listener's backlog, so that their waiting time
    /// increases the next budget.
    pub(crate) fn defer(&mut self) {
        self.has_deferred = true;
    }

    /// Deducts the handshake work from `began` to `now` from the extra time that deferred
    /// handshakes were granted. Returns the nanoseconds deducted.
    pub(crate) fn spend(&mut self, began: Time, now: Time) -> u64 {
        let paid = now.saturating_since(began).min(self.nanos_left);
        self.nanos_left -= paid;
        self.served_at = Some(now);
        paid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP_NANOS: u64 = 250_000;

    /// Returns the number of handshake steps in each of three iterations of a busy loop, given an
    /// endless supply of handshakes.
    fn steps(iteration_ms: u64) -> [usize; 3] {
        let (mut budget, mut now) = (HandshakeBudget::default(), Time::ZERO);
        [(); 3].map(|()| {
            now = now.after_millis(iteration_ms);
            budget.renew(now, true);
            let mut count = 0;
            while budget.take_step() {
                budget.spend(now, now.after_nanos(STEP_NANOS));
                (now, count) = (now.after_nanos(STEP_NANOS), count + 1);
            }
            count
        })
    }

    #[test]
    fn waiting_handshakes_get_a_bounded_share_of_the_elapsed_time() {
        assert_eq!(steps(0), [1, 1, 1]);
        assert_eq!(steps(40), [1, 80, 80]);
        assert_eq!(steps(60_000), [1, 1_000, 1_000]);
    }

    #[test]
    fn queued_dials_earn_a_share_of_the_elapsed_time() {
        let mut budget = HandshakeBudget::default();
        budget.spend(Time::ZERO, Time::ZERO);
        budget.has_queued_dials = true;
        budget.renew(Time::ZERO.after_millis(40), true);
        assert!(budget.has_time());
    }

    #[test]
    fn the_handshake_budget_does_not_grow_while_none_is_waiting() {
        let mut budget = HandshakeBudget::default();
        assert!(budget.take_step());
        budget.spend(Time::ZERO, Time::ZERO);
        budget.renew(Time::ZERO.after_millis(1_000), true);
        assert!(!budget.has_time());
    }
}
