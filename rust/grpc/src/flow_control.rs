//! Flow control for the server's receiving side. docs/reference/grpc.md describes it for users.
//!
//! HTTP/2 lets a client send DATA only within two windows, one per stream and one for the
//! connection, and the receiver reopens them by returning credit (RFC 9113 section 5.2). A gRPC
//! handler needs a whole message, which may be larger than a window. Returning credit for every
//! byte on arrival would leave memory unbounded. Withholding it until the handler reads would
//! deadlock, with many partial messages filling the windows and none able to complete.
//!
//! So `connection_bytes_max` is split into two budgets:
//!
//! - [`Admission`] holds whole messages. Once a message's length prefix has arrived, its call
//!   reserves that length, or queues for it. The bytes of an admitted message are credited as they
//!   arrive, so it can always complete. The reservation ends when the handler returns or, in a
//!   stream, consumes the message.
//! - [`Windows`] holds all other received bytes, whose credit is withheld: the start of a queued
//!   message, and stream messages that fitted the window but are still unread. Each such call
//!   stalls after one stream window, which is the backpressure on its client.
//!
//! To keep the withheld bytes within their budget, the stream window (SETTINGS_INITIAL_WINDOW_SIZE)
//! shrinks as calls and buffered bytes grow, and the connection window offers only a quarter of the
//! free budget. If the budget is nearly full anyway, unstarted calls that hold bytes fail with
//! RESOURCE_EXHAUSTED, so that running calls can continue.

use std::collections::BTreeMap;

use ztransport_proto::limits::Limits;

use crate::limits::WINDOW_BYTES_MAX;

/// A message up to this size is received without reserving memory for it. This is also the smallest
/// size to which the HTTP/2 stream window shrinks.
pub(crate) const TINY_BYTES_MAX: u64 = 1024;
/// The maximum size of a message in [`Class::Small`], which gets memory first.
///
/// This is also the smallest HTTP/2 stream window while little is buffered, and the least credit
/// that the connection window offers.
pub(crate) const SMALL_BYTES_MAX: u64 = 64 * 1024;

/// The priority with which a message gets memory reserved for it. Each class has its own FIFO
/// queue, and earlier classes are served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// A message of at most [`SMALL_BYTES_MAX`].
    Small,
    /// A stream message larger than [`SMALL_BYTES_MAX`] that its handler is waiting to read.
    Awaited,
    /// The output buffer for decompressing a received message.
    Inflate,
    /// A unary request larger than [`SMALL_BYTES_MAX`].
    Large,
}

const CLASSES: [Class; 4] = [Class::Small, Class::Awaited, Class::Inflate, Class::Large];

/// Memory reserved for one message, to be returned with [`Admission::release`].
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub(crate) struct Reservation {
    pub(crate) class: Class,
    bytes: u64,
}

/// A place in the queue for a memory reservation: its priority class and sequence number.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub(crate) struct Ticket(Class, u64);

impl Ticket {
    pub(crate) fn is_for_decompression(&self) -> bool {
        self.0 == Class::Inflate
    }
}

/// Admission control: reserves memory for whole messages, within a budget.
#[derive(Debug)]
pub(crate) struct Admission {
    budget: u64,
    /// The bytes of memory currently reserved, for each priority class.
    held: [u64; 4],
    /// The waiting reservations of each priority class: a map from order of arrival to the call's
    /// stream id and requested bytes.
    queues: [BTreeMap<u64, (u32, u64)>; 4],
    tickets: u64,
    /// Whether the decompression rate limit is exceeded, which pauses [`Class::Inflate`].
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

    /// Whether `bytes` of memory can be reserved now for a message of this priority `class`. Large
    /// requests and decompression leave a quarter of the budget to the other classes. A class
    /// without reservations may exceed the budget by one message, so that none starves.
    fn fits(&self, class: Class, bytes: u64) -> bool {
        let ceiling = match class {
            Class::Small | Class::Awaited => self.budget,
            Class::Inflate if self.is_throttled => return false,
            // Decompress the messages already received before admitting new large ones.
            Class::Large if !self.queues[Class::Inflate as usize].is_empty() => return false,
            Class::Inflate | Class::Large => self.budget / 4 * 3,
        };
        self.held[class as usize] == 0 || self.held_bytes() + bytes <= ceiling
    }

    fn reserve(&mut self, class: Class, bytes: u64) -> Reservation {
        self.held[class as usize] += bytes;
        Reservation { class, bytes }
    }

    /// Reserves `bytes` of memory at once, unless they do not fit the budget or earlier messages of
    /// the same priority `class` are waiting.
    pub(crate) fn try_reserve(&mut self, class: Class, bytes: u64) -> Option<Reservation> {
        let is_free = self.queues[class as usize].is_empty() && self.fits(class, bytes);
        is_free.then(|| self.reserve(class, bytes))
    }

    /// Queues call `id` for `bytes` of memory. [`grant`](Self::grant) returns the reservation once
    /// it fits the budget.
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

    /// The highest priority class whose oldest waiting message fits the memory budget now, if any.
    pub(crate) fn grantable(&self) -> Option<Class> {
        CLASSES.into_iter().find(|class| {
            let first = self.queues[*class as usize].first_key_value();
            first.is_some_and(|(_, (_, bytes))| self.fits(*class, *bytes))
        })
    }

    /// Reserves memory for the next waiting message that fits the budget, and returns the stream id
    /// of its call with the reservation.
    pub(crate) fn grant(&mut self) -> Option<(u32, Reservation)> {
        let class = self.grantable()?;
        let (_, (id, bytes)) = self.queues[class as usize].pop_first()?;
        Some((id, self.reserve(class, bytes)))
    }

    /// Shrinks a reservation to `bytes`, once the decompressed size is known.
    pub(crate) fn shrink(&mut self, reservation: &mut Reservation, bytes: u64) {
        self.held[reservation.class as usize] -= reservation.bytes - bytes;
        reservation.bytes = bytes;
    }

    #[expect(
        clippy::needless_pass_by_value,
        reason = "a reservation is released once"
    )]
    pub(crate) fn release(&mut self, reservation: Option<Reservation>) {
        if let Some(Reservation { class, bytes }) = reservation {
            self.held[class as usize] -= bytes;
        }
    }
}

/// Computes the stream and connection receive windows from the bytes that calls have buffered.
#[derive(Debug)]
pub(crate) struct Windows {
    budget: u64,
    stream_max: u64,
    /// Received bytes whose flow-control credit is being withheld.
    pub(crate) buffered: u64,
    /// The number of calls whose clients may still send data.
    pub(crate) receiving: u64,
    /// The SETTINGS_INITIAL_WINDOW_SIZE advertised last.
    pub(crate) stream: u32,
    /// The current target size of the HTTP/2 connection window. It includes the received bytes
    /// whose credit is being withheld.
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

    /// Whether the budget for buffered request bytes is nearly full, so that calls which have not
    /// started must be refused to let the others continue.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.free() < self.budget / 16
    }

    /// The HTTP/2 stream window to advertise.
    ///
    /// While less than a quarter of the memory budget is in use, the receiving calls divide the
    /// whole budget among their windows. Above that, their windows together cover only half of what
    /// is free. The window shrinks at once but grows only in large steps, because each change
    /// updates every stream.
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

    /// The target size of the HTTP/2 connection window, which lets the client have a quarter of the
    /// free memory budget in flight. When the stream window shrinks, a burst sent under its old
    /// size thus cannot fill the budget before the new size applies.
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
    fn a_small_message_gets_memory_ahead_of_large_ones_that_are_waiting_for_it() {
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
    fn one_large_message_is_admitted_even_if_small_ones_fill_the_memory_budget() {
        let mut admission = Admission::new(&Limits::default());
        while admission.try_reserve(Class::Small, 65_536).is_some() {}
        assert_eq!(admission.held_bytes(), 16 * MIB);
        assert!(admission.try_reserve(Class::Large, 4 * MIB).is_some());
        assert_eq!(admission.try_reserve(Class::Large, MIB), None);
    }

    #[test]
    fn the_stream_window_shrinks_with_more_concurrent_calls_and_grows_back_with_fewer() {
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
