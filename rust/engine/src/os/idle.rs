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
//! nothing, or if spins repeatedly find work too late to have been worth it.
//!
//! After a failure the loop backs off exponentially, so a slow peer costs little. On a busy host,
//! waking up takes so long that spins succeed reliably only while the peer spins too. So both sides
//! must retry together, and they do that without a message: each ends its backoff when the
//! connection's count of round trips, which both know, is a multiple of its period. Periods are
//! powers of two, so the retries of the side with the longer one coincide with the other's.

use std::os::fd::BorrowedFd;

use ztransport_proto::time::Time;

use super::System;
use crate::error::{Failure, FailureKind};
use crate::limits::{
    PING_PONG_BACKOFF_TURNS_MAX, PING_PONG_BACKOFF_TURNS_MIN, PING_PONG_FAST_NANOS_MAX,
    PING_PONG_FAST_TURNS, PING_PONG_GAP_NANOS_MAX, PING_PONG_PLATEAU_RETRIES,
    PING_PONG_PLATEAU_TURNS, PING_PONG_SLOW_BUDGET_MAX, PING_PONG_SPIN_NANOS_MAX,
    PING_PONG_TURNS_MIN, SPIN_MICROS_MAX, SPIN_TRAFFIC_NANOS_MAX,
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
                let text = format!(
                    "an idle spin must last 1 to {SPIN_MICROS_MAX} microseconds, not {max_us}"
                );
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

    /// Records the outcome of a busy poll. `round_trips` returns the count that the peer shares,
    /// and is called only after a failure.
    pub(crate) fn note_spin(&mut self, nanos: u64, found: bool, round_trips: impl FnOnce() -> u64) {
        self.ping_pong.note_spin(nanos, found, round_trips);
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
    backoff: Backoff,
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
            backoff: Backoff::new(),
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
            // A late message counts too, or this side would end its backoff after the peer.
            self.backoff_turns = self.backoff_turns.saturating_sub(1).max(1);
        } else if self.backoff_turns > 0 {
            self.backoff_turns -= 1;
        } else {
            self.may_spin = true;
        }
    }

    fn note_spin(&mut self, nanos: u64, found: bool, round_trips: impl FnOnce() -> u64) {
        self.may_spin = false;
        if !found {
            return self.fail(round_trips());
        }
        if nanos > PING_PONG_FAST_NANOS_MAX {
            self.slow_budget = self.slow_budget.saturating_sub(2);
            if self.slow_budget == 0 {
                self.fail(round_trips());
            }
            return;
        }
        self.slow_budget = (self.slow_budget + 1).min(PING_PONG_SLOW_BUDGET_MAX);
        self.fast_spins += 1;
        if self.fast_spins >= PING_PONG_FAST_TURNS {
            self.fast_spins = 0;
            self.backoff = Backoff::new();
        }
    }

    fn fail(&mut self, round_trips: u64) {
        self.backoff_turns = self.backoff.next_turns(round_trips);
        self.slow_budget = PING_PONG_SLOW_BUDGET_MAX;
        self.fast_spins = 0;
    }
}

/// The lengths of the pauses after consecutive failed busy polls.
#[derive(Debug)]
struct Backoff {
    period: u32,
    plateau_retries_left: u32,
}

impl Backoff {
    fn new() -> Backoff {
        Backoff {
            period: PING_PONG_BACKOFF_TURNS_MIN,
            plateau_retries_left: PING_PONG_PLATEAU_RETRIES,
        }
    }

    /// Returns the number of polls to skip after one that failed at the count `round_trips`, so
    /// that the next is at a multiple of the period.
    fn next_turns(&mut self, round_trips: u64) -> u32 {
        let period = self.period;
        if period == PING_PONG_PLATEAU_TURNS && self.plateau_retries_left > 0 {
            self.plateau_retries_left -= 1;
        } else {
            self.period = (2 * period).min(PING_PONG_BACKOFF_TURNS_MAX);
        }
        let turns = period - 1 - (round_trips % u64::from(period)) as u32;
        // With one-way traffic or several connections, the count grows more slowly than the loop
        // iterates. Without a minimum, there would be many retries just before each multiple.
        match turns < period / 4 {
            true => turns + period,
            false => turns,
        }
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
        round_trips: u64,
        spins: u64,
        spun_nanos: u64,
    }

    impl Side {
        fn new() -> Side {
            Side {
                ping_pong: PingPong::new(),
                now: 1,
                round_trips: 0,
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
                self.ping_pong
                    .note_spin(spun, wait <= PING_PONG_SPIN_NANOS_MAX, || self.round_trips);
            }
            self.round_trips += 1;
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
    fn a_backoff_ends_at_a_multiple_of_its_period_and_lasts_at_least_a_quarter_of_it() {
        for round_trips in 0..=2 * PING_PONG_BACKOFF_TURNS_MAX {
            let mut backoff = Backoff::new();
            for _ in 0..40 {
                let (period, turns) = (backoff.period, backoff.next_turns(round_trips.into()));
                assert_eq!((round_trips + turns + 1) % period, 0);
                assert!((period / 4..period / 4 + period).contains(&turns));
            }
            assert_eq!(backoff.period, PING_PONG_BACKOFF_TURNS_MAX);
        }
    }

    /// Runs round trips on a busy host, where a poll succeeds only if the peer polls too. Returns
    /// how many pass until both sides poll.
    fn round_trips_until_both_poll(sides: &mut [Side; 2]) -> u32 {
        let mut count = 0;
        while count < 100_000 && !sides.iter().all(|side| side.ping_pong.is_on()) {
            for side in &mut *sides {
                side.turn(PING_PONG_SPIN_NANOS_MAX + 1, 1);
            }
            count += 1;
        }
        count
    }

    #[test]
    fn two_sides_retry_together_whatever_their_earlier_failures() {
        let periods = [
            (500, PING_PONG_PLATEAU_TURNS),
            (9_000, PING_PONG_BACKOFF_TURNS_MAX),
        ];
        for (past, period) in periods {
            for fast in (0..past).step_by(37) {
                let mut sides = [Side::new(), Side::new()];
                sides[0].spins_of(past, PING_PONG_SPIN_NANOS_MAX + 1, 1);
                sides[1].spins_of(fast, FAST, 1);
                sides[1].spins_of(past - fast, FAST + 1, 1);
                // Only one side sees a late message.
                sides[0].turn(PING_PONG_GAP_NANOS_MAX + 1, 1);
                sides[1].turn(FAST, 1);
                let count = round_trips_until_both_poll(&mut sides);
                assert!(count <= 2 * period, "{past}, {fast}: {count}");
            }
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
        side.ping_pong
            .note_spin(PING_PONG_SPIN_NANOS_MAX, false, || 0);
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
