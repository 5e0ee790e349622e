//! What the application has taken, and when that becomes credit or an acknowledgement.

use std::collections::{BTreeMap, VecDeque};

/// Messages that a subscriber takes one by one before they become one credit.
const CREDIT_COUNT_MAX: u32 = 64;

/// What the reader of a stream has done in one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Messages that it took.
    pub taken: u32,
    /// Their bytes, which are credited.
    pub taken_bytes: u64,
    /// Messages that it finished, which are acknowledged.
    pub finished: u32,
    /// Their bytes.
    pub finished_bytes: u64,
}

/// The messages that the reader of a stream has taken. Discarding one has no method: it never
/// acknowledges.
#[derive(Debug, Default)]
pub struct StreamLedger {
    /// Sizes of the messages that are taken and not finished.
    unfinished: VecDeque<u32>,
    finished: u64,
    /// The number of the last message that only an explicit acknowledgement finishes.
    held: u64,
    progress: Progress,
}

impl StreamLedger {
    /// The reader takes the next message.
    #[inline]
    pub fn take(&mut self, bytes: usize, hold: bool) {
        self.unfinished.push_back(bytes as u32);
        self.progress.taken += 1;
        self.progress.taken_bytes += bytes as u64;
        if hold {
            self.held = self.taken();
        }
    }

    /// Messages taken since the start.
    #[must_use]
    pub fn taken(&self) -> u64 {
        self.finished + self.unfinished.len() as u64
    }

    /// Whether a message waits for an explicit acknowledgement.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.held > self.finished
    }

    /// The reader is done with what it took. The count is cumulative, so it cannot pass a held message.
    #[inline]
    pub fn finish(&mut self) {
        if !self.is_holding() {
            self.acknowledge(self.taken());
        }
    }

    /// Finishes the messages up to number `count`, as far as they were taken.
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

    /// What has happened since the last call, if anything.
    #[inline]
    pub fn progress(&mut self) -> Option<Progress> {
        let progress = std::mem::take(&mut self.progress);
        (progress != Progress::default()).then_some(progress)
    }
}

/// The stream handlers of one connection. New ones wait while running ones hold too much.
#[derive(Debug)]
pub struct HandlerQueue<T> {
    /// Bytes that running handlers have taken and not finished, by stream and in total.
    running: BTreeMap<u64, u64>,
    bytes: u64,
    /// By the ids of their streams, which ascend.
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

    /// The next handler that may start.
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

    /// Counts what the reader of a stream has done, if it is a handler.
    #[inline]
    pub fn record(&mut self, id: u64, progress: Progress) {
        if let Some(own) = self.running.get_mut(&id) {
            *own = *own + progress.taken_bytes - progress.finished_bytes;
            self.bytes = self.bytes + progress.taken_bytes - progress.finished_bytes;
        }
    }

    /// A stream has ended. Returns its handler if that has not started.
    pub fn remove(&mut self, id: u64) -> Option<T> {
        self.bytes -= self.running.remove(&id).unwrap_or_default();
        self.waiting.remove(&id)
    }
}

/// Consecutive one-way messages of one sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit<S> {
    /// Who gets the credit.
    pub sender: S,
    /// Messages.
    pub count: u32,
    /// Their bytes, metadata included.
    pub bytes: u64,
}

/// The credit of a subscription. It keeps whatever arrives, and withholds credit while it is full.
#[derive(Debug)]
pub struct SubscriptionLedger<S> {
    bytes_max: u64,
    bytes: u64,
    buffered: VecDeque<Credit<S>>,
    /// Messages and bytes that were taken of the first entry of `buffered`.
    partial: (u32, u64),
    taken: VecDeque<Credit<S>>,
}

impl<S: Copy> SubscriptionLedger<S> {
    /// An empty one that is full at `bytes_max`.
    #[must_use]
    pub fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            bytes: 0,
            buffered: VecDeque::new(),
            partial: (0, 0),
            taken: VecDeque::new(),
        }
    }

    /// Bytes that wait to be taken.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Messages have arrived.
    pub fn push(&mut self, credit: Credit<S>) {
        self.bytes += credit.bytes;
        self.buffered.push_back(credit);
    }

    /// The subscriber takes the first message. Returns the credit that is due.
    #[inline]
    pub fn take(&mut self, bytes: u64) -> Vec<Credit<S>> {
        self.bytes -= bytes;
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

    /// The subscriber takes all messages. Returns the credit that is due.
    pub fn take_all(&mut self) -> Vec<Credit<S>> {
        (self.bytes, self.partial) = (0, (0, 0));
        self.taken.append(&mut self.buffered);
        self.due()
    }

    /// As much as refills the buffer, oldest first. An empty buffer withholds nothing, because no later
    /// read would release it.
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
    fn the_count_does_not_pass_a_held_message() {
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
    fn a_full_subscription_withholds_credit_and_returns_it_in_order() {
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
