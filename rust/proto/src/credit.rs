//! Windows by count and by bytes, at both ends, and what they hold together.
//!
//! Both numbers of a credit count from the start, so that a credit can be repeated or merged and
//! means the same.

use crate::limits::{
    MESSAGE_OVERHEAD_BYTES, Shares, TRICKLE_BYTES_MAX, WINDOW_BYTES_INITIAL, Window,
};

/// What a message of `bytes` counts in what is held of all messages together.
#[inline]
#[must_use]
pub(crate) const fn cost(bytes: usize) -> u64 {
    bytes as u64 + MESSAGE_OVERHEAD_BYTES
}

/// Whether somebody who has `own` of all that is `held` may add `more`. As much stays free for others
/// as this one has already, so that nobody fills the whole. The first always fits.
#[inline]
#[must_use]
pub(crate) const fn leaves_room(own: u64, more: u64, held: u64, max: u64) -> bool {
    held == 0 || own + more <= max.saturating_sub(held)
}

/// The part of `max` for somebody who has `own` there and adds `more`. What is reserved lets everybody
/// add one message, or a few short ones, however many nobody reads.
#[inline]
const fn part_for(own: u64, more: u64, max: u64, shares: Shares) -> u64 {
    match own {
        0 => max,
        _ if own + more <= TRICKLE_BYTES_MAX => unreserved(max, shares) + max / 16,
        _ => unreserved(max, shares),
    }
}

/// Three eighths are reserved, and at least the longest message and one eighth.
#[inline]
const fn unreserved(max: u64, shares: Shares) -> u64 {
    let (eighth, longest) = (max / 8, shares.message_bytes as u64);
    (5 * eighth).saturating_sub(longest.saturating_sub(2 * eighth))
}

/// What the receiver holds of the sender's messages, in bytes, as either end knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    /// Of requests that are not answered.
    pub(crate) requests: u64,
    /// Of one-way and stream messages that are not consumed.
    pub(crate) messages: u64,
    /// Whether it has become less since somebody who waits for that last looked.
    pub(crate) is_less: bool,
}

impl Held {
    /// All of it.
    #[inline]
    #[must_use]
    pub(crate) const fn all(&self) -> u64 {
        self.requests + self.messages
    }

    /// Requests were answered.
    #[inline]
    pub(crate) fn release_requests(&mut self, cost: u64) {
        self.requests -= cost;
        self.is_less = true;
    }

    /// Messages were consumed or dropped.
    #[inline]
    pub(crate) fn release_messages(&mut self, cost: u64) {
        self.messages -= cost;
        self.is_less = true;
    }

    /// Whether a sender may add a message where `own` is held of its subject or stream.
    #[inline]
    #[must_use]
    pub(crate) const fn has_room(&self, own: u64, more: u64, shares: Shares) -> bool {
        let max = part_for(own, more, shares.messages(), shares);
        leaves_room(own, more, self.messages, max) && self.has_request_room(own, more, shares)
    }

    /// Whether a sender may add a message without the part that is kept for first ones.
    #[must_use]
    pub(crate) const fn has_spare_room(&self, more: u64, shares: Shares) -> bool {
        let max = unreserved(shares.messages(), shares);
        leaves_room(0, more, self.messages, max)
    }

    /// Whether a sender may add a message and leave 1/32 of the room for short ones.
    #[must_use]
    pub(crate) const fn has_room_for_long(&self, more: u64, shares: Shares) -> bool {
        leaves_room(0, more, self.messages, shares.messages() / 32 * 31)
    }

    /// Whether a sender may add a request where `own` is held of its subject.
    #[inline]
    #[must_use]
    pub(crate) const fn has_request_room(&self, own: u64, more: u64, shares: Shares) -> bool {
        let max = part_for(own, more, shares.all(), shares);
        leaves_room(own, more, self.all(), max)
    }

    /// Whether a receiver takes another message.
    #[inline]
    #[must_use]
    pub(crate) const fn takes(&self, more: u64, shares: Shares) -> bool {
        (self.messages == 0 || self.messages + more <= shares.messages())
            && self.takes_request(more, shares)
    }

    /// Whether a receiver takes another request.
    #[inline]
    #[must_use]
    pub(crate) const fn takes_request(&self, more: u64, shares: Shares) -> bool {
        self.all() == 0 || self.all() + more <= shares.all()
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
        count == 0 || count < u64::from(max.count) && held + bytes as u64 <= self.bytes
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
    /// Whether a message of `bytes` may be sent.
    #[inline]
    #[must_use]
    pub(crate) fn fits(&self, bytes: usize, max: Window, held: &Held, shares: Shares) -> bool {
        self.window.fits(&self.sent, &self.consumed, bytes, max)
            && held.has_room(self.held(), cost(bytes), shares)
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
        !self.window.is_much(&self.sent, &self.consumed, max)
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

    /// What has come since the start.
    #[must_use]
    pub(crate) fn total(&self) -> Total {
        self.received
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
            let fits = self.sender.fits(bytes, WINDOW, &self.held[0], SHARES);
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
    fn w_58_nobody_takes_the_room_of_all() {
        let (mut held, max) = (0, 1_000);
        let mut shares = Vec::new();
        for _ in 0..50 {
            let mut own = 0;
            while leaves_room(own, 1, held, max) {
                (own, held) = (own + 1, held + 1);
            }
            shares.push(own);
        }
        assert_eq!(shares[..3], [500, 250, 125]);
        assert!(leaves_room(0, 1_000, 0, max) && leaves_room(0, 500, 500, max));
        assert!(!leaves_room(1, 500, 500, max) && !leaves_room(0, 1, 1_000, max));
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
