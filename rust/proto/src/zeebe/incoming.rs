//! The table of incoming Zeebe requests. Each counts against a limit (the "window") until its reply
//! is sent, so a peer that never reads can make us hold only that many.

use std::collections::VecDeque;

use crate::flow_control::Window;

const SLOT_BITS: u32 = 16;

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The local id of the request, or 0 while the slot is free.
    id: u64,
    /// The request's id on the wire. The peer chooses it, so it need not be unique.
    wire: u64,
    subject: u16,
    bytes: u32,
}

/// A number of messages and their total size in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    count: u64,
    bytes: u64,
}

impl Load {
    fn fits(&self, bytes: usize, window: Window) -> bool {
        let is_first = self.count == 0;
        let fits = self.bytes + bytes as u64 <= window.bytes;
        self.count < u64::from(window.count) && (fits || is_first)
    }

    fn add(&mut self, bytes: u32) {
        self.count += 1;
        self.bytes += u64::from(bytes);
    }

    fn remove(&mut self, count: u64, bytes: u64) {
        self.count = self.count.saturating_sub(count);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

/// The table of incoming requests.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    slots: Vec<Entry>,
    free: Vec<u16>,
    counter: u64,
    /// The number and bytes of running requests and unsent replies, which count against the limit
    /// on incoming requests.
    held: Load,
    /// The number of requests that the application is handling.
    running: usize,
    /// The output offset at which each unsent reply ends, and that reply's size.
    unsent_replies: VecDeque<(u64, u32)>,
    /// The unconsumed requests that the application treats as one-way messages.
    unconsumed: Load,
    /// The requests parsed from the current input. The application may yet treat any of them as a
    /// one-way message, so they also count against the limit on those.
    undecided: Load,
}

impl Incoming {
    /// Stops counting delivered requests as possible one-way messages, because the application has
    /// now classified them.
    pub(super) fn decide(&mut self) {
        self.undecided = Load::default();
    }

    /// Whether an incoming request of `bytes` is within both the limit on `requests` and that on
    /// one-way messages, `sends`, as it may turn out to be either. A limit with nothing counted
    /// against it accepts any size.
    #[inline]
    pub(super) fn fits(&self, bytes: usize, requests: Window, sends: Window) -> bool {
        let sent = Load {
            count: self.unconsumed.count + self.undecided.count,
            bytes: self.unconsumed.bytes + self.undecided.bytes,
        };
        self.held.fits(bytes, requests) && sent.fits(bytes, sends)
    }

    /// Registers an incoming request, and returns the local id under which the application gets it.
    #[inline]
    pub(super) fn begin(&mut self, wire: u64, subject: u16, bytes: usize) -> u64 {
        let bytes = bytes as u32;
        let slot = self.free.pop().unwrap_or(self.slots.len() as u16);
        self.counter += 1;
        let id = self.counter << SLOT_BITS | u64::from(slot);
        let entry = Entry {
            id,
            wire,
            subject,
            bytes,
        };
        match self.slots.get_mut(usize::from(slot)) {
            Some(free) => *free = entry,
            None => self.slots.push(entry),
        }
        self.running += 1;
        self.held.add(bytes);
        self.undecided.add(bytes);
        id
    }

    /// The wire id and subject of the running request with local id `id`.
    #[inline]
    pub(super) fn find(&self, id: u64) -> Option<(u64, u16)> {
        let entry = self.slots.get(usize::from(id as u16))?;
        (entry.id == id && id != 0).then_some((entry.wire, entry.subject))
    }

    fn end(&mut self, id: u64) -> Option<Entry> {
        let entry = self.slots.get_mut(usize::from(id as u16))?;
        let ended = (entry.id == id && id != 0).then_some(*entry)?;
        entry.id = 0;
        self.free.push(id as u16);
        self.running -= 1;
        Some(ended)
    }

    /// Finishes a request whose reply has `bytes` and ends at output offset `position`. Until the
    /// reply is sent, it counts against the limit on requests in the request's place.
    #[inline]
    pub(super) fn complete(&mut self, id: u64, position: u64, bytes: usize) {
        if let Some(entry) = self.end(id) {
            self.held.bytes = self.held.bytes + bytes as u64 - u64::from(entry.bytes);
            self.unsent_replies.push_back((position, bytes as u32));
        }
    }

    /// Stops counting the replies within the first `sent` bytes of output against the limit on
    /// incoming requests.
    #[inline]
    pub(super) fn note_sent(&mut self, sent: u64) {
        while let Some((end, bytes)) = self.unsent_replies.front()
            && *end <= sent
        {
            self.held.remove(1, u64::from(*bytes));
            self.unsent_replies.pop_front();
        }
    }

    /// Counts a running request against the limit on one-way messages instead of that on requests;
    /// it gets no reply. Returns `false` if the request is unknown.
    pub(super) fn treat_as_one_way(&mut self, id: u64) -> bool {
        let Some(entry) = self.end(id) else {
            return false;
        };
        self.held.remove(1, entry.bytes.into());
        self.unconsumed.add(entry.bytes);
        true
    }

    /// Stops counting one-way messages that the application has consumed against their limit.
    pub(super) fn release(&mut self, count: u32, bytes: u64) {
        self.unconsumed.remove(count.into(), bytes);
    }

    /// The number of requests that the application is handling.
    #[inline]
    pub(super) fn running(&self) -> usize {
        self.running
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WIDE: Window = Window {
        count: 10,
        bytes: 1_000,
    };
    const NARROW: Window = Window {
        count: 2,
        bytes: 100,
    };

    #[test]
    fn w_80_a_request_counts_against_the_request_limit_until_its_reply_is_sent() {
        let mut incoming = Incoming::default();
        let (first, second) = (incoming.begin(7, 1, 10), incoming.begin(7, 2, 10));
        assert!(!incoming.fits(0, NARROW, WIDE));
        assert_eq!(
            (incoming.find(first), incoming.find(second)),
            (Some((7, 1)), Some((7, 2)))
        );
        incoming.complete(first, 50, 10);
        assert_eq!((incoming.find(first), incoming.running()), (None, 1));
        incoming.note_sent(49);
        assert!(!incoming.fits(0, NARROW, WIDE));
        incoming.note_sent(50);
        assert!(incoming.fits(0, NARROW, WIDE));
        incoming.complete(first, 60, 10);
        assert_eq!(incoming.running(), 1);
    }

    #[test]
    fn w_80_a_request_may_exceed_the_byte_limit_only_if_no_other_is_pending() {
        let mut incoming = Incoming::default();
        assert!(incoming.fits(101, NARROW, WIDE));
        incoming.begin(1, 1, 60);
        for (bytes, fits) in [(39, true), (40, true), (41, false)] {
            assert_eq!(incoming.fits(bytes, NARROW, WIDE), fits, "{bytes} bytes");
        }
    }

    #[test]
    fn w_80_a_reply_counts_against_the_byte_limit_for_requests_until_it_is_sent() {
        let mut incoming = Incoming::default();
        let id = incoming.begin(1, 1, 60);
        incoming.complete(id, 200, 90);
        assert!(incoming.fits(10, NARROW, WIDE) && !incoming.fits(11, NARROW, WIDE));
        incoming.note_sent(200);
        assert!(incoming.fits(100, NARROW, WIDE));
    }

    #[test]
    fn w_81_a_one_way_message_counts_against_the_message_limit_until_it_is_consumed() {
        let mut incoming = Incoming::default();
        for wire in 0..2 {
            let id = incoming.begin(wire, 1, 10);
            assert!(incoming.treat_as_one_way(id) && !incoming.treat_as_one_way(id));
        }
        assert_eq!(incoming.running(), 0);
        incoming.decide();
        assert!(incoming.fits(0, NARROW, WIDE) && !incoming.fits(0, WIDE, NARROW));
        incoming.release(1, 10);
        assert!(incoming.fits(0, WIDE, NARROW));
    }

    #[test]
    fn a_request_that_may_yet_be_a_one_way_message_counts_against_the_message_limit() {
        let mut incoming = Incoming::default();
        for wire in 0..2 {
            incoming.begin(wire, 1, 10);
        }
        assert!(!incoming.fits(10, WIDE, NARROW));
        incoming.decide();
        assert!(incoming.fits(10, WIDE, NARROW));
    }
}
