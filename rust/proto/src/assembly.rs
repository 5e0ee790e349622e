//! Reassembles fragmented messages.

use std::collections::HashMap;

use crate::buffer::append;
use crate::error::{Error, Reason, SLOW_MESSAGE};
use crate::event::Metadata;
use crate::time::{NANOS_PER_SECOND, Time};

/// Identifies the request, reply, subject or stream that a fragment belongs to. Each key has at
/// most one fragmented message in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    /// A request, by its id.
    Request(u64),
    /// A reply, by the id of its request.
    Reply(u64),
    /// A one-way message, by its subject number.
    Send(u16),
    /// A stream message, by its stream id.
    Stream(u64),
}

/// The minimum rate at which a frame or fragmented message must arrive, so that a slow sender
/// cannot hold memory indefinitely (W-52).
#[derive(Clone, Copy, Debug)]
pub(crate) struct MinimumRate {
    /// The initial period during which no minimum rate applies.
    pub(crate) grace_ms: u32,
    /// The average rate, counted from the first byte, that is required after the grace period.
    pub(crate) bytes_per_second_min: u32,
}

impl MinimumRate {
    /// The time at which a transfer that started at `began` falls below the minimum rate, if no
    /// more than `bytes` have arrived by then.
    #[must_use]
    pub(crate) fn deadline(&self, began: Time, bytes: usize) -> Time {
        let per_second = u128::from(self.bytes_per_second_min.max(1));
        let nanos = bytes as u128 * u128::from(NANOS_PER_SECOND) / per_second;
        let earned = began.after_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        earned.max(began.after_millis(self.grace_ms.into()))
    }
}

/// A partially received message.
#[derive(Debug)]
pub(crate) struct Message {
    /// The payload received so far.
    pub(crate) bytes: Vec<u8>,
    /// The metadata of the first fragment.
    pub(crate) metadata: Option<Metadata>,
    /// The subject that the message's first fragment named.
    pub(crate) subject: u16,
    /// The request deadline that the message's first fragment carried, if any.
    pub(crate) deadline: Option<Time>,
    /// The bytes that the connection had received before this message.
    pub(crate) received_before: u64,
    total: usize,
    began: Time,
}

impl Message {
    /// Starts a message of announced length `total` with its `first` fragment, in the empty buffer
    /// `bytes`.
    #[must_use]
    pub(crate) fn new(total: usize, mut bytes: Vec<u8>, first: &[u8], now: Time) -> Self {
        append(&mut bytes, first);
        Self {
            bytes,
            metadata: None,
            subject: 0,
            deadline: None,
            received_before: 0,
            total,
            began: now,
        }
    }
}

fn reply_cost(key: Key, message: &Message) -> u64 {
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
    /// The sum of the announced lengths of partial replies. Replies need their own limit because,
    /// unlike other messages, they use no flow-control credit.
    reply_bytes: u64,
    reply_bytes_max: u64,
    min_rate: MinimumRate,
    /// The earliest time at which a partial message can fall below the minimum rate.
    next: Option<Time>,
}

impl Assembly {
    /// Creates an empty reassembly table. The announced lengths of partially received replies may
    /// add up to at most `reply_bytes_max`.
    #[must_use]
    pub(crate) fn new(reply_bytes_max: u64, min_rate: MinimumRate) -> Self {
        Self {
            messages: HashMap::new(),
            announced: 0,
            reply_bytes: 0,
            reply_bytes_max,
            min_rate,
            next: None,
        }
    }

    /// Whether a partial message exists for `key`.
    #[must_use]
    pub(crate) fn contains(&self, key: Key) -> bool {
        self.messages.contains_key(&key)
    }

    /// Whether a partial message exists on this subject.
    #[must_use]
    pub(crate) fn has_subject(&self, subject: u16) -> bool {
        let mut messages = self.messages.values();
        messages.any(|message| message.subject == subject)
    }

    /// Whether no fragmented message is partially received.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// The sum of the announced lengths of all partial messages.
    #[must_use]
    pub(crate) const fn announced(&self) -> u64 {
        self.announced
    }

    /// The sum of the announced lengths of partial replies.
    #[must_use]
    pub(crate) const fn reply_bytes(&self) -> u64 {
        self.reply_bytes
    }

    /// Registers a message whose first fragment has arrived. Fails if `key` already has one, or if
    /// partial replies would exceed their limit.
    pub(crate) fn begin(&mut self, key: Key, message: Message) -> Result<(), Error> {
        if self.contains(key) {
            return Err(Error::new(
                Reason::BadFrame,
                "a message begins before the last one ended",
            ));
        }
        let reply_bytes = self.reply_bytes + reply_cost(key, &message);
        if reply_bytes > self.reply_bytes_max {
            return Err(Error::new(
                Reason::AssemblyFull,
                "too many bytes in unfinished replies",
            ));
        }
        self.reply_bytes = reply_bytes;
        self.announced += message.total as u64;
        let deadline = self.min_rate.deadline(message.began, message.bytes.len());
        self.next = Some(self.next.map_or(deadline, |next| next.min(deadline)));
        self.messages.insert(key, message);
        Ok(())
    }

    /// Appends a continuation fragment, and returns the message if that completes it. Fails if
    /// `key` has no partial message or the fragments do not add up to the announced length.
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

    /// Removes the partial message of `key` and releases its announced bytes.
    pub(crate) fn remove(&mut self, key: Key) -> Option<Message> {
        let message = self.messages.remove(&key)?;
        self.announced -= message.total as u64;
        self.reply_bytes -= reply_cost(key, &message);
        if self.messages.is_empty() {
            self.next = None;
            self.messages.shrink_to(8);
        }
        Some(message)
    }

    /// The earliest time at which a partial message can fall below the minimum rate.
    #[inline]
    #[must_use]
    pub(crate) const fn next_deadline(&self) -> Option<Time> {
        self.next
    }

    /// Fails if the connection, which has `received` bytes so far, has fallen below the minimum rate
    /// since a partial message began. All its bytes count, because messages share the link.
    pub(crate) fn check_rate(&mut self, now: Time, received: u64) -> Result<(), Error> {
        if self.next.is_none_or(|next| next > now) {
            return Ok(());
        }
        let deadline = |message: &Message| {
            let bytes = (received - message.received_before) as usize;
            self.min_rate.deadline(message.began, bytes)
        };
        self.next = self.messages.values().map(deadline).min();
        if self.next.is_some_and(|next| next <= now) {
            return Err(Error::new(Reason::SlowFrame, SLOW_MESSAGE));
        }
        Ok(())
    }

    /// Extends the minimum-rate deadlines by `nanos`, during which the local event loop was stalled
    /// and could not read (W-49).
    pub(crate) fn extend_deadlines(&mut self, nanos: u64, now: Time) {
        for message in self.messages.values_mut() {
            message.began = message.began.after_nanos(nanos).min(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_RATE: MinimumRate = MinimumRate {
        grace_ms: 10_000,
        bytes_per_second_min: 4_096,
    };

    fn message(total: usize) -> Message {
        Message::new(total, Vec::new(), &[0; 10], Time::ZERO)
    }

    #[test]
    fn w_54_the_total_announced_length_of_partially_received_replies_is_limited() {
        for (total, accepted) in [(89, true), (90, true), (91, false)] {
            let mut assembly = Assembly::new(100, MIN_RATE);
            assembly.begin(Key::Send(1), message(1_000)).unwrap();
            assembly.begin(Key::Reply(1), message(10)).unwrap();
            let begun = assembly.begin(Key::Reply(2), message(total));
            assert_eq!(
                begun.map_err(|error| error.kind()).is_ok(),
                accepted,
                "{total} bytes"
            );
        }
    }

    #[test]
    fn removing_a_partial_message_clears_its_announced_bytes_and_its_timeout() {
        let mut assembly = Assembly::new(100, MIN_RATE);
        for _ in 0..1_000 {
            assembly.begin(Key::Request(7), message(100)).unwrap();
            assert!(assembly.remove(Key::Request(7)).is_some());
        }
        assert_eq!((assembly.announced(), assembly.next_deadline()), (0, None));
    }

    #[test]
    fn w_18_fragments_must_add_up_to_the_announced_length() {
        for (bytes, last, fits) in [
            (9, true, false),
            (10, true, true),
            (11, true, false),
            (9, false, true),
            (10, false, false),
        ] {
            let mut assembly = Assembly::new(100, MIN_RATE);
            assembly.begin(Key::Reply(1), message(20)).unwrap();
            let extended = assembly.extend(Key::Reply(1), &vec![0; bytes], last);
            assert_eq!(extended.is_ok(), fits, "{bytes} bytes, last {last}");
        }
    }

    #[test]
    fn the_minimum_transfer_rate_of_a_message_applies_only_after_the_grace_period() {
        let at = |millis| Time::ZERO.after_millis(millis);
        assert_eq!(MIN_RATE.deadline(Time::ZERO, 0), at(10_000));
        assert_eq!(MIN_RATE.deadline(Time::ZERO, 40_960), at(10_000));
        assert_eq!(MIN_RATE.deadline(Time::ZERO, 45_056), at(11_000));
    }

    #[test]
    fn w_52_a_partial_message_needs_the_minimum_rate_of_its_whole_connection() {
        let mut assembly = Assembly::new(1 << 20, MIN_RATE);
        assembly.begin(Key::Send(1), message(100_000)).unwrap();
        let mut check = |millis| assembly.check_rate(Time::ZERO.after_millis(millis), 45_056);
        assert!(check(10_999).is_ok());
        assert_eq!(check(11_000).unwrap_err().reason(), "slow_frame");
    }
}
