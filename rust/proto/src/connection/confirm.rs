//! CONFIRM during a graceful shutdown: each side reports the one-way messages that it has
//! delivered, so that the closing side knows when it may close (W-43).

use super::Connection;
use super::input::Frame;
use crate::codec::Reader;
use crate::error::{Error, Reason};
use crate::frame::{Header, Kind, LAST};
use crate::table::Phase;

/// The CONFIRM counts of both sides.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// The peer's one-way messages that our application has.
    delivered: u64,
    /// How many of them the peer was told of.
    told: u64,
    /// Whether we have said that we begin nothing more.
    ended: bool,
    /// Our one-way messages that the peer's application has.
    peer_delivered: u64,
    /// Whether the peer has said that it begins nothing more.
    peer_ended: bool,
}

impl Connection {
    /// The application has all one-way messages that were handed out so far. While either side
    /// leaves, the peer is told.
    pub fn confirm(&mut self) {
        self.confirmations.delivered = self.statistics.received.sends.messages;
        self.put_confirm();
    }

    /// Tells the peer of everything that was consumed, because the connection is about to close.
    pub fn report(&mut self) {
        self.report_subjects();
        self.flush_acknowledgements();
    }

    pub(super) fn is_parting(&self) -> bool {
        self.peer_leaves || self.phase == Phase::Leaving
    }

    /// Whether the peer will be told of more that was delivered.
    pub(super) fn owes_confirmation(&self) -> bool {
        self.is_parting() && self.confirmations.told < self.statistics.received.sends.messages
    }

    /// CONFIRM stands behind everything that was begun. With LAST nothing else will be begun.
    pub(super) fn put_confirm(&mut self) {
        if !self.is_parting() || !self.greeted || self.is_closed() {
            return;
        }
        let is_last = self.peer_leaves && self.output.lanes.is_empty();
        let confirmations = &mut self.confirmations;
        if confirmations.told == confirmations.delivered && confirmations.ended >= is_last {
            return;
        }
        confirmations.told = confirmations.delivered;
        confirmations.ended |= is_last;
        let header = Header::new(Kind::Confirm, if is_last { LAST } else { 0 }, 0, 0);
        let count = confirmations.delivered.to_le_bytes();
        self.output.put(header, &[], &count);
    }

    pub(super) fn take_confirm(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let count = Reader::new(frame.body()).u64().unwrap_or_default();
        let is_last = frame.header.has(LAST);
        let confirmations = &mut self.confirmations;
        if count < confirmations.peer_delivered || count > self.statistics.sent.sends.messages {
            let text = "a confirmation goes back or exceeds what was sent";
            return Err(Error::new(Reason::BadCredit, text));
        }
        let has_news = count > confirmations.peer_delivered || is_last && !confirmations.peer_ended;
        confirmations.peer_delivered = count;
        confirmations.peer_ended |= is_last;
        if has_news {
            Ok(())
        } else {
            self.spend_overhead()
        }
    }

    /// The user's one-way messages that the peer has neither consumed nor confirmed, as far as we know.
    #[must_use]
    pub fn unconfirmed(&self) -> u64 {
        let undelivered = self.statistics.sent.sends.messages - self.confirmations.peer_delivered;
        undelivered.min(self.subjects.unconsumed())
    }

    /// Whether the peer has all of our one-way messages on a subject. While a side leaves, the peer
    /// tells at once what it has consumed.
    #[must_use]
    pub fn has_delivered_on(&self, subject: &str) -> bool {
        self.unconfirmed() == 0 || self.subjects.is_settled(subject)
    }

    /// Whether the peer has all one-way messages and begins nothing more.
    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmations.peer_ended && self.unconfirmed() == 0
    }
}
