//! Send queues ("lanes") for fragmented messages, and for the messages that must follow them.
//!
//! A large message is sent one fragment at a time, interleaved with other traffic, so that it does
//! not block the connection (W-19). Messages of one subject or stream must stay in order, so while
//! its lane exists, even small messages queue there.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use crate::assembly::Key;
use crate::frame::{CONTINUED, Header, Kind, LAST, METADATA};
use crate::hello::Hello;
use crate::limits::{FRAGMENT_BYTES_MAX, FRAGMENT_BYTES_SENT, HEADER_BYTES, LANES_STARTED_MAX};

/// An outgoing message in the send queue ("lane") of its request, reply, subject or stream.
#[derive(Debug)]
pub(crate) struct Item {
    /// The type, subject and id of the message's frames. The flags are set for each fragment.
    pub(crate) header: Header,
    /// The encoded metadata, or empty.
    pub(crate) metadata: Box<[u8]>,
    /// The whole payload.
    pub(crate) body: Bytes,
    /// The payload bytes already written to the output. A request is queued with its first fragment
    /// already written.
    pub(crate) sent: usize,
}

impl Item {
    fn rest(&self) -> usize {
        self.body.len() - self.sent
    }

    fn cost(&self) -> usize {
        self.rest() + HEADER_BYTES
    }

    /// The bytes that this message counts against the peer's limit on partially received replies:
    /// its length if it is a reply, otherwise 0.
    fn reply_cost(&self) -> u64 {
        if self.header.kind == Kind::Reply as u8 {
            self.body.len() as u64
        } else {
            0
        }
    }

    fn has_fragments(&self) -> bool {
        self.body.len() > FRAGMENT_BYTES_MAX
    }

    /// Produces the message's next frame and advances past it.
    fn next(&mut self) -> Fragment {
        let (first, start) = (self.sent == 0, self.sent);
        self.sent += fragment_bytes(self.rest());
        let last = self.rest() == 0;
        let mut header = self.header;
        header.flags = self.flags(first, last);
        if header.kind == Kind::Request as u8 {
            header.subject = 0;
        }
        let fields = if first { self.fields(last) } else { Vec::new() };
        Fragment {
            header,
            fields,
            payload: self.body.slice(start..self.sent),
            last,
        }
    }

    fn flags(&self, first: bool, last: bool) -> u8 {
        if [Kind::StreamEnd as u8, Kind::StreamReset as u8].contains(&self.header.kind) {
            return 0;
        }
        let metadata = if self.metadata.is_empty() {
            0
        } else {
            METADATA
        };
        (if last { LAST } else { 0 }) | (if first { metadata } else { CONTINUED })
    }

    fn fields(&self, last: bool) -> Vec<u8> {
        let total = (!last).then_some(self.body.len() as u32);
        message_fields(None, total, &self.metadata)
    }
}

/// The payload size of the next frame, when `rest` bytes of the message remain.
#[must_use]
pub(crate) fn fragment_bytes(rest: usize) -> usize {
    match rest <= FRAGMENT_BYTES_MAX {
        true => rest,
        false => FRAGMENT_BYTES_SENT,
    }
}

/// Encodes the fields that precede the payload in a message's first frame (W-16).
#[must_use]
pub(crate) fn message_fields(
    deadline_ms: Option<u32>,
    total: Option<u32>,
    metadata: &[u8],
) -> Vec<u8> {
    let mut fields = Vec::with_capacity(10 + metadata.len());
    fields.extend(
        deadline_ms
            .iter()
            .chain(&total)
            .flat_map(|field| field.to_le_bytes()),
    );
    if !metadata.is_empty() {
        fields.extend_from_slice(&(metadata.len() as u16).to_le_bytes());
        fields.extend_from_slice(metadata);
    }
    fields
}

/// One outgoing frame of a queued message: a fragment, or the whole message if it is small.
#[derive(Debug)]
pub(crate) struct Fragment {
    /// The frame's header, without its length.
    pub(crate) header: Header,
    /// The encoded fields that precede the payload.
    pub(crate) fields: Vec<u8>,
    /// This frame's part of the payload.
    pub(crate) payload: Bytes,
    /// Whether this is the last frame of its message.
    pub(crate) last: bool,
}

#[derive(Debug, Default)]
struct Lane {
    items: VecDeque<Item>,
    /// Whether the first message in this queue has begun to be sent in fragments, and so counts
    /// against the limit on fragmented messages in progress.
    started: bool,
}

/// One send queue ("lane") for each subject, request, reply and stream that has a fragmented
/// message pending. The queues are served round-robin, one fragment at a time.
#[derive(Debug)]
pub(crate) struct Lanes {
    lanes: HashMap<Key, Lane>,
    /// The keys of the send queues that may send their next frame, in round-robin order.
    order: VecDeque<Key>,
    /// The keys of the send queues whose next message needs fragments and may not start yet,
    /// because too many fragmented messages, or too many bytes of replies, are in progress.
    waiting: VecDeque<Key>,
    bytes: usize,
    started: usize,
    ended: u64,
    /// The total length of the fragmented replies in progress.
    reply_bytes: u64,
    reply_bytes_max: u64,
}

impl Default for Lanes {
    fn default() -> Self {
        Self {
            lanes: HashMap::new(),
            order: VecDeque::new(),
            waiting: VecDeque::new(),
            bytes: 0,
            started: 0,
            ended: 0,
            reply_bytes: 0,
            reply_bytes_max: Hello::initial().shares().replies(),
        }
    }
}

impl Lanes {
    /// Sets the peer's limit on the total length of fragmented replies in progress.
    pub(crate) fn set_reply_bytes_max(&mut self, bytes: u64) {
        self.reply_bytes_max = bytes;
    }

    /// The unsent bytes in all send queues, including one frame header for each message.
    #[inline]
    #[must_use]
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of fragmented messages that have been completed or discarded so far.
    #[must_use]
    pub(crate) const fn ended(&self) -> u64 {
        self.ended
    }

    /// Whether no message is waiting in any send queue.
    #[inline]
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Whether the request, reply, subject or stream `key` has queued messages.
    #[inline]
    #[must_use]
    pub(crate) fn contains(&self, key: Key) -> bool {
        self.bytes > 0 && self.lanes.contains_key(&key)
    }

    /// Whether a fragmented request may start now: no other fragmented message is waiting to start,
    /// and fewer than the maximum are in progress.
    #[must_use]
    pub(crate) fn can_start(&self) -> bool {
        self.waiting.is_empty() && self.started < LANES_STARTED_MAX
    }

    fn may_start(&self, first: Option<&Item>) -> bool {
        let cost = first.map_or(0, Item::reply_cost);
        self.started < LANES_STARTED_MAX && self.reply_bytes + cost <= self.reply_bytes_max
    }

    /// Appends a message to the send queue of `key`. If the message's first fragment is already
    /// written, the caller must have checked `can_start`, and that queue must be empty.
    pub(crate) fn push(&mut self, key: Key, item: Item) {
        self.bytes += item.cost();
        let begun = item.sent > 0;
        let lane = self.lanes.entry(key).or_default();
        lane.items.push_back(item);
        if begun {
            self.start(key);
        } else if lane.items.len() == 1 {
            self.enqueue(key);
        }
    }

    fn enqueue(&mut self, key: Key) {
        let first = self.lanes.get(&key).and_then(|lane| lane.items.front());
        if first.is_some_and(Item::has_fragments) {
            self.waiting.push_back(key);
        } else {
            self.order.push_back(key);
        }
    }

    fn start(&mut self, key: Key) {
        let Some(lane) = self.lanes.get_mut(&key) else {
            return;
        };
        lane.started = true;
        self.started += 1;
        self.reply_bytes += lane.items.front().map_or(0, Item::reply_cost);
        self.order.push_back(key);
    }

    fn start_waiting(&mut self) {
        while let Some(&key) = self.waiting.front() {
            let first = self.lanes.get(&key).and_then(|lane| lane.items.front());
            if !self.may_start(first) {
                break;
            }
            self.waiting.pop_front();
            self.start(key);
        }
    }

    /// Produces the next frame to send, serving the send queues round-robin.
    pub(crate) fn next_frame(&mut self) -> Option<Fragment> {
        self.start_waiting();
        let key = self.order.pop_front()?;
        let item = self.lanes.get_mut(&key)?.items.front_mut()?;
        let before = item.cost();
        let fragment = item.next();
        self.bytes -= before - item.cost();
        if fragment.last {
            self.end_item(key);
        } else {
            self.order.push_back(key);
        }
        Some(fragment)
    }

    /// The place in the round robin of the first partly sent request that `is_wanted` by its id and
    /// metadata.
    pub(crate) fn turn_of(&self, is_wanted: impl Fn(u64, &[u8]) -> bool) -> Option<usize> {
        self.order.iter().position(|key| {
            let item = self.lanes.get(key).and_then(|lane| lane.items.front());
            matches!((key, item), (Key::Request(id), Some(item)) if is_wanted(*id, &item.metadata))
        })
    }

    /// Produces the next frame of the send queue that has this place in the round robin.
    pub(crate) fn next_frame_at(&mut self, turn: usize) -> Option<Fragment> {
        let key = self.order.remove(turn)?;
        self.order.push_front(key);
        self.next_frame()
    }

    fn end_item(&mut self, key: Key) {
        let Some(lane) = self.lanes.get_mut(&key) else {
            return;
        };
        let started = std::mem::take(&mut lane.started);
        let ended = lane.items.pop_front();
        let is_empty = lane.items.is_empty();
        if let Some(item) = ended {
            self.bytes -= item.cost();
            self.release_started(started, item.reply_cost());
        }
        if is_empty {
            self.lanes.remove(&key);
        } else {
            self.enqueue(key);
        }
    }

    fn release_started(&mut self, started: bool, cost: u64) {
        if started {
            self.started -= 1;
            self.ended += 1;
            self.reply_bytes -= cost;
        }
    }

    /// Discards all queued messages of the request, reply, subject or stream `key`.
    pub(crate) fn remove(&mut self, key: Key) {
        let Some(lane) = self.lanes.remove(&key) else {
            return;
        };
        self.bytes -= lane.items.iter().map(Item::cost).sum::<usize>();
        self.release_started(lane.started, lane.items.front().map_or(0, Item::reply_cost));
        self.order.retain(|other| *other != key);
        self.waiting.retain(|other| *other != key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(kind: Kind, id: u64, bytes: usize) -> Item {
        let header = Header::new(kind, 0, 0, id);
        Item {
            header,
            metadata: Box::default(),
            body: Bytes::from(vec![0; bytes]),
            sent: 0,
        }
    }

    fn lanes(bytes_max: u64) -> Lanes {
        let mut lanes = Lanes::default();
        lanes.set_reply_bytes_max(bytes_max);
        lanes
    }

    fn drain(lanes: &mut Lanes) -> Vec<(u64, u8, usize)> {
        let fragments = std::iter::from_fn(|| lanes.next_frame());
        fragments
            .map(|fragment| {
                (
                    fragment.header.id,
                    fragment.header.flags,
                    fragment.payload.len(),
                )
            })
            .collect()
    }

    #[test]
    fn w_19_fragments_of_two_messages_are_sent_round_robin() {
        let mut lanes = lanes(1 << 20);
        lanes.push(
            Key::Reply(1),
            item(Kind::Reply, 1, 2 * FRAGMENT_BYTES_MAX + 1),
        );
        lanes.push(Key::Reply(2), item(Kind::Reply, 2, FRAGMENT_BYTES_MAX + 2));
        let frames = [
            (1, 0, 64_512),
            (2, 0, 64_512),
            (1, 4, 64_512),
            (2, 5, 1_026),
            (1, 5, 2_049),
        ];
        assert_eq!(drain(&mut lanes), frames);
        assert_eq!((lanes.bytes(), lanes.started, lanes.reply_bytes), (0, 0, 0));
    }

    #[test]
    fn w_19_messages_of_one_stream_are_sent_in_order() {
        let mut lanes = lanes(1 << 20);
        lanes.push(
            Key::Stream(1),
            item(Kind::StreamData, 1, FRAGMENT_BYTES_MAX + 1),
        );
        lanes.push(
            Key::Stream(1),
            item(Kind::StreamData, 1, FRAGMENT_BYTES_MAX),
        );
        lanes.push(Key::Stream(1), item(Kind::StreamEnd, 1, 0));
        assert_eq!(
            drain(&mut lanes),
            [(1, 0, 64_512), (1, 5, 1_025), (1, 1, 65_536), (1, 0, 0)]
        );
    }

    #[test]
    fn w_19_fragmented_replies_wait_in_order_for_space_in_the_peers_reassembly_limit() {
        let mut lanes = lanes(200_000);
        for (id, bytes) in [(1, 120_000), (2, 120_000), (3, 70_000)] {
            lanes.push(Key::Reply(id), item(Kind::Reply, id, bytes));
        }
        let ids: Vec<u64> = drain(&mut lanes).iter().map(|(id, ..)| *id).collect();
        assert_eq!(ids, [1, 1, 2, 3, 2, 3]);
    }

    #[test]
    fn w_19_discarding_a_partly_sent_reply_lets_a_waiting_fragmented_reply_start() {
        let mut lanes = lanes(200_000);
        lanes.push(Key::Reply(1), item(Kind::Reply, 1, 150_000));
        lanes.push(Key::Reply(2), item(Kind::Reply, 2, 150_000));
        assert_eq!(
            lanes.next_frame().map(|fragment| fragment.header.id),
            Some(1)
        );
        lanes.remove(Key::Reply(1));
        assert_eq!(drain(&mut lanes).len(), 3);
        assert_eq!((lanes.bytes(), lanes.started, lanes.reply_bytes), (0, 0, 0));
    }

    #[test]
    fn w_19_at_most_16_fragmented_messages_are_in_progress() {
        let mut lanes = lanes(1 << 30);
        for id in 0..20 {
            lanes.push(
                Key::Reply(id),
                item(Kind::Reply, id, FRAGMENT_BYTES_MAX + 1),
            );
        }
        let ids: Vec<u64> = (0..17)
            .filter_map(|_| lanes.next_frame())
            .map(|t| t.header.id)
            .collect();
        assert_eq!(ids[..16], (0..16).collect::<Vec<_>>());
        assert_eq!(ids[16], 0);
    }
}
