//! The application's side of flow control: decides when its reads become credit or
//! acknowledgements.
//!
//! A stream's reader first *takes* a message, which frees its bytes in the window. It later
//! *finishes* the message, which acknowledges it to the sender (W-38).

use std::collections::{BTreeMap, VecDeque};

/// The maximum number of one-way messages whose flow-control credit is collected before it is
/// returned, while a subscriber reads them one at a time.
const CREDIT_COUNT_MAX: u32 = 64;

/// The messages that a stream's reader has taken from its buffer, and those that it has finished
/// processing, since the connection was last updated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of messages that the reader took from the buffer.
    pub taken: u32,
    /// The bytes of the messages taken from the buffer, which are returned to the sender as credit.
    pub taken_bytes: u64,
    /// The number of messages that the reader finished processing, which are acknowledged to the
    /// sender.
    pub finished: u32,
    /// The bytes of the messages that the reader finished processing.
    pub finished_bytes: u64,
}

/// Tracks which messages a stream's reader has taken from its buffer, and which it has finished
/// processing. There is deliberately no method for discarding a message, because a discarded
/// message is never acknowledged.
#[derive(Debug, Default)]
pub struct StreamLedger {
    /// The sizes of the messages that the reader has taken but not finished processing, oldest
    /// first.
    unfinished: VecDeque<u32>,
    finished: u64,
    /// The sequence number of the last message that the application must acknowledge explicitly, or
    /// 0 if there has been none.
    held: u64,
    /// The number of messages at the front of the buffer that were put back. Their credit has
    /// already been returned.
    credited: usize,
    progress: Progress,
}

impl StreamLedger {
    /// Records that the reader took a message of `bytes` from the buffer. With `hold`, the message
    /// is not acknowledged automatically, but only by a call of `acknowledge`.
    #[inline(always)]
    pub fn take(&mut self, bytes: usize, hold: bool) {
        self.unfinished.push_back(bytes as u32);
        if self.credited > 0 {
            self.credited -= 1;
        } else {
            self.progress.taken += 1;
            self.progress.taken_bytes += bytes as u64;
        }
        if hold {
            self.held = self.taken();
        }
    }

    /// Records that the last `count` messages taken are unread again. Returns `false`, and changes
    /// nothing, if one of them has been acknowledged.
    #[must_use]
    pub fn put_back(&mut self, count: usize) -> bool {
        let Some(kept) = self.unfinished.len().checked_sub(count) else {
            return false;
        };
        self.unfinished.truncate(kept);
        self.credited += count;
        self.held = self.held.min(self.taken());
        true
    }

    /// The number of messages that the reader has taken from the stream's buffer so far.
    #[must_use]
    pub fn taken(&self) -> u64 {
        self.finished + self.unfinished.len() as u64
    }

    /// Whether the reader has finished with every message that it has taken.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.unfinished.is_empty()
    }

    /// Whether a message waits for an explicit acknowledgement.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.held > self.finished
    }

    /// Makes all messages taken so far wait for an explicit acknowledgement.
    pub fn hold(&mut self) {
        self.held = self.taken();
    }

    /// Acknowledges all messages that the reader has taken, unless one of them awaits an explicit
    /// acknowledgement: acknowledgements are cumulative, so they cannot skip it.
    #[inline]
    pub fn finish(&mut self) {
        if !self.is_holding() {
            self.acknowledge(self.taken());
        }
    }

    /// Acknowledges the first `count` messages of the stream, or as many of them as the reader has
    /// taken.
    #[inline]
    pub fn acknowledge(&mut self, count: u64) {
        while self.finished < count
            && let Some(bytes) = self.unfinished.pop_front()
        {
            self.finished += 1;
            self.progress.finished += 1;
            self.progress.finished_bytes += u64::from(bytes);
        }
    }

    /// Returns what the reader has taken and finished processing since the last call, if anything.
    #[inline]
    pub fn progress(&mut self) -> Option<Progress> {
        let progress = std::mem::take(&mut self.progress);
        (progress != Progress::default()).then_some(progress)
    }
}

/// Limits the memory held by the stream handlers of one connection. Handlers of new streams wait
/// while running ones have read too many bytes without acknowledging them.
#[derive(Debug)]
pub struct HandlerQueue<T> {
    /// The bytes that running handlers have read but not acknowledged, by stream id. `bytes` is
    /// their sum.
    running: BTreeMap<u64, u64>,
    bytes: u64,
    /// The handlers that have not started, by stream id, which is their order of arrival.
    waiting: BTreeMap<u64, T>,
}

impl<T> Default for HandlerQueue<T> {
    fn default() -> Self {
        Self {
            running: BTreeMap::new(),
            bytes: 0,
            waiting: BTreeMap::new(),
        }
    }
}

impl<T> HandlerQueue<T> {
    /// Queues the handler of a new stream.
    pub fn push(&mut self, id: u64, handler: T) {
        self.waiting.insert(id, handler);
    }

    /// Removes the oldest queued stream handler and counts it as running, unless running handlers
    /// hold more than `bytes_max` of unacknowledged messages.
    pub fn pop(&mut self, bytes_max: u64) -> Option<T> {
        let first = self
            .waiting
            .first_entry()
            .filter(|_| self.bytes <= bytes_max)?;
        self.running.insert(*first.key(), 0);
        Some(first.remove())
    }

    /// Whether a handler is queued.
    #[must_use]
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Updates the unacknowledged bytes that the handler of stream `id` holds. Does nothing if the
    /// stream has no running handler.
    #[inline]
    pub fn record(&mut self, id: u64, progress: Progress) {
        if let Some(own) = self.running.get_mut(&id) {
            *own = *own + progress.taken_bytes - progress.finished_bytes;
            self.bytes = self.bytes + progress.taken_bytes - progress.finished_bytes;
        }
    }

    /// Stops counting the unacknowledged bytes of a stream that has ended. Returns the stream's
    /// handler if that was still queued.
    pub fn remove(&mut self, id: u64) -> Option<T> {
        self.bytes -= self.running.remove(&id).unwrap_or_default();
        self.waiting.remove(&id)
    }
}

/// The flow-control credit for consecutive one-way messages from one sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit<S> {
    /// The sender to which the credit is returned.
    pub sender: S,
    /// The number of messages that this credit covers.
    pub count: u32,
    /// The total size of the credited messages in bytes, including metadata.
    pub bytes: u64,
}

/// Tracks the credit of a subscription's buffer, which several senders may fill. The buffer accepts
/// every message, and applies back-pressure by withholding credit while it is full.
#[derive(Debug)]
pub struct SubscriptionLedger<S> {
    bytes_max: u64,
    bytes: u64,
    buffered: VecDeque<Credit<S>>,
    /// The number and bytes of the messages that the subscriber has already taken from the oldest
    /// batch in `buffered`.
    partial: (u32, u64),
    taken: VecDeque<Credit<S>>,
    /// The number of messages at the front of the buffer that were put back. Their credit has
    /// already been counted.
    credited: usize,
}

impl<S: Copy> SubscriptionLedger<S> {
    /// Creates the credit accounting for an empty subscription buffer, which counts as full at
    /// `bytes_max`.
    #[must_use]
    pub fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            bytes: 0,
            buffered: VecDeque::new(),
            partial: (0, 0),
            taken: VecDeque::new(),
            credited: 0,
        }
    }

    /// The bytes in the buffer that the subscriber has not taken.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Records a batch of messages that were added to the buffer.
    pub fn push(&mut self, credit: Credit<S>) {
        self.bytes += credit.bytes;
        self.buffered.push_back(credit);
    }

    /// Records that the subscriber took the oldest buffered message, of size `bytes`. Returns the
    /// flow-control credit that is now due to senders.
    #[inline(always)]
    pub fn take(&mut self, bytes: u64) -> Vec<Credit<S>> {
        self.bytes -= bytes;
        if self.credited > 0 {
            self.credited -= 1;
            return self.due();
        }
        let (count, bytes) = (self.partial.0 + 1, self.partial.1 + bytes);
        let is_due = |first: &&mut Credit<S>| count >= first.count.min(CREDIT_COUNT_MAX);
        let Some(first) = self.buffered.front_mut().filter(is_due) else {
            self.partial = (count, bytes);
            return Vec::new();
        };
        self.partial = (0, 0);
        self.taken.push_back(Credit {
            count,
            bytes,
            ..*first
        });
        (first.count, first.bytes) = (first.count - count, first.bytes - bytes);
        if first.count == 0 {
            self.buffered.pop_front();
        }
        self.due()
    }

    /// Records that the subscriber took all buffered messages. Returns the flow-control credit that
    /// is now due to senders.
    pub fn take_all(&mut self) -> Vec<Credit<S>> {
        (self.bytes, self.partial, self.credited) = (0, (0, 0), 0);
        self.taken.append(&mut self.buffered);
        self.due()
    }

    /// Records that a message of `bytes`, which the subscriber took, is unread again.
    pub fn put_back(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.credited += 1;
    }

    /// Releases withheld flow-control credit, oldest first, until the senders could use it to fill
    /// the subscription's buffer again. An empty buffer withholds nothing, because no later read
    /// would release the credit.
    fn due(&mut self) -> Vec<Credit<S>> {
        let (mut due, mut expected) = (Vec::new(), self.bytes);
        while (expected < self.bytes_max || self.buffered.is_empty())
            && let Some(credit) = self.taken.pop_front()
        {
            expected += credit.bytes;
            due.push(credit);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_awaiting_explicit_acknowledgement_keeps_later_ones_unacknowledged() {
        let mut ledger = StreamLedger::default();
        ledger.take(5, true);
        ledger.take(7, false);
        ledger.finish();
        let progress = ledger.progress().unwrap();
        assert_eq!((progress.taken_bytes, progress.finished), (12, 0));
        ledger.acknowledge(1);
        ledger.finish();
        assert_eq!(ledger.progress().unwrap().finished, 2);
        assert_eq!(ledger.progress(), None);
    }

    #[test]
    fn a_stream_message_that_is_put_back_stays_unacknowledged_and_is_credited_once() {
        for hold in [false, true] {
            let mut ledger = StreamLedger::default();
            ledger.take(5, hold);
            assert!(!ledger.put_back(2) && ledger.put_back(1));
            ledger.finish();
            let first = ledger.progress().unwrap();
            assert_eq!((first.taken_bytes, first.finished), (5, 0));
            ledger.take(5, false);
            ledger.take(7, false);
            ledger.finish();
            let second = ledger.progress().unwrap();
            assert_eq!((second.taken_bytes, second.finished_bytes), (7, 12));
        }
    }

    #[test]
    fn a_subscription_message_that_is_put_back_is_credited_once() {
        let credit = Credit {
            sender: 0,
            count: 1,
            bytes: 10,
        };
        let mut ledger = SubscriptionLedger::new(100);
        (0..2).for_each(|_| ledger.push(credit));
        assert_eq!(ledger.take(10), [credit]);
        ledger.put_back(10);
        assert_eq!((ledger.bytes(), ledger.take(10)), (20, vec![]));
        ledger.put_back(10);
        assert_eq!(ledger.take_all(), [credit]);
        ledger.push(credit);
        assert_eq!(ledger.take(10), [credit]);
    }

    #[test]
    fn a_full_subscription_buffer_withholds_credit_and_later_returns_it_oldest_first() {
        let mut ledger = SubscriptionLedger::new(25);
        for sender in 0..5 {
            ledger.push(Credit {
                sender,
                count: 1,
                bytes: 10,
            });
        }
        let senders = |due: Vec<Credit<u8>>| due.iter().map(|credit| credit.sender).collect();
        let due: Vec<Vec<u8>> = (0..5).map(|_| senders(ledger.take(10))).collect();
        assert_eq!(due, [vec![], vec![], vec![0], vec![1, 2], vec![3, 4]]);
    }
}
