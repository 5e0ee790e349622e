//! One engine's use of the system: its sockets, its deadlines and random numbers.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;

use ztransport_proto::time::Time;

use super::{Clock, Os, Source};
use crate::error::Failure;
use crate::keys::{ConnectionKey, PeerKey};

/// The deadlines are swept when they exceed twice those that the last sweep kept by this many.
const SWEEP_SLACK: usize = 32;

/// The object whose timeouts are checked when a deadline passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Connection(ConnectionKey),
    Peer(PeerKey),
    /// A paused listener.
    Listener(u32),
    /// The connections that a node has dialled for gossip.
    Gossip(u32),
    /// No object has a timeout: the deadline only makes the engine's descriptor readable, to wake
    /// the event loop.
    Wake,
}

/// An [`Os`] together with the engine's deadlines, cached time and random generator.
pub(crate) struct Reactor<O: Os> {
    pub(crate) os: O,
    deadlines: Deadlines<O::Clock>,
    now: Time,
    /// Whether a turn (loop iteration) is running. A turn keeps `now` up to date and arms the timer
    /// once at its end, so commands need do neither meanwhile.
    in_turn: bool,
    /// The longest time between two clock readings since the sockets were last checked.
    pub(crate) pause_nanos: u64,
    serial: u32,
    random_state: u64,
}

impl Reactor<super::System> {
    /// Closes the poller and the timer.
    pub(crate) fn close(&mut self) {
        self.os.close();
        self.deadlines.clock.close();
    }
}

impl<O: Os> Reactor<O> {
    /// Creates a reactor on `os`.
    ///
    /// # Errors
    /// `Os` if the clock cannot be created.
    pub(crate) fn new(os: O) -> Result<Reactor<O>, Failure> {
        let clock = os.clock();
        let clock = clock.map_err(|error| Failure::os("no timer", &error))?;
        Ok(Reactor {
            now: clock.now(),
            deadlines: Deadlines::new(clock),
            random_state: os.seed(),
            os,
            in_turn: false,
            pause_nanos: 0,
            serial: 0,
        })
    }

    /// Returns the cached time of the last clock reading.
    #[inline]
    pub(crate) fn now(&self) -> Time {
        self.now
    }

    /// Returns the current time. During a loop iteration the cached time is recent enough;
    /// otherwise this reads the clock.
    #[inline]
    pub(crate) fn refresh_clock(&mut self) -> Time {
        if !self.in_turn {
            self.read_clock();
        }
        self.now
    }

    pub(crate) fn read_clock(&mut self) -> Time {
        let now = self.clock();
        self.pause_nanos = self.pause_nanos.max(now.saturating_since(self.now));
        self.now = now;
        now
    }

    /// See [`Clock::has_ticked`].
    #[inline]
    pub(crate) fn has_clock_ticked(&mut self) -> bool {
        self.deadlines.clock.has_ticked()
    }

    /// Reads the clock without updating the cached time.
    pub(crate) fn clock(&self) -> Time {
        self.deadlines.clock.now()
    }

    pub(crate) fn begin_turn(&mut self) {
        self.in_turn = true;
    }

    pub(crate) fn end_turn(&mut self) {
        self.in_turn = false;
        self.arm();
    }

    #[inline]
    pub(crate) fn is_in_turn(&self) -> bool {
        self.in_turn
    }

    /// Adds a deadline. Deadlines cannot be cancelled: when one fires, its owner checks whether it
    /// still applies.
    pub(crate) fn schedule(&mut self, at: Time, owner: Owner) {
        self.deadlines.due.push(Reverse((at, owner)));
        if !self.in_turn {
            self.arm();
        }
    }

    /// Whether enough deadlines were added since the last sweep to pay for another.
    pub(crate) fn needs_sweep(&self) -> bool {
        self.deadlines.due.len() >= 2 * self.deadlines.kept + SWEEP_SLACK
    }

    /// Removes duplicate deadlines, and those of connections for which `applies` is false.
    pub(crate) fn sweep(&mut self, applies: impl Fn(Time, ConnectionKey) -> bool) {
        let mut due = std::mem::take(&mut self.deadlines.due).into_vec();
        due.retain(|Reverse((at, owner))| match owner {
            Owner::Connection(key) => applies(*at, *key),
            _ => true,
        });
        due.sort_unstable();
        due.dedup();
        self.deadlines.kept = due.len();
        self.deadlines.due = due.into();
    }

    /// Makes the engine's descriptor readable soon, so that the event loop polls for work that no
    /// socket will signal.
    pub(crate) fn wake(&mut self) {
        if !self.in_turn {
            self.schedule(self.now, Owner::Wake);
        }
    }

    /// Removes the earliest deadline if it has passed, and returns its owner.
    pub(crate) fn pop_due(&mut self) -> Option<Owner> {
        self.deadlines.pop_due(self.now)
    }

    /// Sets the timer for the earliest deadline.
    pub(crate) fn arm(&mut self) {
        // Arming could fail only on a closed descriptor, and a closed clock ignores it.
        let armed = self.deadlines.arm(self.now);
        debug_assert!(armed.is_ok(), "the timer descriptor is open");
    }

    /// Returns the time at which the timer fires, or fired if it has not been acknowledged yet.
    pub(crate) fn timer_at(&self) -> Option<Time> {
        self.deadlines.armed.map(|_| self.deadlines.fires_at)
    }

    /// Clears the timer after it has fired.
    pub(crate) fn acknowledge(&mut self) {
        self.deadlines.clock.acknowledge();
        self.deadlines.armed = None;
    }

    /// Returns the next serial number, which distinguishes a key from earlier keys for the same
    /// slot.
    pub(crate) fn next_serial(&mut self) -> u32 {
        self.serial = self.serial % Source::SERIAL_MASK + 1;
        self.serial
    }

    /// Returns a random number below `bound`, for jitter. It is not cryptographically secure.
    pub(crate) fn random_below(&mut self, bound: u64) -> u64 {
        // xorshift64* (Vigna, 2016).
        self.random_state ^= self.random_state >> 12;
        self.random_state ^= self.random_state << 25;
        self.random_state ^= self.random_state >> 27;
        self.random_state.wrapping_mul(0x2545_F491_4F6C_DD1D) % bound.max(1)
    }
}

/// A heap of deadlines that share one system timer. The timer is rearmed only when a new deadline
/// precedes the one it is set for.
struct Deadlines<C> {
    clock: C,
    due: BinaryHeap<Reverse<(Time, Owner)>>,
    /// The length of `due` after the last sweep.
    kept: usize,
    armed: Option<Time>,
    /// The time at which the timer really fires. It is later than `armed` if that deadline had
    /// already passed.
    fires_at: Time,
}

impl<C: Clock> Deadlines<C> {
    fn new(clock: C) -> Deadlines<C> {
        Deadlines {
            clock,
            due: BinaryHeap::new(),
            kept: 0,
            armed: None,
            fires_at: Time::ZERO,
        }
    }

    fn pop_due(&mut self, now: Time) -> Option<Owner> {
        let is_due = matches!(self.due.peek(), Some(Reverse((at, _))) if *at <= now);
        let due = is_due.then(|| self.due.pop()).flatten();
        due.map(|Reverse((_, owner))| owner)
    }

    fn arm(&mut self, now: Time) -> io::Result<()> {
        let Some(Reverse((earliest, _))) = self.due.peek() else {
            return Ok(());
        };
        // No rearming is needed if the timer fires early enough. One that has fired stays readable
        // until acknowledged.
        if self.armed.is_some_and(|armed| armed <= *earliest) {
            return Ok(());
        }
        let wait_nanos = earliest.as_nanos().saturating_sub(now.as_nanos()).max(1);
        self.armed = Some(*earliest);
        self.fires_at = self.clock.now().after_nanos(wait_nanos);
        self.clock.wake_after(wait_nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::system::SystemClock;

    #[test]
    fn the_timer_is_armed_for_the_earliest_deadline() {
        let mut deadlines = Deadlines::new(SystemClock::new().unwrap());
        let now = Time::from_nanos(1);
        for seconds in [60, 30, 45] {
            let at = Time::from_nanos(seconds * 1_000_000_000);
            deadlines.due.push(Reverse((at, Owner::Wake)));
            deadlines.arm(now).unwrap();
        }
        assert_eq!(deadlines.armed, Some(Time::from_nanos(30_000_000_000)));
    }

    #[test]
    fn due_deadlines_are_popped_earliest_first() {
        let mut deadlines = Deadlines::new(SystemClock::new().unwrap());
        for (at, slot) in [(30, 3), (10, 1), (20, 2)] {
            let entry = (Time::from_nanos(at), Owner::Listener(slot));
            deadlines.due.push(Reverse(entry));
        }
        let due: Vec<_> = std::iter::from_fn(|| deadlines.pop_due(Time::from_nanos(25))).collect();
        assert_eq!(due, [Owner::Listener(1), Owner::Listener(2)]);
    }

    #[test]
    fn a_sweep_keeps_each_deadline_that_applies_once() {
        let mut reactor = Reactor::new(crate::os::System::new().unwrap()).unwrap();
        let owner = |slot| Owner::Connection(ConnectionKey { slot, serial: 1 });
        reactor.schedule(Time::ZERO, Owner::Wake);
        for slot in (0..100).chain(0..100) {
            reactor.schedule(Time::ZERO, owner(slot));
        }
        assert!(reactor.needs_sweep());
        reactor.sweep(|_, key| key.slot == 7);
        assert!(!reactor.needs_sweep());
        let due: Vec<_> = std::iter::from_fn(|| reactor.pop_due()).collect();
        assert_eq!(due, [owner(7), Owner::Wake]);
    }

    #[test]
    fn a_later_deadline_does_not_rearm_the_timer() {
        let mut deadlines = Deadlines::new(SystemClock::new().unwrap());
        for (at, slot) in [(1_000, 0), (2_000, 1)] {
            let entry = (Time::from_nanos(at), Owner::Listener(slot));
            deadlines.due.push(Reverse(entry));
            deadlines.arm(Time::from_nanos(0)).unwrap();
        }
        assert_eq!(deadlines.armed, Some(Time::from_nanos(1_000)));
    }
}
