//! The window of one flow, by count and by bytes, at both ends.
//!
//! Both numbers of a credit count from the start, so that a credit can be repeated or merged and
//! means the same.

use super::{
    Claim, Held, LEGACY_CREDIT_BYTES, MESSAGE_OVERHEAD_BYTES, Need, Shares, WINDOW_BYTES_INITIAL,
    cost,
};
use crate::limits::Limits;

/// How much of one flow may be in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// Messages.
    pub count: u32,
    /// Their bytes, metadata included.
    pub bytes: u64,
    /// Whether the receiver has the capability `BYTE_CREDIT`.
    pub has_byte_credit: bool,
}

impl Limits {
    /// The window for requests of all subjects, where the protocol tells the peer none.
    #[inline]
    #[must_use]
    pub const fn request_window(&self) -> Window {
        Window {
            count: self.request_window_count,
            bytes: self.shares().messages(),
            has_byte_credit: true,
        }
    }

    /// The greatest window of each subject.
    #[inline]
    #[must_use]
    pub const fn subject_window(&self) -> Window {
        Window {
            count: self.subject_window_count,
            bytes: self.shares().flow(),
            has_byte_credit: true,
        }
    }

    /// The greatest window of each stream.
    #[inline]
    #[must_use]
    pub const fn stream_window(&self) -> Window {
        Window {
            count: self.stream_window_count,
            bytes: self.shares().flow(),
            has_byte_credit: true,
        }
    }
}

/// Messages and bytes since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    /// Messages.
    pub(crate) count: u64,
    /// Their bytes, metadata included.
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

/// The bytes of a window, which both ends know: it doubles whenever its reader has consumed all of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Growing {
    bytes: u64,
    /// What had been consumed when it last grew.
    since: u64,
}

impl Default for Growing {
    fn default() -> Self {
        Self {
            bytes: WINDOW_BYTES_INITIAL,
            since: 0,
        }
    }
}

impl Growing {
    /// Whether another message fits beside those between `past` and `last`. A lone one always does.
    #[inline]
    fn fits(&self, last: &Total, past: &Total, bytes: usize, max: Window) -> bool {
        let count = last.count - past.count;
        let held = last.bytes - past.bytes;
        let is_lone = count == 0 || held == 0 && max.has_byte_credit;
        count < u64::from(max.count) && (held + bytes as u64 <= self.bytes || is_lone)
    }

    fn grow(&mut self, consumed: &Total, max: Window) {
        if consumed.bytes - self.since >= self.bytes {
            self.since = consumed.bytes;
            self.bytes = (2 * self.bytes).min(max.bytes);
        }
    }

    /// Whether what lies between two totals is so much that the receiver tells when it is consumed.
    fn is_much(&self, last: &Total, past: &Total, max: Window) -> bool {
        last.count - past.count >= u64::from(max.count / 2)
            || last.bytes - past.bytes >= self.bytes / 2
            || last.cost() - past.cost() >= max.bytes / 4
    }
}

/// The sender's end of a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sender {
    sent: Total,
    consumed: Total,
    window: Growing,
}

impl Sender {
    /// What a message of `bytes` needs. It `is_awaited` if the receiver is expected to take it.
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
                must_ask: self.must_ask(max),
            };
        }
        let claim = Claim::new(self.held(), bytes, is_awaited);
        Need::Budget {
            claim,
            takes_number,
        }
    }

    /// Whether the peer has credited all bytes.
    #[must_use]
    pub(crate) fn is_taken(&self) -> bool {
        self.sent.bytes == self.consumed.bytes
    }

    /// Counts a message as sent; it must fit.
    #[inline]
    pub(crate) fn spend(&mut self, bytes: usize, held: &mut Held) {
        self.sent.add(1, bytes as u64);
        held.messages += cost(bytes);
    }

    /// What the peer holds, as far as its credit tells.
    #[inline]
    #[must_use]
    pub(crate) fn held(&self) -> u64 {
        self.sent.cost() - self.consumed.cost()
    }

    /// Whether the peer may have consumed so little that it will not say so by itself.
    #[must_use]
    pub(crate) fn must_ask(&self, max: Window) -> bool {
        self.is_taken() || !self.window.is_much(&self.sent, &self.consumed, max)
    }

    /// Messages since the start.
    #[must_use]
    pub(crate) fn count(&self) -> u64 {
        self.sent.count
    }

    /// Messages that the peer has not consumed.
    #[must_use]
    pub(crate) fn unconsumed(&self) -> u64 {
        self.sent.count - self.consumed.count
    }

    /// Whether the peer has consumed all that was sent.
    #[inline]
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        self.sent == self.consumed
    }

    /// Takes a credit. Returns how many messages it is for, or `None` for a credit that goes back
    /// or exceeds what was sent.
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

/// The receiver's end of a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Receiver {
    received: Total,
    released: Total,
    reported: Total,
    /// Whether the flow is among those to report after BLOCKED.
    pub(crate) is_listed: bool,
    window: Growing,
}

impl Receiver {
    /// Takes a message; `false` when it does not fit into what the peer was told.
    #[inline]
    #[must_use]
    pub(crate) fn take(
        &mut self,
        bytes: usize,
        max: Window,
        held: &mut Held,
        shares: Shares,
    ) -> bool {
        let fits = self.window.fits(&self.received, &self.reported, bytes, max)
            && held.takes(cost(bytes), shares);
        if fits {
            self.received.add(1, bytes as u64);
            held.messages += cost(bytes);
        }
        fits
    }

    /// What the peer takes for held.
    #[must_use]
    pub(crate) fn held(&self) -> u64 {
        self.received.cost() - self.reported.cost()
    }

    /// Counts messages as consumed by the application, at most what was received.
    pub(crate) fn release(&mut self, count: u64, bytes: u64) {
        let count = count.min(self.received.count - self.released.count);
        let bytes = bytes.min(self.received.bytes - self.released.bytes);
        self.released.add(count, bytes);
        if self.released.count == self.received.count {
            self.released = self.received;
        }
    }

    /// The last credit that was sent.
    #[must_use]
    pub(crate) fn reported(&self) -> Total {
        self.reported
    }

    /// Whether all that was received has been consumed.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.released == self.received
    }

    /// Whether the peer knows of all that was received that it is consumed.
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        self.reported == self.received
    }

    /// Whether the peer should be told without being asked: about half the window is unreported.
    #[must_use]
    pub(crate) fn is_due(&self, max: Window) -> bool {
        self.window.is_much(&self.released, &self.reported, max)
    }

    /// Whether the application has taken all bytes.
    #[must_use]
    pub(crate) fn is_taken(&self) -> bool {
        self.released.bytes == self.received.bytes
    }

    /// Whether messages are finished of which the peer does not know.
    #[must_use]
    pub(crate) fn owes_count(&self) -> bool {
        self.released.count > self.reported.count
    }

    /// Whether so much is in flight that the peer would wait for credit without asking.
    #[must_use]
    pub(crate) fn is_relied_on(&self, max: Window) -> bool {
        self.window.is_much(&self.received, &self.reported, max)
    }

    /// Whether a peer without the capability `BYTE_CREDIT` would take the next credit for news.
    #[must_use]
    pub(crate) fn has_legacy_news(&self) -> bool {
        self.owes_count() || self.released.bytes - self.reported.bytes > LEGACY_CREDIT_BYTES
    }

    /// The credit to send, unless the peer knows it already.
    pub(crate) fn report(&mut self, max: Window, held: &mut Held) -> Option<Total> {
        let news = self.released != self.reported;
        held.release_messages(self.released.cost() - self.reported.cost());
        self.reported = self.released;
        self.window.grow(&self.released, max);
        news.then_some(self.released)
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
        has_byte_credit: true,
    };
    const START: usize = WINDOW_BYTES_INITIAL as usize;

    /// Both ends of one window, and what each knows to be held.
    #[derive(Default)]
    struct Ends {
        sender: Sender,
        receiver: Receiver,
        held: [Held; 2],
    }

    impl Ends {
        /// Sends a message if it fits; both ends must agree on that.
        fn send(&mut self, bytes: usize) -> bool {
            let fits = matches!(
                self.sender.need(bytes, WINDOW, false, false),
                Need::Budget { .. }
            );
            if fits {
                self.sender.spend(bytes, &mut self.held[0]);
                let received = &mut self.receiver;
                assert!(received.take(bytes, WINDOW, &mut self.held[1], SHARES));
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
    fn w_30_a_window_at_its_limits() {
        let half = START / 2;
        for (bytes, fits) in [(half - 1, true), (half, true), (half + 1, false)] {
            let mut ends = Ends::default();
            assert!(ends.send(half));
            assert_eq!(ends.send(bytes), fits, "{bytes} bytes");
            let mut receiver = Receiver::default();
            let mut held = Held::default();
            assert!(receiver.take(half, WINDOW, &mut held, SHARES));
            let taken = receiver.take(bytes, WINDOW, &mut held, SHARES);
            assert_eq!(taken, fits, "{bytes} bytes");
        }
        let mut ends = Ends::default();
        let sent: Vec<bool> = (0..5).map(|_| ends.send(0)).collect();
        assert_eq!(sent, [true, true, true, true, false]);
    }

    #[test]
    fn w_30_a_window_doubles_when_it_was_consumed() {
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
    fn w_30_a_lone_message_has_any_size() {
        let mut ends = Ends::default();
        assert!(ends.send(4 * START) && !ends.send(0));
        assert_eq!(ends.consume(1, 4 * START), Some(1));
        assert!(ends.send(1) && !ends.send(4 * START));
    }

    #[test]
    fn w_30_a_message_is_lone_behind_credited_bytes() {
        let mut ends = Ends::default();
        assert!(ends.send(1));
        assert_eq!(ends.consume(0, 1), Some(0));
        let legacy = Window {
            has_byte_credit: false,
            ..WINDOW
        };
        let need = ends.sender.need(4 * START, legacy, true, false);
        assert_eq!(need, Need::Window { must_ask: true });
        assert!(ends.send(4 * START));
    }

    #[test]
    fn w_31_credit_neither_goes_back_nor_ahead() {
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
    fn w_32_credit_is_due_at_half_the_window() {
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
                assert!(receiver.take(40_000, window, &mut held, SHARES));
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
    fn all_messages_released_are_all_bytes_released() {
        let mut ends = Ends::default();
        assert!(ends.send(7));
        ends.receiver.release(9, 3);
        assert!(ends.receiver.is_idle());
        assert_eq!(ends.consume(0, 0), Some(1));
        assert_eq!(ends.held.map(|held| held.all()), [0, 0]);
    }
}
