//! The table of ZT/1 streams, whichever side opened them.
//!
//! Bit 0 of a stream id is 1 if the dialer opened the stream. Bits 1 to 15 are a slot below the
//! receiver's `streams_max`, and the other bits are a counter (W-34).

use crate::flow_control::{Held, Receiver, Sender};
use crate::request::Admission;
use crate::table::Role;
use crate::time::Time;

const SLOT_BITS: u32 = 16;

fn slot_of(id: u64) -> usize {
    usize::from(id as u16 >> 1)
}

/// The state of one bidirectional stream.
#[derive(Debug, Default)]
pub(crate) struct Stream {
    /// The flow-control window of the messages that we send.
    pub(crate) sent: Sender,
    /// The flow-control window of the messages that we receive.
    pub(crate) received: Receiver,
    /// The bytes that the STREAM_OPEN message counts against the connection's budget, until the
    /// stream closes.
    pub(crate) opening: u64,
    /// The output offset at which our STREAM_OPEN ends. Until that much is sent, a control frame
    /// for this stream, such as CREDIT, would overtake the STREAM_OPEN.
    pub(crate) opening_end: u64,
    /// Whether the application has finished sending.
    pub(crate) finished: bool,
    /// Whether our STREAM_END is in the send buffer, as opposed to waiting behind a fragmented
    /// message.
    pub(crate) end_written: bool,
    /// Whether we have reset the stream. Incoming messages are then discarded.
    pub(crate) reset_sent: bool,
    /// Whether the peer's STREAM_END has arrived.
    pub(crate) peer_ended: bool,
    /// Whether we have sent LEAVE, and so acknowledge nothing more (W-101).
    pub(crate) left: bool,
    /// Whether the peer's LEAVE has arrived.
    pub(crate) peer_left: bool,
    /// The time at which the stream was opened.
    pub(crate) opened_at: Option<Time>,
    /// Whether the local reader has taken all messages and is waiting for more.
    pub(crate) demand: Demand,
    /// Whether the peer has signalled that its reader is waiting. Our next message may then use the
    /// part of the connection's byte budget that is reserved for awaited messages.
    pub(crate) is_awaited: bool,
    /// The number of the peer's CREDIT frames that acknowledged no new message. Too many of them
    /// count as flooding.
    pub(crate) bare_credits: u64,
    /// Whether the peer permits us to acknowledge its messages lazily (W-96).
    pub(crate) is_lazy: bool,
    /// Whether we have permitted the peer to do so.
    pub(crate) is_peer_lazy: bool,
    /// How far our messages have got; `None` until the application polls that.
    pub(crate) transit: Option<Box<Transit>>,
}

/// How far a stream's messages have got on their way to its reader (W-102).
#[derive(Debug, Default)]
pub(crate) struct Transit {
    /// The number of messages that end before the output offset `end`; `None` while the fragments
    /// of one are queued.
    pub(crate) count: Option<u64>,
    pub(crate) end: u64,
    /// The one late probe that counts after the messages have arrived. Their acknowledgement may
    /// wait behind the peer's own output, but a link that is always busy must not hide a stall.
    pub(crate) last_probe: Option<u64>,
    pub(crate) moved_at: Option<Time>,
}

/// Whether a stream's reader is waiting for a message, and whether that was reported to the sender
/// (W-32).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Demand {
    #[default]
    None,
    Unreported,
    Reported,
}

impl Stream {
    /// Whether the application has had a chance to serve the stream. Only the peer's resets of
    /// streams that had no such chance count as a rapid-reset flood (W-39).
    pub(crate) fn was_served(&self, now: Time) -> bool {
        self.opened_at < Some(now) || self.sent.count() > 0 || !self.is_sending()
    }

    /// Whether our direction is still open.
    #[must_use]
    pub(crate) fn is_sending(&self) -> bool {
        !self.finished && !self.reset_sent
    }

    /// Whether the application is done with the stream, and has no messages to deliver on it.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.reset_sent && (!self.finished || self.sent.is_taken())
    }

    /// Whether both sides have ended the stream, and each has returned credit for all of the
    /// other's messages or has left (W-36).
    #[must_use]
    pub(crate) fn is_closed(&self) -> bool {
        let settled =
            (self.sent.is_settled() || self.peer_left) && (self.received.is_settled() || self.left);
        self.peer_ended && self.end_written && settled
    }
}

/// An entry in the table of streams. Table slots are reused, so the full id is kept to distinguish
/// this stream from earlier ones in the same slot.
#[derive(Debug)]
struct Slot {
    id: u64,
    stream: Stream,
}

/// The streams that one side has opened.
#[derive(Debug, Default)]
struct Side {
    slots: Vec<Option<Box<Slot>>>,
    counter: u64,
    open: u32,
}

impl Side {
    fn get(&self, id: u64) -> Option<&Slot> {
        self.slots
            .get(slot_of(id))?
            .as_deref()
            .filter(|slot| slot.id == id)
    }

    fn get_mut(&mut self, id: u64) -> Option<&mut Slot> {
        self.slots
            .get_mut(slot_of(id))?
            .as_deref_mut()
            .filter(|slot| slot.id == id)
    }

    fn insert(&mut self, id: u64) {
        let slot = slot_of(id);
        if slot >= self.slots.len() {
            self.slots.resize_with(slot + 1, || None);
        }
        self.slots[slot] = Some(Box::new(Slot {
            id,
            stream: Stream::default(),
        }));
        self.counter = id >> SLOT_BITS;
        self.open += 1;
    }

    fn remove(&mut self, id: u64) -> Option<Stream> {
        self.get(id)?;
        let slot = self.slots[slot_of(id)].take()?;
        self.open -= 1;
        Some(slot.stream)
    }
}

/// All streams of a connection.
#[derive(Debug)]
pub(crate) struct Streams {
    parity: u64,
    ours: Side,
    theirs: Side,
    free: Vec<u16>,
}

impl Streams {
    /// Creates an empty table of streams. The ids that this side assigns are odd if its `role` is
    /// dialer, and even otherwise.
    #[must_use]
    pub(crate) fn new(role: Role) -> Self {
        let parity = u64::from(role == Role::Dialer);
        Self {
            parity,
            ours: Side::default(),
            theirs: Side::default(),
            free: Vec::new(),
        }
    }

    /// Allocates an outgoing stream and returns its id, or `None` if `max` are already open.
    pub(crate) fn open(&mut self, max: u32) -> Option<u64> {
        if self.ours.open >= max {
            return None;
        }
        let slot = self.free.pop().unwrap_or(self.ours.slots.len() as u16);
        let id = (self.ours.counter + 1) << SLOT_BITS | u64::from(slot) << 1 | self.parity;
        self.ours.insert(id);
        Some(id)
    }

    /// Whether we have reset one of our streams, whose slot the peer's response will free (W-37).
    pub(crate) fn is_freeing_slot(&self) -> bool {
        self.ours
            .slots
            .iter()
            .flatten()
            .any(|slot| slot.stream.reset_sent)
    }

    /// Whether an id belongs to streams that the peer opens.
    #[must_use]
    pub(crate) const fn is_theirs(&self, id: u64) -> bool {
        id & 1 != self.parity
    }

    /// Checks the id of a stream that the peer opens against the limit `max`, and allocates its
    /// slot.
    pub(crate) fn admit(&mut self, id: u64, max: u32) -> Admission {
        if id >> SLOT_BITS <= self.theirs.counter {
            return Admission::Duplicate;
        }
        let slot = slot_of(id);
        let is_used = self.theirs.slots.get(slot).is_some_and(Option::is_some);
        if is_used || slot >= max as usize {
            return Admission::OverWindow;
        }
        self.theirs.insert(id);
        Admission::New
    }

    fn side(&self, id: u64) -> &Side {
        if self.is_theirs(id) {
            &self.theirs
        } else {
            &self.ours
        }
    }

    fn side_mut(&mut self, id: u64) -> &mut Side {
        if self.is_theirs(id) {
            &mut self.theirs
        } else {
            &mut self.ours
        }
    }

    /// Whether `id` is not newer than the last stream that the same side opened, judged by the
    /// counter in its high bits.
    #[must_use]
    pub(crate) fn is_past(&self, id: u64) -> bool {
        id >> SLOT_BITS <= self.side(id).counter
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.side(id).get(id).is_some()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Stream> {
        self.side_mut(id).get_mut(id).map(|slot| &mut slot.stream)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Stream> {
        let slots = self.ours.slots.iter().chain(&self.theirs.slots);
        slots.flatten().map(|slot| &slot.stream)
    }

    pub(crate) fn lazy_ids(&self) -> Vec<u64> {
        let slots = self.ours.slots.iter().chain(&self.theirs.slots).flatten();
        (slots.filter_map(|slot| slot.stream.is_lazy.then_some(slot.id))).collect()
    }

    /// Removes a stream, if it exists, and frees the bytes that its messages count against each
    /// side's connection budget.
    pub(crate) fn remove(&mut self, id: u64, ours: &mut Held, theirs: &mut Held) {
        let is_theirs = self.is_theirs(id);
        let Some(stream) = self.side_mut(id).remove(id) else {
            return;
        };
        ours.release_messages(stream.sent.held());
        theirs.release_messages(stream.received.held());
        if is_theirs {
            theirs.release_opening(stream.opening);
        } else {
            ours.release_opening(stream.opening);
            self.free.push(slot_of(id) as u16);
        }
    }

    /// The number of open streams, whichever side opened them.
    #[must_use]
    pub(crate) const fn open_count(&self) -> u32 {
        self.ours.open + self.theirs.open
    }

    /// The total number of streams that both sides have opened on this connection.
    #[must_use]
    pub(crate) const fn opened(&self) -> u64 {
        self.ours.counter + self.theirs.counter
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w_34_streams_beyond_the_limit_or_with_duplicate_ids_are_refused() {
        let (mut dialer, mut acceptor) = (Streams::new(Role::Dialer), Streams::new(Role::Acceptor));
        let ids: Vec<u64> = (0..4).map_while(|_| dialer.open(3)).collect();
        assert_eq!(ids, [0x1_0001, 0x2_0003, 0x3_0005]);
        for &id in &ids {
            assert_eq!(acceptor.admit(id, 3), Admission::New);
            assert_eq!(acceptor.admit(id, 3), Admission::Duplicate);
        }
        assert_eq!(acceptor.admit(0x4_0007, 3), Admission::OverWindow);
        assert_eq!(acceptor.admit(0x4_0001, 3), Admission::OverWindow);
    }

    #[test]
    fn w_34_a_new_stream_reuses_a_closed_streams_table_slot_but_gets_a_new_id() {
        let mut streams = Streams::new(Role::Acceptor);
        let (mut ours, mut theirs) = (Held::default(), Held::default());
        let first = streams.open(1).unwrap();
        streams.remove(first, &mut ours, &mut theirs);
        streams.remove(first, &mut ours, &mut theirs);
        assert_eq!(streams.open_count(), 0);
        let second = streams.open(1).unwrap();
        assert_eq!((first, second), (0x1_0000, 0x2_0000));
        assert!(streams.get_mut(first).is_none() && streams.get_mut(second).is_some());
        assert!(streams.is_past(first) && !streams.is_past(0x3_0000));
    }

    #[test]
    fn w_36_a_stream_closes_when_both_sides_ended_and_all_messages_are_credited() {
        let mut stream = Stream {
            end_written: true,
            ..Stream::default()
        };
        assert!(!stream.is_closed());
        stream.peer_ended = true;
        assert!(stream.is_closed());
        stream.sent.spend(1, &mut Held::default());
        assert!(!stream.is_closed());
    }
}
