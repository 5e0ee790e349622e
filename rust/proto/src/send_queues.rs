//! Send queues for fragmented messages, and for the messages that must follow them.
//!
//! A large message is sent one fragment at a time, interleaved with other traffic, so that it does
//! not block the connection (W-19). Messages of one subject or stream must stay in order, so while
//! its queue exists, even small messages wait there. So do a stream's small messages on a slow link.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use crate::assembly::Key;
use crate::frame::{CONTINUED, Header, Kind, LAST, METADATA};
use crate::hello::Hello;
use crate::limits::{
    FRAGMENT_BYTES_MAX, FRAGMENT_BYTES_SENT, HEADER_BYTES, SEND_QUEUES_STARTED_MAX,
};

/// An outgoing message in the send queue of its request, reply, subject or stream.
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
struct SendQueue {
    items: VecDeque<Item>,
    /// Whether the first message in this queue has begun to be sent in fragments, and so counts
    /// against the limit on fragmented messages in progress.
    started: bool,
}

/// One send queue for each subject, request, reply and stream that has a fragmented
/// message pending. The queues are served round-robin, one fragment at a time.
#[derive(Debug)]
pub(crate) struct SendQueues {
    queues: HashMap<Key, SendQueue>,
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

impl Default for SendQueues {
    fn default() -> Self {
        Self {
            queues: HashMap::new(),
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

impl SendQueues {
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
        self.queues.is_empty()
    }

    /// Whether the request, reply, subject or stream `key` has queued messages.
    #[inline]
    #[must_use]
    pub(crate) fn contains(&self, key: Key) -> bool {
        self.bytes > 0 && self.queues.contains_key(&key)
    }

    /// Whether a fragmented request may start now: no other fragmented message is waiting to start,
    /// and fewer than the maximum are in progress.
    #[must_use]
    pub(crate) fn can_start(&self) -> bool {
        self.waiting.is_empty() && self.started < SEND_QUEUES_STARTED_MAX
    }

    fn may_start(&self, first: Option<&Item>) -> bool {
        let cost = first.map_or(0, Item::reply_cost);
        self.started < SEND_QUEUES_STARTED_MAX && self.reply_bytes + cost <= self.reply_bytes_max
    }

    /// Appends a message to the send queue of `key`. If the message's first fragment is already
    /// written, the caller must have checked `can_start`, and that queue must be empty.
    pub(crate) fn push(&mut self, key: Key, item: Item) {
        self.bytes += item.cost();
        let begun = item.sent > 0;
        let queue = self.queues.entry(key).or_default();
        queue.items.push_back(item);
        if begun {
            self.start(key);
        } else if queue.items.len() == 1 {
            self.enqueue(key);
        }
    }

    fn enqueue(&mut self, key: Key) {
        let first = self.queues.get(&key).and_then(|queue| queue.items.front());
        if first.is_some_and(Item::has_fragments) {
            self.waiting.push_back(key);
        } else {
            self.order.push_back(key);
        }
    }

    fn start(&mut self, key: Key) {
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        queue.started = true;
        self.started += 1;
        self.reply_bytes += queue.items.front().map_or(0, Item::reply_cost);
        self.order.push_back(key);
    }

    fn start_waiting(&mut self) {
        while let Some(&key) = self.waiting.front() {
            let first = self.queues.get(&key).and_then(|queue| queue.items.front());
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
        let item = self.queues.get_mut(&key)?.items.front_mut()?;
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
            let item = self.queues.get(key).and_then(|queue| queue.items.front());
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
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let started = std::mem::take(&mut queue.started);
        let ended = queue.items.pop_front();
        let is_empty = queue.items.is_empty();
        if let Some(item) = ended {
            self.bytes -= item.cost();
            self.release_started(started, item.reply_cost());
        }
        if is_empty {
            self.queues.remove(&key);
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

    /// Discards the first fragmented message of `key`, and all behind it. The small messages before
    /// it are still sent, as they would be on a fast link.
    pub(crate) fn cut_at_fragments(&mut self, key: Key) {
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        match queue.items.iter().position(Item::has_fragments) {
            None => {}
            Some(0) => self.remove(key),
            Some(kept) => {
                let discarded = queue.items.drain(kept..);
                self.bytes -= discarded.map(|item| item.cost()).sum::<usize>();
            }
        }
    }

    /// Discards all queued messages of the request, reply, subject or stream `key`.
    pub(crate) fn remove(&mut self, key: Key) {
        let Some(queue) = self.queues.remove(&key) else {
            return;
        };
        self.bytes -= queue.items.iter().map(Item::cost).sum::<usize>();
        self.release_started(
            queue.started,
            queue.items.front().map_or(0, Item::reply_cost),
        );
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

    fn queues(bytes_max: u64) -> SendQueues {
        let mut queues = SendQueues::default();
        queues.set_reply_bytes_max(bytes_max);
        queues
    }

    fn drain(queues: &mut SendQueues) -> Vec<(u64, u8, usize)> {
        let fragments = std::iter::from_fn(|| queues.next_frame());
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
        let mut queues = queues(1 << 20);
        queues.push(
            Key::Reply(1),
            item(Kind::Reply, 1, 2 * FRAGMENT_BYTES_MAX + 1),
        );
        queues.push(Key::Reply(2), item(Kind::Reply, 2, FRAGMENT_BYTES_MAX + 2));
        let frames = [
            (1, 0, 64_512),
            (2, 0, 64_512),
            (1, 4, 64_512),
            (2, 5, 1_026),
            (1, 5, 2_049),
        ];
        assert_eq!(drain(&mut queues), frames);
        assert_eq!(
            (queues.bytes(), queues.started, queues.reply_bytes),
            (0, 0, 0)
        );
    }

    #[test]
    fn w_19_messages_of_one_stream_are_sent_in_order() {
        let mut queues = queues(1 << 20);
        queues.push(
            Key::Stream(1),
            item(Kind::StreamData, 1, FRAGMENT_BYTES_MAX + 1),
        );
        queues.push(
            Key::Stream(1),
            item(Kind::StreamData, 1, FRAGMENT_BYTES_MAX),
        );
        queues.push(Key::Stream(1), item(Kind::StreamEnd, 1, 0));
        assert_eq!(
            drain(&mut queues),
            [(1, 0, 64_512), (1, 5, 1_025), (1, 1, 65_536), (1, 0, 0)]
        );
    }

    #[test]
    fn w_19_fragmented_replies_wait_in_order_for_space_in_the_peers_reassembly_limit() {
        let mut queues = queues(200_000);
        for (id, bytes) in [(1, 120_000), (2, 120_000), (3, 70_000)] {
            queues.push(Key::Reply(id), item(Kind::Reply, id, bytes));
        }
        let ids: Vec<u64> = drain(&mut queues).iter().map(|(id, ..)| *id).collect();
        assert_eq!(ids, [1, 1, 2, 3, 2, 3]);
    }

    #[test]
    fn w_19_discarding_a_partly_sent_reply_lets_a_waiting_fragmented_reply_start() {
        let mut queues = queues(200_000);
        queues.push(Key::Reply(1), item(Kind::Reply, 1, 150_000));
        queues.push(Key::Reply(2), item(Kind::Reply, 2, 150_000));
        assert_eq!(
            queues.next_frame().map(|fragment| fragment.header.id),
            Some(1)
        );
        queues.remove(Key::Reply(1));
        assert_eq!(drain(&mut queues).len(), 3);
        assert_eq!(
            (queues.bytes(), queues.started, queues.reply_bytes),
            (0, 0, 0)
        );
    }

    #[test]
    fn w_19_at_most_16_fragmented_messages_are_in_progress() {
        let mut queues = queues(1 << 30);
        for id in 0..20 {
            queues.push(
                Key::Reply(id),
                item(Kind::Reply, id, FRAGMENT_BYTES_MAX + 1),
            );
        }
        let ids: Vec<u64> = (0..17)
            .filter_map(|_| queues.next_frame())
            .map(|t| t.header.id)
            .collect();
        assert_eq!(ids[..16], (0..16).collect::<Vec<_>>());
        assert_eq!(ids[16], 0);
    }
}
