//! The arithmetic of windows, admission and memory. docs/reference/grpc.md is the user's view.
//!
//! `connection_bytes_max` has two halves. One holds bytes that arrived within a stream window and
//! were not credited yet: [`Windows`] keeps them within it. The other holds *admitted* messages, whose
//! full length is reserved in [`Admission`] and whose bytes are credited as they arrive. So an
//! admitted message can always complete, whatever else waits.

use std::collections::BTreeMap;

use ztransport_proto::limits::Limits;

use crate::limits::WINDOW_BYTES_MAX;

/// A message up to this size needs no admission. It is also the smallest stream window.
pub(crate) const TINY_BYTES_MAX: u64 = 1024;
/// A message up to this size can use the reserve. It is also the smallest stream window while little
/// is buffered, and the smallest credit of the connection.
pub(crate) const SMALL_BYTES_MAX: u64 = 64 * 1024;

/// What a message waits for. Each class has its own FIFO queue; earlier classes are served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// A message of at most [`SMALL_BYTES_MAX`].
    Small,
    /// A larger message of a stream whose handler waits for it.
    Awaited,
    /// Space to decompress a message that has arrived.
    Inflate,
    /// A larger unary request.
    Large,
}

const CLASSES: [Class; 4] = [Class::Small, Class::Awaited, Class::Inflate, Class::Large];

/// Bytes that are reserved for a message.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub(crate) struct Charge {
    pub(crate) class: Class,
    bytes: u64,
}

/// A place in a queue.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub(crate) struct Ticket(Class, u64);

impl Ticket {
    pub(crate) fn is_for_inflation(&self) -> bool {
        self.0 == Class::Inflate
    }
}

/// Reserves memory for whole messages.
#[derive(Debug)]
pub(crate) struct Admission {
    budget: u64,
    /// Reserved bytes by class.
    held: [u64; 4],
    /// By class and ticket number: the call, and the bytes that it needs.
    queues: [BTreeMap<u64, (u32, u64)>; 4],
    tickets: u64,
    /// Whether decompression has to pause.
    pub(crate) is_throttled: bool,
}

impl Admission {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            budget: limits.connection_bytes_max / 2,
            held: [0; 4],
            queues: Default::default(),
            tickets: 0,
            is_throttled: false,
        }
    }

    pub(crate) fn held_bytes(&self) -> u64 {
        self.held.iter().sum()
    }

    pub(crate) fn has_waiting(&self) -> bool {
        self.queues.iter().any(|queue| !queue.is_empty())
    }

    /// Large requests leave a quarter of the budget to the others. A class that holds nothing may
    /// exceed the budget by one message, so that none starves.
    fn fits(&self, class: Class, bytes: u64) -> bool {
        let ceiling = match class {
            Class::Small | Class::Awaited => self.budget,
            Class::Inflate if self.is_throttled => return false,
            // Finish what has arrived before more is let in.
            Class::Large if !self.queues[Class::Inflate as usize].is_empty() => return false,
            Class::Inflate | Class::Large => self.budget / 4 * 3,
        };
        self.held[class as usize] == 0 || self.held_bytes() + bytes <= ceiling
    }

    fn charge(&mut self, class: Class, bytes: u64) -> Charge {
        self.held[class as usize] += bytes;
        Charge { class, bytes }
    }

    /// Reserves bytes now, unless they do not fit or others wait.
    pub(crate) fn try_reserve(&mut self, class: Class, bytes: u64) -> Option<Charge> {
        let is_free = self.queues[class as usize].is_empty() && self.fits(class, bytes);
        is_free.then(|| self.charge(class, bytes))
    }

    /// Queues a call, which [`grant`](Self::grant) returns in its turn.
    pub(crate) fn enqueue(&mut self, id: u32, class: Class, bytes: u64) -> Ticket {
        self.tickets += 1;
        self.queues[class as usize].insert(self.tickets, (id, bytes));
        Ticket(class, self.tickets)
    }

    #[expect(clippy::needless_pass_by_value, reason = "a ticket is used once")]
    pub(crate) fn cancel(&mut self, ticket: Option<Ticket>) {
        if let Some(Ticket(class, number)) = ticket {
            self.queues[class as usize].remove(&number);
        }
    }

    /// The class whose first call can be admitted.
    pub(crate) fn grantable(&self) -> Option<Class> {
        CLASSES.into_iter().find(|class| {
            let first = self.queues[*class as usize].first_key_value();
            first.is_some_and(|(_, (_, bytes))| self.fits(*class, *bytes))
        })
    }

    /// Admits the next call that fits.
    pub(crate) fn grant(&mut self) -> Option<(u32, Charge)> {
        let class = self.grantable()?;
        let (_, (id, bytes)) = self.queues[class as usize].pop_first()?;
        Some((id, self.charge(class, bytes)))
    }

    /// Gives back what a decompressed message does not need.
    pub(crate) fn shrink(&mut self, charge: &mut Charge, bytes: u64) {
        self.held[charge.class as usize] -= charge.bytes - bytes;
        charge.bytes = bytes;
    }

    #[expect(clippy::needless_pass_by_value, reason = "a charge is released once")]
    pub(crate) fn release(&mut self, charge: Option<Charge>) {
        if let Some(Charge { class, bytes }) = charge {
            self.held[class as usize] -= bytes;
        }
    }
}

/// Sizes the two receive windows from what the calls hold.
#[derive(Debug)]
pub(crate) struct Windows {
    budget: u64,
    stream_max: u64,
    /// Bytes that have arrived and were not credited.
    pub(crate) buffered: u64,
    /// Calls whose clients may still send.
    pub(crate) receiving: u64,
    /// The stream window that was announced last.
    pub(crate) stream: u32,
    /// The present target of the connection window, which includes `buffered`.
    pub(crate) connection: u32,
}

impl Windows {
    pub(crate) fn new(limits: &Limits) -> Self {
        let budget = (limits.connection_bytes_max / 2).min(WINDOW_BYTES_MAX / 2);
        let stream_max = budget.min(limits.grpc_stream_window_bytes.into());
        let mut windows = Self {
            budget,
            stream_max,
            buffered: 0,
            receiving: 0,
            stream: stream_max as u32,
            connection: 0,
        };
        windows.connection = windows.connection_target();
        windows
    }

    fn free(&self) -> u64 {
        self.budget.saturating_sub(self.buffered)
    }

    /// Whether calls that have not started must be refused, so that the others can go on.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.free() < self.budget / 16
    }

    /// The stream window to announce. While little is buffered the calls share the whole budget; from
    /// a quarter on, filling all their windows would take only half of what is free.
    ///
    /// It shrinks at once and grows in large steps, because each change visits every stream.
    pub(crate) fn stream_target(&self) -> u32 {
        let calls = self.receiving.max(1);
        let share = match self.buffered < self.budget / 4 {
            true => (self.budget / calls).max(SMALL_BYTES_MAX),
            false => (self.free() / (2 * calls)).max(TINY_BYTES_MAX),
        };
        let target = match share >= self.stream_max {
            true => self.stream_max,
            false => 1 << share.ilog2(),
        };
        let current = u64::from(self.stream);
        let changes = target < current || target >= 4 * current || share >= 2 * self.stream_max;
        (if changes { target } else { current }) as u32
    }

    /// The client may have a quarter of what is free in flight. So a burst that was sent with the old
    /// stream window cannot fill the budget before the new one applies.
    pub(crate) fn connection_target(&self) -> u32 {
        let credit = (self.free() / 4).max(SMALL_BYTES_MAX);
        (self.buffered + credit).min(WINDOW_BYTES_MAX) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn small_messages_pass_large_ones_that_wait() {
        let mut admission = Admission::new(&Limits::default());
        let mut running: Vec<_> = (0..3)
            .map(|_| admission.try_reserve(Class::Large, 4 * MIB))
            .collect();
        assert!(running.iter().all(Option::is_some));
        assert_eq!(admission.try_reserve(Class::Large, MIB), None);
        let _tickets = [7, 9].map(|id| admission.enqueue(id, Class::Large, 3 * MIB));
        assert!(admission.try_reserve(Class::Small, 40_000).is_some());
        assert_eq!(admission.grant(), None);
        admission.release(running.pop().flatten());
        assert_eq!(admission.grant().map(|(id, _)| id), Some(7));
        assert_eq!(admission.grant(), None);
    }

    #[test]
    fn a_class_that_holds_nothing_gets_one_message() {
        let mut admission = Admission::new(&Limits::default());
        while admission.try_reserve(Class::Small, 65_536).is_some() {}
        assert_eq!(admission.held_bytes(), 16 * MIB);
        assert!(admission.try_reserve(Class::Large, 4 * MIB).is_some());
        assert_eq!(admission.try_reserve(Class::Large, MIB), None);
    }

    #[test]
    fn the_stream_window_shrinks_with_the_calls_and_grows_back() {
        let mut windows = Windows::new(&Limits::default());
        let mut window = |receiving, buffered| {
            (windows.receiving, windows.buffered) = (receiving, buffered);
            windows.stream = windows.stream_target();
            u64::from(windows.stream)
        };
        assert_eq!(window(1, 0), 2 * MIB);
        assert_eq!(window(64, 0), 256 * 1024);
        assert_eq!(window(32, 0), 256 * 1024);
        assert_eq!(window(5_000, 0), 64 * 1024);
        assert_eq!(window(700, 4 * MIB), 8 * 1024);
        assert_eq!(window(5_000, 8 * MIB), 1024);
        assert_eq!(window(1, 0), 2 * MIB);
    }
}
