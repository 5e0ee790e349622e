//! One engine's use of the system: its sockets, its deadlines and random numbers.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;

use ztransport_proto::time::Time;

use super::{Clock, Os, Source};
use crate::error::Failure;
use crate::keys::{ConnectionKey, PeerKey};

/// The owner of a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Connection(ConnectionKey),
    Peer(PeerKey),
    /// A paused listener.
    Listener(u32),
    /// Nobody: the descriptor only has to become readable.
    Wake,
}

/// A system and the engine's state for it.
pub(crate) struct Reactor<O: Os> {
    pub(crate) os: O,
    deadlines: Deadlines<O::Clock>,
    now: Time,
    /// Whether a turn runs: it reads the clock itself, and arms the alarm at its end.
    in_turn: bool,
    serial: u32,
    random_state: u64,
}

impl<O: Os> Reactor<O> {
    /// # Errors
    /// `Os` if the system has no clock.
    pub(crate) fn new(os: O) -> Result<Reactor<O>, Failure> {
        let clock = os.clock();
        let clock = clock.map_err(|error| Failure::os("no timer", &error))?;
        Ok(Reactor {
            now: clock.now(),
            deadlines: Deadlines::new(clock),
            random_state: os.seed(),
            os,
            in_turn: false,
            serial: 0,
        })
    }

    /// The clock as it was read last.
    #[inline]
    pub(crate) fn now(&self) -> Time {
        self.now
    }

    /// Reads the clock. Within a turn its own reading serves.
    #[inline]
    pub(crate) fn renew(&mut self) -> Time {
        if !self.in_turn {
            self.read_clock();
        }
        self.now
    }

    pub(crate) fn read_clock(&mut self) -> Time {
        self.now = self.clock();
        self.now
    }

    /// The time now.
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

    /// Adds a deadline. Deadlines are not taken back: an owner checks whether one still holds.
    pub(crate) fn schedule(&mut self, at: Time, owner: Owner) {
        self.deadlines.due.push(Reverse((at, owner)));
        if !self.in_turn {
            self.arm();
        }
    }

    /// Makes the descriptor readable soon: there is work that no socket will announce.
    pub(crate) fn wake(&mut self) {
        if !self.in_turn {
            self.schedule(self.now, Owner::Wake);
        }
    }

    /// The owner of the earliest deadline that has passed.
    pub(crate) fn pop_due(&mut self) -> Option<Owner> {
        self.deadlines.pop_due(self.now)
    }

    /// Sets the alarm for the earliest deadline.
    pub(crate) fn arm(&mut self) {
        // Only a closed timer descriptor could fail here, and it lives as long as the engine.
        let armed = self.deadlines.arm(self.now);
        debug_assert!(armed.is_ok(), "the timer descriptor is open");
    }

    /// When the alarm goes off, or went off if it was not acknowledged yet.
    pub(crate) fn alarm_at(&self) -> Option<Time> {
        self.deadlines.armed.map(|_| self.deadlines.rings_at)
    }

    /// Takes the alarm that has gone off.
    pub(crate) fn acknowledge(&mut self) {
        self.deadlines.clock.acknowledge();
        self.deadlines.armed = None;
    }

    /// Grows by one for everything that gets a key.
    pub(crate) fn next_serial(&mut self) -> u32 {
        self.serial = self.serial % Source::SERIAL_MASK + 1;
        self.serial
    }

    /// A number below `bound` for spreading what peers do; not for secrets.
    pub(crate) fn random_below(&mut self, bound: u64) -> u64 {
        // xorshift64* (Vigna, 2016).
        self.random_state ^= self.random_state >> 12;
        self.random_state ^= self.random_state << 25;
        self.random_state ^= self.random_state >> 27;
        self.random_state.wrapping_mul(0x2545_F491_4F6C_DD1D) % bound.max(1)
    }
}

/// One timer for all deadlines, rearmed only when the earliest moves earlier.
struct Deadlines<C> {
    clock: C,
    due: BinaryHeap<Reverse<(Time, Owner)>>,
    armed: Option<Time>,
    /// The real time of that alarm: a deadline may have been in the past when it was set.
    rings_at: Time,
}

impl<C: Clock> Deadlines<C> {
    fn new(clock: C) -> Deadlines<C> {
        Deadlines {
            clock,
            due: BinaryHeap::new(),
            armed: None,
            rings_at: Time::ZERO,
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
        // An alarm that has gone off stands until it is taken.
        if self.armed.is_some_and(|armed| armed <= *earliest) {
            return Ok(());
        }
        let wait_nanos = earliest.as_nanos().saturating_sub(now.as_nanos()).max(1);
        self.armed = Some(*earliest);
        self.rings_at = self.clock.now().after_nanos(wait_nanos);
        self.clock.wake_after(wait_nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::system::SystemClock;

    #[test]
    fn the_clock_follows_an_earlier_deadline() {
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
    fn due_deadlines_come_in_order() {
        let mut deadlines = Deadlines::new(SystemClock::new().unwrap());
        for (at, slot) in [(30, 3), (10, 1), (20, 2)] {
            let entry = (Time::from_nanos(at), Owner::Listener(slot));
            deadlines.due.push(Reverse(entry));
        }
        let due: Vec<_> = std::iter::from_fn(|| deadlines.pop_due(Time::from_nanos(25))).collect();
        assert_eq!(due, [Owner::Listener(1), Owner::Listener(2)]);
    }

    #[test]
    fn arming_is_skipped_while_an_earlier_wake_up_stands() {
        let mut deadlines = Deadlines::new(SystemClock::new().unwrap());
        for (at, slot) in [(1_000, 0), (2_000, 1)] {
            let entry = (Time::from_nanos(at), Owner::Listener(slot));
            deadlines.due.push(Reverse(entry));
            deadlines.arm(Time::from_nanos(0)).unwrap();
        }
        assert_eq!(deadlines.armed, Some(Time::from_nanos(1_000)));
    }
}
