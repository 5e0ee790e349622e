//! The idle strategy: whether the event loop busy-polls before it sleeps.
//!
//! When two nodes exchange single messages in turn (ping-pong traffic), each sleeps while the other
//! works, and the two wake-ups can cost more latency and CPU time than the round trip itself. Busy
//! polling, or *spinning*, avoids them: the loop calls `epoll_wait` with a zero timeout until work
//! arrives or a bound passes. With any other traffic it wastes CPU time, so
//! [`IdleStrategy::Adaptive`] spins only while that is likely to pay.
//!
//! The engine only decides; the event loop does the polling. Before it sleeps, the loop gets a
//! bound from `Engine::spin_nanos`, calls [`spin`], and reports the outcome to `Engine::note_spin`.
//! Spinning starts after `PING_PONG_TURNS_MIN` loop iterations with one closely following message
//! each, and an iteration with several messages restarts that count. A spin fails if it finds
//! nothing, or if spins repeatedly find work too late to have been worth it. After a failure the
//! loop goes without spinning for a number of iterations whose bound doubles each time, so a slow
//! peer costs little. The number is random, because two sides with equal backoffs could alternate
//! for ever, each spinning only while the other sleeps.

use std::os::fd::BorrowedFd;

use ztransport_proto::time::Time;

use super::System;
use crate::error::{Failure, FailureKind};
use crate::limits::{
    PING_PONG_BACKOFF_TURNS_MAX, PING_PONG_BACKOFF_TURNS_MIN, PING_PONG_FAST_NANOS_MAX,
    PING_PONG_FAST_TURNS, PING_PONG_GAP_NANOS_MAX, PING_PONG_SLOW_BUDGET_MAX,
    PING_PONG_SPIN_NANOS_MAX, PING_PONG_TURNS_MIN, SPIN_MICROS_MAX, SPIN_TRAFFIC_NANOS_MAX,
};

/// The event loop's behaviour while the engine has no work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdleStrategy {
    /// Block in the kernel immediately.
    #[default]
    Sleep,
    /// Busy-poll briefly before blocking, but only during ping-pong traffic: while single messages
    /// alternate so fast that sleeping between them would cost more CPU time.
    Adaptive,
    /// Busy-poll for a bounded time before blocking, whenever there has been recent traffic.
    Spin {
        /// The longest busy poll in microseconds, from 1 to 150.
        max_us: u32,
    },
}

impl IdleStrategy {
    pub(crate) fn check(self) -> Result<(), Failure> {
        match self {
            IdleStrategy::Spin { max_us } if max_us == 0 || max_us > SPIN_MICROS_MAX => {
                let text =
                    format!("an idle spin lasts 1 to {SPIN_MICROS_MAX} microseconds, not {max_us}");
                Err(Failure::new(FailureKind::Configuration, text))
            }
            _ => Ok(()),
        }
    }
}

/// An idle strategy and its state.
#[derive(Debug)]
pub(crate) struct Idle {
    strategy: IdleStrategy,
    ping_pong: PingPong,
}

impl Idle {
    pub(crate) fn new(strategy: IdleStrategy) -> Idle {
        Idle {
            strategy,
            ping_pong: PingPong::new(),
        }
    }

    /// Records a finished turn (loop iteration), with the number of messages that it delivered.
    pub(crate) fn note_turn(&mut self, messages: usize, began: Time, ended: Time) {
        self.ping_pong.note_turn(messages, began, ended);
    }

    /// Records the outcome of a busy poll. `random` is any random number, used to jitter the
    /// backoff.
    pub(crate) fn note_spin(&mut self, nanos: u64, found: bool, random: u64) {
        self.ping_pong.note_spin(nanos, found, random);
    }

    /// Returns the nanoseconds to busy-poll for, given the time since the last traffic; `None` to
    /// sleep.
    pub(crate) fn spin_nanos(&self, quiet_nanos: u64) -> Option<u64> {
        match self.strategy {
            IdleStrategy::Sleep => None,
            IdleStrategy::Adaptive => self.ping_pong.is_on().then_some(PING_PONG_SPIN_NANOS_MAX),
            IdleStrategy::Spin { max_us } => {
                (quiet_nanos < SPIN_TRAFFIC_NANOS_MAX).then_some(u64::from(max_us) * 1_000)
            }
        }
    }
}

/// Detects ping-pong traffic, in which each side waits for the other's single message.
///
/// Every loop iteration then has one message and the next follows soon, whereas pipelined traffic
/// often has several. The module's documentation describes the backoff after failed busy polls.
#[derive(Debug)]
struct PingPong {
    /// The time at which the last loop iteration that had messages ended.
    ended: Time,
    /// Single-message loop iterations that must still pass before the next busy poll.
    backoff_turns: u32,
    /// The upper bound of `backoff_turns` after the next failed busy poll.
    next_backoff_max: u32,
    /// The remaining tolerance for busy polls that find work too late to be worthwhile. Each such
    /// poll costs 2 and a fast one restores 1. At 0, busy polling backs off.
    slow_budget: u32,
    /// The number of busy polls that have found work quickly since the last backoff.
    fast_spins: u32,
    /// Whether the loop may busy-poll now. A loop iteration of ping-pong traffic sets this, and one
    /// busy poll clears it.
    may_spin: bool,
}

impl PingPong {
    fn new() -> PingPong {
        PingPong {
            ended: Time::ZERO,
            backoff_turns: PING_PONG_TURNS_MIN,
            next_backoff_max: PING_PONG_BACKOFF_TURNS_MIN,
            slow_budget: PING_PONG_SLOW_BUDGET_MAX,
            fast_spins: 0,
            may_spin: false,
        }
    }

    fn is_on(&self) -> bool {
        self.may_spin
    }

    fn note_turn(&mut self, messages: usize, began: Time, ended: Time) {
        if messages == 0 {
            return;
        }
        let gap = began.saturating_since(self.ended);
        self.ended = ended;
        self.may_spin = false;
        if messages > 1 {
            self.backoff_turns = self.backoff_turns.max(PING_PONG_TURNS_MIN);
        } else if gap > PING_PONG_GAP_NANOS_MAX {
            self.backoff_turns = self.backoff_turns.max(PING_PONG_BACKOFF_TURNS_MIN);
        } else if self.backoff_turns > 0 {
            self.backoff_turns -= 1;
        } else {
            self.may_spin = true;
        }
    }

    fn note_spin(&mut self, nanos: u64, found: bool, random: u64) {
        self.may_spin = false;
        if !found {
            return self.fail(random);
        }
        if nanos > PING_PONG_FAST_NANOS_MAX {
            self.slow_budget = self.slow_budget.saturating_sub(2);
            if self.slow_budget == 0 {
                self.fail(random);
            }
            return;
        }
        self.slow_budget = (self.slow_budget + 1).min(PING_PONG_SLOW_BUDGET_MAX);
        self.fast_spins += 1;
        if self.fast_spins >= PING_PONG_FAST_TURNS {
            self.fast_spins = 0;
            self.next_backoff_max = PING_PONG_BACKOFF_TURNS_MIN;
        }
    }

    /// Backs off after a failed busy poll. The backoff is random, because two sides with equal
    /// backoffs could alternate and never poll at the same time.
    fn fail(&mut self, random: u64) {
        let half = self.next_backoff_max / 2;
        self.backoff_turns = half + (random % u64::from(half + 1)) as u32;
        self.next_backoff_max = (2 * self.next_backoff_max).min(PING_PONG_BACKOFF_TURNS_MAX);
        self.slow_budget = PING_PONG_SLOW_BUDGET_MAX;
        self.fast_spins = 0;
    }
}

/// Busy-polls until `descriptor` has work or `bound_nanos` have passed. Returns whether it has
/// work.
///
/// This does not borrow the engine, so that a binding can release the GIL meanwhile.
#[must_use]
pub fn spin(descriptor: BorrowedFd<'_>, bound_nanos: u64) -> bool {
    let started = std::time::Instant::now();
    while started.elapsed().as_nanos() < u128::from(bound_nanos) {
        if System::probe(descriptor) {
            return true;
        }
        std::hint::spin_loop();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: u64 = PING_PONG_FAST_NANOS_MAX;
    const WORK: u64 = 10_000;

    /// One side of a ping-pong exchange, on a virtual clock.
    struct Side {
        ping_pong: PingPong,
        now: u64,
        spins: u64,
        spun_nanos: u64,
    }

    impl Side {
        fn new() -> Side {
            Side {
                ping_pong: PingPong::new(),
                now: 1,
                spins: 0,
                spun_nanos: 0,
            }
        }

        /// Idles for `wait` nanoseconds, then runs a loop iteration with `messages` messages.
        fn turn(&mut self, wait: u64, messages: usize) {
            if self.ping_pong.is_on() {
                let spun = wait.min(PING_PONG_SPIN_NANOS_MAX);
                self.spins += 1;
                self.spun_nanos += spun;
                let random = self.now;
                self.ping_pong
                    .note_spin(spun, wait <= PING_PONG_SPIN_NANOS_MAX, random);
            }
            let began = self.now + wait;
            self.now = began + WORK;
            let (began, ended) = (Time::from_nanos(began), Time::from_nanos(self.now));
            self.ping_pong.note_turn(messages, began, ended);
        }

        fn spins_of(&mut self, turns: u64, wait: u64, messages: usize) -> u64 {
            let before = self.spins;
            (0..turns).for_each(|_| self.turn(wait, messages));
            self.spins - before
        }
    }

    #[test]
    fn the_spin_strategy_busy_polls_only_after_recent_traffic() {
        let idle = Idle::new(IdleStrategy::Spin { max_us: 50 });
        assert_eq!(idle.spin_nanos(0), Some(50_000));
        assert_eq!(idle.spin_nanos(SPIN_TRAFFIC_NANOS_MAX), None);
        assert_eq!(Idle::new(IdleStrategy::Sleep).spin_nanos(0), None);
    }

    #[test]
    fn backoff_after_a_failed_busy_poll_is_between_half_and_all_of_its_upper_bound() {
        let mut ping_pong = PingPong::new();
        for random in [0, 1, 7, 0, 1, 1_000_000_007] {
            let longest = ping_pong.next_backoff_max;
            ping_pong.fail(random);
            assert!(
                (longest / 2..=longest).contains(&ping_pong.backoff_turns),
                "{random}"
            );
        }
    }

    #[test]
    fn busy_polling_starts_after_sustained_ping_pong_traffic() {
        let mut side = Side::new();
        let turns = u64::from(PING_PONG_TURNS_MIN);
        assert_eq!(side.spins_of(turns + 1, FAST, 1), 0);
        assert_eq!(side.spins_of(1_000, FAST, 1), 1_000);
    }

    #[test]
    fn pipelined_traffic_is_not_busy_polled() {
        let mut side = Side::new();
        assert_eq!(side.spins_of(1_000, FAST, 2), 0);
        for _ in 0..100 {
            assert_eq!(side.spins_of(u64::from(PING_PONG_TURNS_MIN), FAST, 1), 0);
            side.turn(FAST, 2);
        }
    }

    #[test]
    fn busy_polling_stops_after_one_poll_that_finds_no_work() {
        let mut side = Side::new();
        side.spins_of(100, FAST, 1);
        assert!(side.ping_pong.is_on());
        side.ping_pong.note_spin(PING_PONG_SPIN_NANOS_MAX, false, 0);
        assert!(!side.ping_pong.is_on());
        // An iteration without messages, such as a timer's, does not restart busy polling.
        let now = Time::from_nanos(side.now);
        side.ping_pong.note_turn(0, now, now);
        assert!(!side.ping_pong.is_on());
    }

    #[test]
    fn busy_polling_resumes_soon_after_one_late_message() {
        let mut side = Side::new();
        side.spins_of(1_000, FAST, 1);
        // The three delays: a message that the busy poll finds late, one that comes after the poll
        // has given up, and one that comes too late to count as ping-pong traffic.
        for wait in [
            FAST + 1,
            PING_PONG_SPIN_NANOS_MAX + 1,
            PING_PONG_GAP_NANOS_MAX + 1,
        ] {
            side.turn(wait, 1);
            side.spins_of(1 + u64::from(PING_PONG_BACKOFF_TURNS_MIN), FAST, 1);
            assert_eq!(side.spins_of(1_000, FAST, 1), 1_000, "{wait} ns");
        }
    }

    #[test]
    fn a_slow_peer_costs_under_a_microsecond_of_busy_polling_per_message() {
        // The three cases: a peer that always replies late in the busy poll, one that always
        // replies after the poll has given up, and one that is late every other time.
        for waits in [
            [FAST + 1; 2],
            [PING_PONG_SPIN_NANOS_MAX + 1; 2],
            [1, 90_000],
        ] {
            let mut side = Side::new();
            let turns = 100_000;
            for turn in 0..turns {
                side.turn(waits[turn % 2], 1);
            }
            let nanos_per_turn = side.spun_nanos / turns as u64;
            assert!(nanos_per_turn < 1_000, "{waits:?}: {nanos_per_turn} ns");
        }
    }

    #[test]
    fn sparse_messages_are_never_busy_polled() {
        let mut side = Side::new();
        assert_eq!(side.spins_of(10_000, PING_PONG_GAP_NANOS_MAX + 1, 1), 0);
    }

    #[test]
    fn a_busy_poll_duration_of_zero_or_above_the_maximum_is_refused() {
        for (max_us, fine) in [
            (0, false),
            (1, true),
            (SPIN_MICROS_MAX, true),
            (SPIN_MICROS_MAX + 1, false),
        ] {
            let checked = IdleStrategy::Spin { max_us }.check();
            assert_eq!(checked.is_ok(), fine, "{max_us} µs");
        }
    }
}
