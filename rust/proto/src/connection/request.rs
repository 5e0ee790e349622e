//! Outgoing requests: their flow control, frames and cancellation.

use super::Connection;
use crate::assembly::Key;
use crate::event::{Body, Caller, SendError};
use crate::flow_control::{Bounds, Held, Limit, NO_CALLER, Shares};
use crate::frame::{CONTINUED, Header, Kind, LAST, METADATA};
use crate::limits::{FRAGMENT_BYTES_MAX, OUTPUT_POLL_BYTES_MAX, REQUEST_OUTPUT_FACTOR};
use crate::metadata::pairs;
use crate::send_queues::{Item, fragment_bytes, message_fields};
use crate::time::Time;

impl Connection {
    /// Sends a request, and returns its id for [`cancel`](Self::cancel). The outcome arrives as a
    /// `Reply`, `Fault` or `Expired` event, which carries the opaque token given in `origin`.
    pub fn request(
        &mut self,
        now: Time,
        subject: u16,
        body: Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
        origin: impl Into<Caller>,
    ) -> Result<u64, SendError> {
        let origin = origin.into();
        self.now = now;
        let size = body.size();
        self.check_message(subject, size, metadata)?;
        let bytes = size + metadata.len();
        self.check_request_credit(origin.caller, subject, size, bytes)?;
        let subject = self.assign_number(subject)?;
        if self.output.queues.bytes() > 0 && self.subjects.is_ordered(subject) {
            self.put_predecessor(subject, origin.caller, metadata)?;
        }
        let (position, held) = (self.output.written(), &mut self.held_by_peer);
        let id = self
            .outgoing
            .insert(subject, origin, deadline, bytes, position, held);
        self.statistics.sent.requests.add(bytes);
        self.put_request(subject, id, body, deadline, metadata);
        Ok(id)
    }

    #[inline]
    fn check_request_credit(
        &mut self,
        caller: u64,
        subject: u16,
        size: usize,
        bytes: usize,
    ) -> Result<(), SendError> {
        if self.output.bytes() >= REQUEST_OUTPUT_FACTOR * self.settings.limits.output_bytes_high {
            self.blocking.requests.output = true;
            return Err(SendError::WouldBlock);
        }
        if !self.fits_request(
            caller,
            subject,
            bytes,
            &self.held_by_peer,
            self.peer.shares(),
        ) {
            return Err(self.refuse_request(caller, subject, bytes));
        }
        if size > FRAGMENT_BYTES_MAX && !self.output.queues.can_start() {
            self.blocking.requests.send_queue = true;
            return Err(SendError::WouldBlock);
        }
        Ok(())
    }

    /// Records that a request lacks flow-control credit, and returns the error. If the request
    /// would fit once the peer credits our one-way and stream messages, asks for that credit with a
    /// BLOCKED frame.
    fn refuse_request(&mut self, caller: u64, subject: u16, bytes: usize) -> SendError {
        self.blocking.requests.credit = true;
        // Requests and messages share the peer's byte budget. A refused request is retried after
        // every reply anyway, so asking for credit helps only if the request would fit without the
        // messages' bytes.
        let held = Held {
            messages: 0,
            ..self.held_by_peer
        };
        if self.fits_request(caller, subject, bytes, &held, self.peer.shares()) {
            self.send_blocked();
        }
        self.request_refusal(caller)
    }

    /// Chooses the error for a request that flow control has refused. It shows which requests are
    /// blocked: all (`WouldBlock`), all of this caller's (`NoShare`), or only those on this subject
    /// (`NoCredit`).
    fn request_refusal(&self, caller: u64) -> SendError {
        if self.outgoing.is_full(self.peer.request_window_count) {
            SendError::WouldBlock
        } else if (self.outgoing.callers).has_used_share(caller, &self.request_bounds()) {
            SendError::NoShare
        } else {
            SendError::NoCredit
        }
    }

    fn request_bounds(&self) -> Bounds {
        let (window, shares) = (self.peer.request_window_count, self.peer.shares());
        self.outgoing.bounds(window, &self.held_by_peer, shares)
    }

    #[inline]
    fn fits_request(
        &self,
        caller: u64,
        subject: u16,
        bytes: usize,
        held: &Held,
        shares: Shares,
    ) -> bool {
        let window = self.peer.request_window_count;
        if caller != NO_CALLER {
            let bounds = self.outgoing.bounds(window, held, shares);
            return self.outgoing.callers.fits(caller, subject, bytes, &bounds);
        }
        self.outgoing.fits(subject, bytes, window, held, shares)
    }

    /// The limit that currently blocks `caller`'s requests on `subject`, for diagnostics.
    #[must_use]
    pub fn request_limit(&self, caller: u64, subject: &str) -> Limit {
        let unlimited = Shares {
            bytes: u64::MAX,
            ..self.peer.shares()
        };
        if self.refusal.is_some() {
            Limit::Connection
        } else if !self.fits_request(
            caller,
            self.subjects.number(subject),
            0,
            &self.held_by_peer,
            unlimited,
        ) {
            Limit::RequestCount
        } else if self.blocking.requests.awaits_output() {
            Limit::SendBuffer
        } else {
            Limit::ConnectionBytes
        }
    }

    /// Writes the rest of `caller`'s partly sent request for the same subject and topic to the send
    /// buffer, so that the next one cannot overtake it (W-19).
    ///
    /// Nothing but control frames can overtake those bytes either. So once the buffer holds enough
    /// for one write, the rest keeps its turns among the other messages, and the subject must wait.
    #[cold]
    fn put_predecessor(
        &mut self,
        subject: u16,
        caller: u64,
        metadata: &[u8],
    ) -> Result<(), SendError> {
        let is_predecessor = |id, earlier: &[u8]| {
            self.outgoing.sender_of(id) == Some((subject, caller))
                && topic(earlier) == topic(metadata)
        };
        while let Some(turn) = self.output.queues.turn_of(is_predecessor) {
            if self.output.bytes() - self.output.queues.bytes() >= OUTPUT_POLL_BYTES_MAX {
                let ended = self.output.queues.ended();
                self.blocking.requests.predecessor.get_or_insert(ended);
                return Err(SendError::NoCredit);
            }
            if let Some(frame) = self.output.queues.next_frame_at(turn) {
                self.output.put(frame.header, &frame.fields, &frame.payload);
            }
        }
        Ok(())
    }

    /// Writes a request to the send buffer. Only its later fragments wait in a round-robin send
    /// queue: the first frame is written at once, because the peer drops a request whose id is
    /// lower than that of an earlier one.
    #[inline]
    fn put_request(
        &mut self,
        subject: u16,
        id: u64,
        body: Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
    ) {
        // A deadline that does not fit is sent as none, so that the peer does not give up early.
        let deadline_ms = deadline.map_or(0, |deadline| {
            let nanos = deadline.saturating_since(self.now);
            u32::try_from(nanos.div_ceil(1_000_000).max(1)).unwrap_or(0)
        });
        let payload = body.as_slice();
        if payload.len() <= FRAGMENT_BYTES_MAX && metadata.is_empty() {
            let header = Header::new(Kind::Request, LAST, subject, id);
            return self.output.put(header, &deadline_ms.to_le_bytes(), payload);
        }
        let (first, rest) = payload.split_at(fragment_bytes(payload.len()));
        let flags = if metadata.is_empty() { 0 } else { METADATA };
        let flags = flags | if rest.is_empty() { LAST } else { 0 };
        let total = (!rest.is_empty()).then_some(payload.len() as u32);
        let fields = message_fields(Some(deadline_ms), total, metadata);
        self.output.put(
            Header::new(Kind::Request, flags, subject, id),
            &fields,
            first,
        );
        if !rest.is_empty() {
            let header = Header::new(Kind::Request, CONTINUED, 0, id);
            let (sent, body) = (first.len(), body.into_bytes());
            let item = Item {
                header,
                metadata: metadata.into(),
                body,
                sent,
            };
            self.output.queues.push(Key::Request(id), item);
        }
    }

    /// Cancels our request and sends CANCEL. The request counts as outstanding for flow control
    /// until the peer replies. Returns the token that identifies its caller, or `None` if it is
    /// already finished or cancelled.
    pub fn cancel(&mut self, now: Time, id: u64) -> Option<u64> {
        self.now = now;
        let token = self.outgoing.abandon(id)?;
        self.put_cancel(id);
        Some(token)
    }

    /// Sends CANCEL for all our outstanding requests, because this side is about to close. Their
    /// callers are failed separately, through [`take_outstanding`](Self::take_outstanding).
    pub fn cancel_all(&mut self, now: Time) {
        self.now = now;
        for id in self.outgoing.waiting_ids() {
            self.put_cancel(id);
        }
    }

    /// Drops a request's unsent fragments and queues a CANCEL frame. Unlike a control frame, CANCEL
    /// keeps its place in the send buffer, so it cannot overtake the request's fragments that are
    /// already there.
    pub(super) fn put_cancel(&mut self, id: u64) {
        if !self.is_closed() {
            self.output.queues.remove(Key::Request(id));
            self.output
                .put(Header::new(Kind::Cancel, 0, 0, id), &[], &[]);
            self.statistics.sent.cancels += 1;
        }
    }
}

/// The topic in the metadata of a broker's request. `publish` in Python's `pubsub.py` sets the key.
fn topic(metadata: &[u8]) -> Option<&[u8]> {
    pairs(metadata).find_map(|(key, value)| (key == b"topic").then_some(value))
}
