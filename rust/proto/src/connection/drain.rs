//! Draining: the graceful shutdown of a connection, which loses no call or message (W-43, W-44).
//!
//! The closing side sends GOAWAY. Its receiver starts no new request, one-way message or stream,
//! but calls in flight continue in both directions. A call that crosses the GOAWAY on the wire is
//! still served, so the caller never has to guess whether it ran.
//!
//! Replies show when requests are done, but one-way messages have none, and closing a socket with
//! unread input can destroy data in flight. So after either side's GOAWAY, both send CONFIRM with
//! the number of one-way messages delivered to their application, whenever it grows. They also stop
//! batching credit for subjects, because a sender may wait for it before it moves a subject to the
//! next connection.
//!
//! The closing side must also learn that nothing new is on its way. CONFIRM is an ordered frame, so
//! it follows everything that its sender has begun. The receiver of GOAWAY sets the flag LAST on a
//! CONFIRM as soon as it has no fragments left to send. After that, only replies and messages on
//! open streams can follow.
//!
//! [`Connection::is_drained`] combines these conditions. The driver then closes the socket; it also
//! enforces the deadline for a peer that never finishes.

use super::Connection;
use super::input::Frame;
use crate::buffer::Reader;
use crate::error::{Error, Reason};
use crate::event::{Body, Event, SendError};
use crate::fault::FaultCode;
use crate::frame::{Header, Kind, LAST, read_reason, reason_body};
use crate::stream::Stream;
use crate::table::Phase;

/// Both sides' counts of delivered one-way messages, which they exchange in CONFIRM frames during a
/// graceful shutdown.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// The number of the peer's one-way messages that our application has received.
    delivered: u64,
    /// The number of delivered one-way messages that our last CONFIRM frame reported.
    reported: u64,
    /// Whether we have sent a CONFIRM frame with the flag LAST, which promises that we start no new
    /// request, one-way message or stream.
    last_sent: bool,
    /// The number of our one-way messages that the peer has confirmed.
    peer_delivered: u64,
    /// Whether the peer has sent a CONFIRM frame with the flag LAST, which promises that it starts
    /// no new request, one-way message or stream.
    last_received: bool,
    /// The number of gossip messages that we have sent after LAST. Nobody waits for them.
    late_gossip: u64,
}

impl Connection {
    /// Starts a graceful shutdown by sending GOAWAY. Calls in flight continue; close the connection
    /// when [`is_drained`](Self::is_drained) returns `true`.
    pub fn goaway(&mut self, code: FaultCode, text: &str) {
        if matches!(self.phase, Phase::GoAwaySent | Phase::Closed) || self.deferred_goaway.is_some()
        {
            return;
        }
        let body = reason_body(code, text);
        if self.hello_received {
            self.put_goaway(&body);
        } else {
            self.deferred_goaway = Some(body);
        }
    }

    pub(super) fn put_goaway(&mut self, body: &[u8]) {
        self.phase = Phase::GoAwaySent;
        self.output
            .put_control(Header::new(Kind::GoAway, 0, 0, 0), body);
        self.end_all_laziness();
        self.put_confirm();
    }

    pub(super) fn handle_goaway(
        &mut self,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let (code, _) = read_reason(frame.body())?;
        if self.goaway_received {
            return self.charge_overhead();
        }
        self.goaway_received = true;
        self.refusal.get_or_insert(SendError::GoingAway);
        self.report_subjects();
        self.end_all_laziness();
        events.push(Event::GoAway {
            code,
            text: frame.payload(2..frame.len()),
        });
        Ok(())
    }

    /// Whether the peer has sent GOAWAY, after which it accepts only gossip (W-99).
    #[must_use]
    pub fn takes_late_gossip(&self) -> bool {
        self.refusal == Some(SendError::GoingAway)
    }

    /// Sends a one-way message on the subject of gossip, even after the peer's GOAWAY (W-99).
    ///
    /// Late gossip waits for our CONFIRM with LAST. It then overtakes no message of the user, so the
    /// peer's count cannot include it in place of one.
    pub fn send_gossip(&mut self, subject: &str, body: Body<'_>) -> Result<(), SendError> {
        let refusal = self.refusal;
        let is_late = self.takes_late_gossip() && self.confirmations.last_sent;
        self.refusal = refusal.filter(|_| !is_late);
        let sent = (self.subject(subject)).and_then(|number| self.send(number, body, &[]));
        self.refusal = refusal;
        self.confirmations.late_gossip += u64::from(is_late && sent.is_ok());
        sent
    }

    /// Whether the connection can close without loss: nothing is in flight in either direction, and
    /// the send buffer is empty.
    ///
    /// A side that has sent GOAWAY also waits until the peer has confirmed all one-way messages and
    /// promised to start nothing new. After the end of input, it no longer waits for anything that
    /// the peer would have to send.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let open = self.outgoing.in_flight() + self.streams.open_count();
        let is_settled = open == 0 && (self.phase != Phase::GoAwaySent || self.is_confirmed());
        let is_flushed = self.output.is_empty() && !self.owes_confirmation();
        (self.input_ended || is_settled) && self.incoming.running() == 0 && is_flushed
    }

    /// Whether a stream is open, other than one that only awaits the response to our reset.
    #[must_use]
    pub fn has_live_streams(&self) -> bool {
        !self.streams.iter().all(Stream::is_abandoned)
    }

    /// Records that all one-way messages parsed so far have reached the application. During a
    /// graceful shutdown, this reports their number to the peer in a CONFIRM frame.
    pub fn confirm(&mut self) {
        self.confirmations.delivered = self.statistics.received.sends.messages;
        self.put_confirm();
    }

    /// Sends all pending credit and acknowledgements, because the connection is about to close.
    pub fn prepare_close(&mut self) {
        self.report_subjects();
        self.report_streams();
    }

    pub(super) fn is_draining(&self) -> bool {
        self.goaway_received || self.phase == Phase::GoAwaySent
    }

    /// Whether the connection is draining and has received messages that it has not confirmed yet.
    fn owes_confirmation(&self) -> bool {
        self.is_draining() && self.confirmations.reported < self.statistics.received.sends.messages
    }

    /// During a graceful shutdown, queues a CONFIRM frame if more one-way messages were delivered,
    /// or if its flag LAST can now promise that we start nothing new. CONFIRM does not overtake
    /// other frames, so it follows everything that this side has begun.
    pub(super) fn put_confirm(&mut self) {
        if !self.is_draining() || !self.hello_received || self.is_closed() {
            return;
        }
        let is_last = self.goaway_received && self.output.queues.is_empty();
        let confirmations = &mut self.confirmations;
        if confirmations.reported == confirmations.delivered && confirmations.last_sent >= is_last {
            return;
        }
        confirmations.reported = confirmations.delivered;
        confirmations.last_sent |= is_last;
        let header = Header::new(Kind::Confirm, if is_last { LAST } else { 0 }, 0, 0);
        let count = confirmations.delivered.to_le_bytes();
        self.output.put(header, &[], &count);
    }

    pub(super) fn handle_confirm(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let count = Reader::new(frame.body()).u64().unwrap_or_default();
        let is_last = frame.header.has(LAST);
        let confirmations = &mut self.confirmations;
        if count < confirmations.peer_delivered || count > self.statistics.sent.sends.messages {
            let text = "a confirmation goes back or exceeds what was sent";
            return Err(Error::new(Reason::BadCredit, text));
        }
        let has_advanced =
            count > confirmations.peer_delivered || is_last && !confirmations.last_received;
        confirmations.peer_delivered = count;
        confirmations.last_received |= is_last;
        if has_advanced {
            Ok(())
        } else {
            self.charge_overhead()
        }
    }

    /// The number of the user's one-way messages for which neither CREDIT nor CONFIRM has arrived.
    /// These may be lost if the connection breaks.
    #[must_use]
    pub fn unconfirmed(&self) -> u64 {
        let awaited = self.statistics.sent.sends.messages - self.confirmations.late_gossip;
        let undelivered = awaited.saturating_sub(self.confirmations.peer_delivered);
        undelivered.min(self.subjects.unconsumed())
    }

    /// Whether the peer has received all our one-way messages on `subject`. This relies on the
    /// peer's flow-control credit, which is up to date during a graceful shutdown because it is not
    /// batched then.
    #[must_use]
    pub fn has_delivered_on(&self, subject: &str) -> bool {
        self.unconfirmed() == 0 || self.subjects.is_settled(subject)
    }

    /// Whether the peer has confirmed all our one-way messages, and promised to start no new
    /// request, one-way message or stream.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.confirmations.last_received && self.unconfirmed() == 0
    }
}
