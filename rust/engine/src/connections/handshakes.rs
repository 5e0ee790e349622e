//! How much of the event loop's time TLS handshakes get.
//!
//! Established connections are served first, and a few handshakes follow in each turn. That alone
//! starves handshakes when the loop's iterations are long. So handshakes that were kept waiting earn
//! a share of the time that has passed since, and spend it after the next poll.

use ztransport_proto::time::Time;

use crate::limits::{
    HANDSHAKE_SHARE_NANOS_MAX, HANDSHAKE_SHARE_PERCENT, HANDSHAKES_PER_BUSY_TURN,
    HANDSHAKES_PER_IDLE_TURN,
};

/// The budget of the handshakes and listeners that one poll has reported ready.
#[derive(Debug, Default)]
pub(crate) struct HandshakeBudget {
    /// When the last step ended, if any was taken since the last poll.
    served_at: Option<Time>,
    /// Whether a ready socket was left unserved. The loop cannot have slept since then.
    has_deferred: bool,
    nanos_left: u64,
    steps: usize,
    is_busy: bool,
}

impl HandshakeBudget {
    /// The poller was asked. `is_busy` if it has also reported established connections.
    pub(crate) fn renew(&mut self, now: Time, is_busy: bool) {
        let since = self.served_at.filter(|_| self.has_deferred);
        let waited = since.map_or(0, |since| now.saturating_since(since));
        *self = HandshakeBudget {
            nanos_left: (waited / 100 * HANDSHAKE_SHARE_PERCENT).min(HANDSHAKE_SHARE_NANOS_MAX),
            is_busy,
            ..HandshakeBudget::default()
        };
    }

    /// Whether anything that was ready has been left for the next poll.
    pub(crate) fn has_deferred(&self) -> bool {
        self.has_deferred
    }

    /// Whether earned time is left.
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

    /// Connections are left waiting in a listener's backlog.
    pub(crate) fn defer(&mut self) {
        self.has_deferred = true;
    }

    /// Charges work that has just ended. Returns the part of it that earned time has paid for.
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

    /// Steps in each of three iterations of a busy loop, with no end of waiting handshakes.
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
    fn time_in_which_no_handshake_waited_earns_nothing() {
        let mut budget = HandshakeBudget::default();
        assert!(budget.take_step());
        budget.spend(Time::ZERO, Time::ZERO);
        budget.renew(Time::ZERO.after_millis(1_000), true);
        assert!(!budget.has_time());
    }
}
