//! The flow-control window of one subject or stream, by count and by bytes, at both ends.
//!
//! Both numbers in a CREDIT frame are cumulative, so that credits can be repeated or merged without
//! changing their meaning.

use std::ops::Range;

use super::{Claim, Held, MESSAGE_OVERHEAD_BYTES, Need, Shares, WINDOW_BYTES_INITIAL, cost};
use crate::limits::Limits;

/// A flow-control window: the most that one subject or stream may have in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The maximum number of messages in flight.
    pub count: u32,
    /// The maximum total size of the messages in flight, in bytes, including metadata.
    pub bytes: u64,
}

impl Window {
    /// The most messages and bytes that a receiver consumes before it sends CREDIT unprompted.
    pub(crate) fn unreported_max(self) -> Total {
        let bytes = self.bytes / 4;
        let count = u64::from(self.count / 2).min(bytes / MESSAGE_OVERHEAD_BYTES);
        Total { count, bytes }
    }
}

impl Limits {
    /// The limit on the number and bytes of incoming Zeebe requests over all subjects. Zeebe's
    /// protocol has no flow control, so this limit is enforced locally and not advertised.
    #[inline]
    #[must_use]
    pub const fn request_window(&self) -> Window {
        Window {
            count: self.request_window_count,
            bytes: self.shares().messages(),
        }
    }

    /// The maximum flow-control window of each subject that the peer sends on.
    #[inline]
    #[must_use]
    pub const fn subject_window(&self) -> Window {
        Window {
            count: self.subject_window_count,
            bytes: self.shares().flow(),
        }
    }

    /// The maximum flow-control window of each stream that the peer sends on.
    #[inline]
    #[must_use]
    pub const fn stream_window(&self) -> Window {
        Window {
            count: self.stream_window_count,
            bytes: self.shares().flow(),
        }
    }
}

/// The cumulative number of messages and bytes on one subject or stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    /// The number of messages.
    pub(crate) count: u64,
    /// The total size of the counted messages in bytes, including metadata.
    pub(crate) bytes: u64,
}

impl Total {
    #[inline]
    fn add(&mut self, count: u64, bytes: u64) {
        self.count += count;
        self.bytes += bytes;
    }

    #[inline]
    fn cost(&self) -> u64 {
        self.bytes + self.count * MESSAGE_OVERHEAD_BYTES
    }
}

/// The bytes that a subject or stream may currently have in flight. The size doubles whenever the
/// reader has consumed a whole window; both ends compute that from the same CREDIT frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ByteWindow {
    bytes: u64,
    /// The cumulative bytes consumed when the window last grew.
    since: u64,
}

impl Default for ByteWindow {
    fn default() -> Self {
        Self {
            bytes: WINDOW_BYTES_INITIAL,
            since: 0,
        }
    }
}

impl ByteWindow {
    /// Whether a message of `bytes` fits the window, given the cumulative totals `last` (sent) and
    /// `past` (credited). If nothing else is in flight, a message may exceed the byte window, as a
    /// larger one could otherwise never be sent.
    #[inline]
    fn fits(&self, last: &Total, past: &Total, bytes: usize, max: Window) -> bool {
        let count = last.count - past.count;
        let held = last.bytes - past.bytes;
        let is_lone = count == 0 || held == 0;
        count < u64::from(max.count) && (held + bytes as u64 <= self.bytes || is_lone)
    }

    fn grow(&mut self, consumed: &Total, max: Window) {
        if consumed.bytes - self.since >= self.bytes {
            self.since = consumed.bytes;
            self.bytes = (2 * self.bytes).min(max.bytes);
        }
    }

    /// Whether the messages between the totals `past` and `last` are enough for a receiver to send
    /// CREDIT unprompted. They must fill half the current window by count or bytes, or a quarter of
    /// the maximum window with the per-message overhead included (W-32).
    fn reaches_credit_threshold(&self, last: &Total, past: &Total, max: Window) -> bool {
        last.count - past.count >= u64::from(max.count / 2)
            || last.bytes - past.bytes >= self.bytes / 2
            || last.cost() - past.cost() >= max.bytes / 4
    }
}

/// The sender's flow-control state for one subject or stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sender {
    sent: Total,
    consumed: Total,
    window: ByteWindow,
}

impl Sender {
    /// The flow-control resource that a message of `bytes` needs next: credit in this window, or
    /// else space in the connection's byte budget. `is_awaited` is whether the receiver is expected
    /// to consume the message promptly.
    #[inline]
    #[must_use]
    pub(crate) fn need(
        &self,
        bytes: usize,
        max: Window,
        is_awaited: bool,
        takes_number: bool,
    ) -> Need {
        if !self.window.fits(&self.sent, &self.consumed, bytes, max) {
            return Need::Window {
                must_send_blocked: self.must_send_blocked(max),
            };
        }
        let claim = Claim::new(self.held(), bytes, is_awaited);
        Need::Budget {
            claim,
            takes_number,
        }
    }

    /// Whether the byte window is still below the maximum that the receiver's budget allows.
    pub(crate) fn may_window_grow(&self, max: Window) -> bool {
        self.window.bytes < max.bytes
    }

    /// Whether the peer has returned credit for all bytes sent, even if it has not acknowledged all
    /// messages.
    #[must_use]
    pub(crate) fn is_taken(&self) -> bool {
        self.sent.bytes == self.consumed.bytes
    }

    /// Counts a sent message against its flow-control window and the connection's byte budget. The
    /// caller has checked that the message fits.
    #[inline]
    pub(crate) fn spend(&mut self, bytes: usize, held: &mut Held) {
        self.sent.add(1, bytes as u64);
        held.messages += cost(bytes);
    }

    /// The bytes that sent messages count against the connection's budget, because the peer has not
    /// returned their credit yet.
    #[inline]
    #[must_use]
    pub(crate) fn held(&self) -> u64 {
        self.sent.cost() - self.consumed.cost()
    }

    /// Whether a blocked sender must ask for credit with a BLOCKED frame, because too little is in
    /// flight for the receiver to send CREDIT unprompted, even after consuming all of it.
    #[must_use]
    pub(crate) fn must_send_blocked(&self, max: Window) -> bool {
        self.is_taken()
            || !self
                .window
                .reaches_credit_threshold(&self.sent, &self.consumed, max)
    }

    /// The offsets of the sent bytes that the peer has not credited yet.
    #[must_use]
    pub(crate) fn uncredited(&self) -> Range<u64> {
        self.consumed.bytes..self.sent.bytes
    }

    /// The total number of messages sent.
    #[must_use]
    pub(crate) fn count(&self) -> u64 {
        self.sent.count
    }

    /// The number of messages that the peer has not credited yet.
    #[must_use]
    pub(crate) fn unconsumed(&self) -> u64 {
        self.sent.count - self.consumed.count
    }

    /// Whether the peer has credited everything that was sent.
    #[inline]
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        self.sent == self.consumed
    }

    /// Applies a CREDIT frame, and returns the number of newly credited messages. Returns `None` if
    /// the totals decrease or exceed what was sent.
    pub(crate) fn advance(&mut self, credit: Total, max: Window, held: &mut Held) -> Option<u64> {
        let (old, sent) = (self.consumed, self.sent);
        let in_order = old.count <= credit.count && old.bytes <= credit.bytes;
        if !in_order || credit.count > sent.count || credit.bytes > sent.bytes {
            return None;
        }
        held.release_messages(credit.cost() - old.cost());
        self.consumed = credit;
        self.window.grow(&credit, max);
        Some(credit.count - old.count)
    }
}

/// The receiver's flow-control state for one subject or stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Receiver {
    received: Total,
    released: Total,
    reported: Total,
    /// Whether this subject or stream is already in the connection's set of those whose batched
    /// credit is sent when the peer asks with a BLOCKED frame.
    pub(crate) is_listed: bool,
    window: ByteWindow,
}

impl Receiver {
    /// Counts a received message against its flow-control window and the connection's byte budget.
    /// Returns `false` if the message exceeds the credit that the peer was given.
    #[inline]
    #[must_use]
    pub(crate) fn charge(
        &mut self,
        bytes: usize,
        max: Window,
        held: &mut Held,
        shares: Shares,
    ) -> bool {
        let fits = self.window.fits(&self.received, &self.reported, bytes, max)
            && held.accepts(cost(bytes), shares);
        if fits {
            self.received.add(1, bytes as u64);
            held.messages += cost(bytes);
        }
        fits
    }

    /// The bytes that received messages count against the connection's budget, because no CREDIT
    /// was sent for them yet.
    #[must_use]
    pub(crate) fn held(&self) -> u64 {
        self.received.cost() - self.reported.cost()
    }

    /// Records that the application has consumed messages. The totals are capped at what was
    /// received.
    pub(crate) fn release(&mut self, count: u64, bytes: u64) {
        let count = count.min(self.received.count - self.released.count);
        let bytes = bytes.min(self.received.bytes - self.released.bytes);
        self.released.add(count, bytes);
        if self.released.count == self.received.count {
            self.released = self.received;
        }
    }

    /// The cumulative message and byte counts in the last CREDIT frame that we sent.
    #[must_use]
    pub(crate) fn reported(&self) -> Total {
        self.reported
    }

    /// Whether the application has consumed everything received.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.released == self.received
    }

    /// Whether CREDIT was sent for everything received.
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        self.reported == self.received
    }

    /// Whether a CREDIT frame should be sent unprompted, because the application has consumed about
    /// half the window since the last one.
    #[must_use]
    pub(crate) fn is_due(&self, max: Window) -> bool {
        self.window
            .reaches_credit_threshold(&self.released, &self.reported, max)
    }

    /// Whether the application has read all received bytes, even if it has not finished processing
    /// the messages.
    #[must_use]
    pub(crate) fn is_taken(&self) -> bool {
        self.released.bytes == self.received.bytes
    }

    /// Whether the application has finished processing messages that are not acknowledged to the
    /// peer yet.
    #[must_use]
    pub(crate) fn owes_count(&self) -> bool {
        self.released.count > self.reported.count
    }

    /// Whether so much was received since our last CREDIT that a blocked peer expects the next one
    /// unprompted, and so would not ask for it with a BLOCKED frame.
    #[must_use]
    pub(crate) fn peer_expects_credit(&self, max: Window) -> bool {
        self.window
            .reaches_credit_threshold(&self.received, &self.reported, max)
    }

    /// Records that credit is being sent for everything that the application has consumed. Returns
    /// the cumulative counts for the CREDIT frame, or `None` if they are unchanged since the last.
    pub(crate) fn report(&mut self, max: Window, held: &mut Held) -> Option<Total> {
        let has_changed = self.released != self.reported;
        held.release_messages(self.released.cost() - self.reported.cost());
        self.reported = self.released;
        self.window.grow(&self.released, max);
        has_changed.then_some(self.released)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARES: Shares = Shares {
        bytes: 4 << 20,
        message_bytes: 512 << 10,
    };
    const WINDOW: Window = Window {
        count: 4,
        bytes: SHARES.flow(),
    };
    const START: usize = WINDOW_BYTES_INITIAL as usize;

    /// The sender and receiver of one flow-control window, each with its own count of the
    /// connection's used byte budget.
    #[derive(Default)]
    struct Ends {
        sender: Sender,
        receiver: Receiver,
        held: [Held; 2],
    }

    impl Ends {
        /// Sends a message if the sender has credit, and asserts that the receiver then accepts it.
        fn send(&mut self, bytes: usize) -> bool {
            let fits = matches!(
                self.sender.need(bytes, WINDOW, false, false),
                Need::Budget { .. }
            );
            if fits {
                self.sender.spend(bytes, &mut self.held[0]);
                let received = &mut self.receiver;
                assert!(received.charge(bytes, WINDOW, &mut self.held[1], SHARES));
            }
            fits
        }

        fn consume(&mut self, count: u64, bytes: usize) -> Option<u64> {
            self.receiver.release(count, bytes as u64);
            let total = self.receiver.report(WINDOW, &mut self.held[1])?;
            self.sender.advance(total, WINDOW, &mut self.held[0])
        }
    }

    #[test]
    fn w_30_sender_and_receiver_allow_exactly_one_window_of_data_in_flight() {
        let half = START / 2;
        for (bytes, fits) in [(half - 1, true), (half, true), (half + 1, false)] {
            let mut ends = Ends::default();
            assert!(ends.send(half));
            assert_eq!(ends.send(bytes), fits, "{bytes} bytes");
            let mut receiver = Receiver::default();
            let mut held = Held::default();
            assert!(receiver.charge(half, WINDOW, &mut held, SHARES));
            let accepted = receiver.charge(bytes, WINDOW, &mut held, SHARES);
            assert_eq!(accepted, fits, "{bytes} bytes");
        }
        let mut ends = Ends::default();
        let sent: Vec<bool> = (0..5).map(|_| ends.send(0)).collect();
        assert_eq!(sent, [true, true, true, true, false]);
    }

    #[test]
    fn w_30_the_byte_window_doubles_each_time_it_is_consumed_up_to_its_maximum() {
        let mut ends = Ends::default();
        let mut windows = Vec::new();
        for _ in 0..40 {
            assert!(ends.send(START / 4));
            assert_eq!(ends.consume(1, START / 4), Some(1));
            assert_eq!(ends.sender.window, ends.receiver.window);
            windows.push(ends.sender.window.bytes);
        }
        windows.dedup();
        assert_eq!(windows, [256 << 10, 512 << 10, 1 << 20]);
        assert_eq!(ends.held.map(|held| held.all()), [0, 0]);
    }

    #[test]
    fn w_30_a_message_may_exceed_the_window_if_nothing_else_is_in_flight() {
        let mut ends = Ends::default();
        assert!(ends.send(4 * START) && !ends.send(0));
        assert_eq!(ends.consume(1, 4 * START), Some(1));
        assert!(ends.send(1) && !ends.send(4 * START));
    }

    #[test]
    fn w_30_a_message_may_exceed_the_window_once_all_earlier_bytes_are_credited() {
        let mut ends = Ends::default();
        assert!(ends.send(1));
        assert_eq!(ends.consume(0, 1), Some(0));
        assert!(ends.send(4 * START));
    }

    #[test]
    fn w_31_credit_may_not_decrease_or_exceed_what_was_sent() {
        let (mut sender, mut held) = (Sender::default(), Held::default());
        (0..3).for_each(|_| sender.spend(2, &mut held));
        let mut advance = |count, bytes| {
            let credit = Total { count, bytes };
            sender.advance(credit, WINDOW, &mut held)
        };
        assert_eq!((advance(2, 4), advance(2, 4)), (Some(2), Some(0)));
        for (count, bytes) in [(1, 4), (2, 3), (4, 6), (3, 7)] {
            assert_eq!(advance(count, bytes), None, "{count} {bytes}");
        }
        assert_eq!(advance(3, 6), Some(1));
        assert!(sender.is_settled() && held.all() == 0);
    }

    #[test]
    fn w_32_credit_is_due_once_the_application_has_consumed_half_the_window() {
        let window = Window {
            count: 10,
            ..WINDOW
        };
        let half = START as u64 / 2;
        for (count, bytes, due) in [
            (4, 0, false),
            (5, 0, true),
            (1, half - 1, false),
            (1, half, true),
        ] {
            let (mut receiver, mut held) = (Receiver::default(), Held::default());
            for _ in 0..6 {
                assert!(receiver.charge(40_000, window, &mut held, SHARES));
            }
            receiver.release(count, bytes);
            assert_eq!(
                receiver.is_due(window),
                due,
                "{count} messages, {bytes} bytes"
            );
        }
    }

    #[test]
    fn consuming_all_received_messages_credits_all_bytes_even_if_fewer_are_reported() {
        let mut ends = Ends::default();
        assert!(ends.send(7));
        ends.receiver.release(9, 3);
        assert!(ends.receiver.is_idle());
        assert_eq!(ends.consume(0, 0), Some(1));
        assert_eq!(ends.held.map(|held| held.all()), [0, 0]);
    }
}
