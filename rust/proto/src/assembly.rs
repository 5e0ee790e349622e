//! Reassembles fragmented messages.

use std::collections::HashMap;
use std::sync::Arc;

use crate::codec::append;
use crate::error::{Error, Reason};
use crate::event::Metadata;
use crate::time::{NANOS_PER_SECOND, Time};

/// What a fragment belongs to. Each key has at most one message in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    /// A request by its id.
    Request(u64),
    /// The answer to a request by its id.
    Reply(u64),
    /// One-way messages of a subject by its number.
    Send(u16),
    /// Messages of a stream by its id.
    Stream(u64),
}

/// The minimum rate of a frame or message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// The time for which nothing is asked.
    pub(crate) grace_ms: u32,
    /// The average that must be kept after it.
    pub(crate) bytes_per_second_min: u32,
}

impl Pace {
    /// When something that began at `began` and of which `bytes` have come is too slow.
    #[must_use]
    pub(crate) fn deadline(&self, began: Time, bytes: usize) -> Time {
        let per_second = u128::from(self.bytes_per_second_min.max(1));
        let nanos = bytes as u128 * u128::from(NANOS_PER_SECOND) / per_second;
        let earned = began.after_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        earned.max(began.after_millis(self.grace_ms.into()))
    }
}

/// Complete messages whose memory is kept: while the driver has one, the next arrives.
const MESSAGES_KEPT_MAX: usize = 2;

/// A partially received message.
#[derive(Debug)]
pub(crate) struct Message {
    /// What has come.
    pub(crate) bytes: Vec<u8>,
    /// What came with the first fragment.
    pub(crate) metadata: Option<Metadata>,
    /// The subject of the first fragment.
    pub(crate) subject: u16,
    /// The deadline of the first fragment.
    pub(crate) deadline: Option<Time>,
    total: usize,
    began: Time,
}

impl Message {
    /// A message whose length is announced as `total`, in memory from [`Assembly::memory`].
    #[must_use]
    pub(crate) fn new(total: usize, mut bytes: Vec<u8>, first: &[u8], now: Time) -> Self {
        append(&mut bytes, first);
        Self {
            bytes,
            metadata: None,
            subject: 0,
            deadline: None,
            total,
            began: now,
        }
    }
}

fn answer_bytes(key: Key, message: &Message) -> u64 {
    match key {
        Key::Reply(_) => message.total as u64,
        _ => 0,
    }
}

/// All partially received messages.
#[derive(Debug)]
pub(crate) struct Assembly {
    messages: HashMap<Key, Message>,
    announced: u64,
    /// Announced bytes of answers. What else arrives is bounded by the windows.
    answers: u64,
    answers_max: u64,
    pace: Pace,
    /// A time before which no message is too slow.
    next: Option<Time>,
    /// The last messages that were complete. New memory from the system costs more than the copy of
    /// what it holds, so the next message gets that of one which the driver has let go.
    last: Vec<Arc<Vec<u8>>>,
    /// Whether that was used since memory was last given back.
    is_used: bool,
}

impl Assembly {
    /// Room for answers of `answers_max` bytes together.
    #[must_use]
    pub(crate) fn new(answers_max: u64, pace: Pace) -> Self {
        Self {
            messages: HashMap::new(),
            announced: 0,
            answers: 0,
            answers_max,
            pace,
            next: None,
            last: Vec::new(),
            is_used: false,
        }
    }

    /// Memory for a message of `total` bytes. What is new is used only as the bytes arrive.
    #[must_use]
    pub(crate) fn memory(&mut self, total: usize) -> Vec<u8> {
        let is_free =
            |bytes: &Arc<Vec<u8>>| Arc::strong_count(bytes) == 1 && bytes.capacity() >= total;
        let free = self.last.iter().position(is_free);
        let bytes = free.and_then(|index| Arc::into_inner(self.last.remove(index)));
        let mut bytes = bytes.unwrap_or_else(|| Vec::with_capacity(total));
        bytes.clear();
        bytes
    }

    /// Shares a complete message with the driver, and uses its memory again when that has let go.
    #[must_use]
    pub(crate) fn share(&mut self, bytes: Vec<u8>) -> Arc<Vec<u8>> {
        if self.last.len() >= MESSAGES_KEPT_MAX {
            self.last.remove(0);
        }
        let bytes = Arc::new(bytes);
        self.last.push(Arc::clone(&bytes));
        self.is_used = true;
        bytes
    }

    /// Gives back memory that was not needed since the last call.
    pub(crate) fn shrink(&mut self) {
        if !std::mem::take(&mut self.is_used) {
            self.last = Vec::new();
        }
    }

    /// Whether a message is under way.
    #[must_use]
    pub(crate) fn contains(&self, key: Key) -> bool {
        self.messages.contains_key(&key)
    }

    /// Whether a message of this subject is under way.
    #[must_use]
    pub(crate) fn has_subject(&self, subject: u16) -> bool {
        let mut messages = self.messages.values();
        messages.any(|message| message.subject == subject)
    }

    /// Whether no message is under way.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Announced bytes of the messages that are under way.
    #[must_use]
    pub(crate) const fn announced(&self) -> u64 {
        self.announced
    }

    /// Announced bytes of answers among them.
    #[must_use]
    pub(crate) const fn answers(&self) -> u64 {
        self.answers
    }

    /// Begins a message.
    pub(crate) fn begin(&mut self, key: Key, message: Message) -> Result<(), Error> {
        if self.contains(key) {
            return Err(Error::new(
                Reason::BadFrame,
                "a message begins before the last one ended",
            ));
        }
        let answers = self.answers + answer_bytes(key, &message);
        if answers > self.answers_max {
            return Err(Error::new(
                Reason::AssemblyFull,
                "too many bytes in unfinished replies",
            ));
        }
        self.answers = answers;
        self.announced += message.total as u64;
        let deadline = self.pace.deadline(message.began, message.bytes.len());
        self.next = Some(self.next.map_or(deadline, |next| next.min(deadline)));
        self.messages.insert(key, message);
        Ok(())
    }

    /// Adds a fragment; the message comes back when it is complete. There must be one under way.
    pub(crate) fn extend(
        &mut self,
        key: Key,
        bytes: &[u8],
        last: bool,
    ) -> Result<Option<Message>, Error> {
        let Some(message) = self.messages.get_mut(&key) else {
            return Err(Error::new(
                Reason::BadFrame,
                "a fragment continues no message",
            ));
        };
        let length = message.bytes.len() + bytes.len();
        if length > message.total || last != (length == message.total) {
            return Err(Error::new(
                Reason::BadFrame,
                "fragments differ from the announced length",
            ));
        }
        append(&mut message.bytes, bytes);
        Ok(if last { self.remove(key) } else { None })
    }

    /// Gives a message up.
    pub(crate) fn remove(&mut self, key: Key) -> Option<Message> {
        let message = self.messages.remove(&key)?;
        self.announced -= message.total as u64;
        self.answers -= answer_bytes(key, &message);
        if self.messages.is_empty() {
            self.next = None;
            self.messages.shrink_to(8);
        }
        Some(message)
    }

    /// A time before which no message is too slow.
    #[inline]
    #[must_use]
    pub(crate) const fn next_deadline(&self) -> Option<Time> {
        self.next
    }

    /// Ends in an error when a message is too slow.
    pub(crate) fn check_pace(&mut self, now: Time) -> Result<(), Error> {
        if self.next.is_none_or(|next| next > now) {
            return Ok(());
        }
        let deadline = |message: &Message| self.pace.deadline(message.began, message.bytes.len());
        self.next = self.messages.values().map(deadline).min();
        if self.next.is_some_and(|next| next <= now) {
            return Err(Error::new(
                Reason::SlowFrame,
                "a message in fragments comes too slowly",
            ));
        }
        Ok(())
    }

    /// The last `nanos` were not the peer's.
    pub(crate) fn forgive(&mut self, nanos: u64, now: Time) {
        for message in self.messages.values_mut() {
            message.began = message.began.after_nanos(nanos).min(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace {
        grace_ms: 10_000,
        bytes_per_second_min: 4_096,
    };

    fn message(total: usize) -> Message {
        Message::new(total, Vec::new(), &[0; 10], Time::ZERO)
    }

    /// W-54.
    #[test]
    fn announced_bytes_at_their_limit() {
        for (total, taken) in [(89, true), (90, true), (91, false)] {
            let mut assembly = Assembly::new(100, PACE);
            assembly.begin(Key::Send(1), message(1_000)).unwrap();
            assembly.begin(Key::Reply(1), message(10)).unwrap();
            let begun = assembly.begin(Key::Reply(2), message(total));
            assert_eq!(
                begun.map_err(|error| error.kind()).is_ok(),
                taken,
                "{total} bytes"
            );
        }
    }

    #[test]
    fn what_is_given_up_makes_room() {
        let mut assembly = Assembly::new(100, PACE);
        for _ in 0..1_000 {
            assembly.begin(Key::Request(7), message(100)).unwrap();
            assert!(assembly.remove(Key::Request(7)).is_some());
        }
        assert_eq!((assembly.announced(), assembly.next_deadline()), (0, None));
    }

    #[test]
    fn w_53_the_memory_of_a_long_message_is_used_again_and_given_back() {
        let mut assembly = Assembly::new(100, PACE);
        let mut bytes = assembly.memory(1_000);
        bytes.push(7);
        let given = assembly.share(bytes);
        let place = given.as_ptr();
        let other = assembly.memory(1_000);
        assert_ne!(other.as_ptr(), place, "the driver still has it");
        drop(given);
        let again = assembly.memory(500);
        assert_eq!((again.as_ptr(), again.len()), (place, 0));
        drop(assembly.share(again));
        for kept in [1, 0] {
            assembly.shrink();
            assert_eq!(assembly.last.len(), kept);
        }
    }

    #[test]
    fn w_18_a_message_ends_exactly_at_its_length() {
        for (bytes, last, fits) in [
            (9, true, false),
            (10, true, true),
            (11, true, false),
            (9, false, true),
            (10, false, false),
        ] {
            let mut assembly = Assembly::new(100, PACE);
            assembly.begin(Key::Reply(1), message(20)).unwrap();
            let extended = assembly.extend(Key::Reply(1), &vec![0; bytes], last);
            assert_eq!(extended.is_ok(), fits, "{bytes} bytes, last {last}");
        }
    }

    #[test]
    fn the_pace_is_asked_for_after_the_grace() {
        let at = |millis| Time::ZERO.after_millis(millis);
        assert_eq!(PACE.deadline(Time::ZERO, 0), at(10_000));
        assert_eq!(PACE.deadline(Time::ZERO, 40_960), at(10_000));
        assert_eq!(PACE.deadline(Time::ZERO, 45_056), at(11_000));
    }

    #[test]
    fn a_slow_message_is_found_when_it_falls_behind() {
        let mut assembly = Assembly::new(1 << 20, PACE);
        assembly.begin(Key::Send(1), message(100_000)).unwrap();
        assembly.extend(Key::Send(1), &[0; 45_046], false).unwrap();
        assert!(assembly.check_pace(Time::ZERO.after_millis(10_999)).is_ok());
        let error = assembly
            .check_pace(Time::ZERO.after_millis(11_000))
            .unwrap_err();
        assert_eq!(error.reason(), "slow_frame");
    }
}
