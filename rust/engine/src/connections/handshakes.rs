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

/// The budget of the handshakes and listeners that one poll has reported ready.
#[derive(Debug, Default)]
pub(crate) struct HandshakeBudget {
    /// The end of the last handshake step, if any has run since the last poll.
    served_at: Option<Time>,
    /// Whether a ready socket was left unserved. The loop cannot have slept since then.
    has_deferred: bool,
    nanos_left: u64,
    steps: usize,
    is_busy: bool,
}

impl HandshakeBudget {
    /// Resets the budget after a poll. `is_busy` means that established connections are ready too.
    pub(crate) fn renew(&mut self, now: Time, is_busy: bool) {
        let since = self.served_at.filter(|_| self.has_deferred);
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

    /// Whether any of the time that handshakes earned by waiting is left.
    pub(crate) fn has_time(&self) -> bool {
        self.nanos_left > 0
    }

    /// Whether another handshake may advance now. If not, the poller reports it again.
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

    /// Records that connections remain in a listener's backlog.
    pub(crate) fn defer(&mut self) {
        self.has_deferred = true;
    }

    /// Charges the work from `began` to `now` to the earned time. Returns the nanoseconds that it
    /// covered.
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
    fn the_handshake_budget_does_not_grow_while_none_is_waiting() {
        let mut budget = HandshakeBudget::default();
        assert!(budget.take_step());
        budget.spend(Time::ZERO, Time::ZERO);
        budget.renew(Time::ZERO.after_millis(1_000), true);
        assert!(!budget.has_time());
    }
}
