//! Outgoing requests, replies, one-way messages and GOAWAY.

use bytes::Bytes;

use super::Connection;
use crate::assembly::Key;
use crate::event::{Body, Caller, Event, SendError};
use crate::fault::{FaultCode, Retry};
use crate::flow_control::{Bounds, Flow, Held, Limit, NO_CALLER, Shares};
use crate::frame::{CONTINUED, Header, Kind, LAST, METADATA, reason_body};
use crate::lanes::{Item, fragment_bytes, message_fields};
use crate::limits::{FRAGMENT_BYTES_MAX, REQUEST_OUTPUT_FACTOR, SUBJECT_NAME_BYTES_MAX};
use crate::metadata;
use crate::request::Status;
use crate::table::Phase;
use crate::time::Time;

impl Connection {
    /// Returns the number to pass to sending commands for the subject `name`, and announces it to
    /// the peer on first use.
    ///
    /// The number is valid only until the next call, which may reassign an idle number to another
    /// name. If `name` may have to reuse a number, this returns the placeholder 0. The real number
    /// is then assigned when a message is accepted, so that a refused message evicts no other
    /// subject.
    #[inline]
    pub fn subject(&mut self, name: &str) -> Result<u16, SendError> {
        match self.subjects.find(name) {
            Some(number) => Ok(number),
            None => self.add_subject(name),
        }
    }

    fn add_subject(&mut self, name: &str) -> Result<u16, SendError> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }
        if name.is_empty() || name.len() > SUBJECT_NAME_BYTES_MAX {
            return Err(SendError::Limit("subject_name_bytes_max"));
        }
        if self.subjects.is_full(self.peer.subjects_max) {
            self.subjects.postpone(name);
            return Ok(0);
        }
        self.announce(name)
    }

    /// Returns the subject number to send with, assigning a real one if `subject` is the
    /// placeholder 0.
    #[inline]
    pub(super) fn assign_number(&mut self, subject: u16) -> Result<u16, SendError> {
        if subject > 0 {
            return Ok(subject);
        }
        let name = self.subjects.take_postponed();
        self.announce(&name)
    }

    fn announce(&mut self, name: &str) -> Result<u16, SendError> {
        let outgoing = &self.outgoing;
        let number = self
            .subjects
            .insert(name, self.peer.subjects_max, |number| {
                outgoing.is_idle(number)
            })
            .ok_or(SendError::Limit("subjects_max"))?;
        self.outgoing.reset_subject(number);
        if self.unblock(Flow::Subject(number)) | self.unblock(Flow::Opening(number)) {
            self.pending.push(Event::Room { subject: number });
        }
        let header = Header::new(Kind::Subject, 0, number, 0);
        self.output.put(header, &[], name.as_bytes());
        Ok(number)
    }

    /// Validates a new request, one-way message or stream opening against the connection's state
    /// and the peer's size limits. Flow control is checked separately.
    pub(super) fn check_message(
        &self,
        subject: u16,
        size: usize,
        metadata: &[u8],
    ) -> Result<(), SendError> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }
        if !self.subjects.contains(subject) {
            return Err(SendError::Unknown);
        }
        self.check_size(size)?;
        let too_long = metadata.len() > self.peer.metadata_bytes_max as usize;
        if too_long || !metadata.is_empty() && !metadata::is_well_formed(metadata) {
            return Err(SendError::BadMetadata);
        }
        Ok(())
    }

    pub(super) fn check_size(&self, size: usize) -> Result<(), SendError> {
        let limit = self.peer.message_bytes_max;
        if size > limit as usize {
            Err(SendError::Oversize { limit })
        } else {
            Ok(())
        }
    }

    /// Sends a request, and returns its id for [`cancel`](Self::cancel). The outcome arrives as a
    /// `Reply`, `Fault` or `Expired` event with the caller's token.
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
        if size > FRAGMENT_BYTES_MAX && !self.output.lanes.can_start() {
            self.blocking.requests.lane = true;
            return Err(SendError::WouldBlock);
        }
        Ok(())
    }

    /// Records that a request lacks credit and returns the refusal. Sends BLOCKED if credit for
    /// messages would free enough of the budget.
    fn refuse_request(&mut self, caller: u64, subject: u16, bytes: usize) -> SendError {
        self.blocking.requests.credit = true;
        // The request is retried after every reply anyway, so BLOCKED helps only if uncredited
        // messages are the sole obstacle.
        let held = Held {
            messages: 0,
            ..self.held_by_peer
        };
        if self.fits_request(caller, subject, bytes, &held, self.peer.shares()) {
            self.send_blocked();
        }
        self.request_refusal(caller)
    }

    /// Chooses the error that shows how much is blocked: all requests (`WouldBlock`), all of this
    /// caller's (`NoShare`), or only those on this subject (`NoCredit`).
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
        } else if self.blocking.requests.output || self.blocking.requests.lane {
            Limit::SendBuffer
        } else {
            Limit::ConnectionBytes
        }
    }

    /// Writes a request. Its first frame bypasses the lanes, because request ids must increase on
    /// the wire.
    #[inline]
    fn put_request(
        &mut self,
        subject: u16,
        id: u64,
        body: Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
    ) {
        let deadline_ms = deadline.map_or(0, |deadline| {
            let nanos = deadline.saturating_since(self.now);
            nanos.div_ceil(1_000_000).clamp(1, u32::MAX.into()) as u32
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
                metadata: Box::default(),
                body,
                sent,
            };
            self.output.lanes.push(Key::Request(id), item);
        }
    }

    /// Cancels our request and sends CANCEL. The request keeps its slot in the window until the
    /// peer replies. Returns its token, or `None` if it is already finished or cancelled.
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

    /// Drops a request's unsent fragments and queues CANCEL. It is an ordered frame, so that it
    /// cannot overtake the fragments that are already in the output.
    pub(super) fn put_cancel(&mut self, id: u64) {
        if !self.is_closed() {
            self.output.lanes.remove(Key::Request(id));
            self.output
                .put(Header::new(Kind::Cancel, 0, 0, id), &[], &[]);
            self.statistics.sent.cancels += 1;
        }
    }

    /// Replies to an incoming request. If the request was cancelled, a `Cancelled` fault is sent
    /// instead of the payload, only to free the caller's slot.
    pub fn reply(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        if self.is_closed() {
            return Err(SendError::Closed);
        }
        match self.incoming.status(id) {
            Status::Running => {}
            Status::Cancelled => {
                self.put_fault(id, FaultCode::Cancelled, Retry::Failed, "");
                return Ok(());
            }
            _ => return Err(SendError::Unknown),
        }
        let size = body.size();
        self.check_size(size)?;
        self.statistics.sent.replies.add(size);
        if size > FRAGMENT_BYTES_MAX {
            self.incoming.begin_reply(id);
            self.put_message(
                Key::Reply(id),
                Header::new(Kind::Reply, 0, 0, id),
                &[],
                body,
            );
        } else {
            self.output
                .put(Header::new(Kind::Reply, LAST, 0, id), &[], body.as_slice());
            self.incoming
                .complete(id, self.output.written(), &mut self.held_locally);
        }
        Ok(())
    }

    /// Fails an incoming request. `text` is truncated to 1,024 bytes.
    pub fn fault(
        &mut self,
        id: u64,
        code: FaultCode,
        retry: Retry,
        text: &str,
    ) -> Result<(), SendError> {
        if self.is_closed() {
            return Err(SendError::Closed);
        }
        if !matches!(
            self.incoming.status(id),
            Status::Running | Status::Cancelled
        ) {
            return Err(SendError::Unknown);
        }
        self.put_fault(id, code, retry, text);
        Ok(())
    }

    /// Sends a one-way message.
    #[inline]
    pub fn send(&mut self, subject: u16, body: Body<'_>, metadata: &[u8]) -> Result<(), SendError> {
        let size = body.size();
        self.check_message(subject, size, metadata)?;
        let bytes = size + metadata.len();
        self.check_flow(Flow::Subject(subject), bytes)?;
        let subject = self.assign_number(subject)?;
        self.subjects.spend(subject, bytes, &mut self.held_by_peer);
        self.statistics.sent.sends.add(bytes);
        let header = Header::new(Kind::Send, 0, subject, 0);
        self.put_message(Key::Send(subject), header, metadata, body);
        Ok(())
    }

    /// Writes a message as a single frame. Queues it in its lane instead if it needs fragments, or
    /// if it must follow earlier messages in that lane.
    #[inline]
    pub(super) fn put_message(
        &mut self,
        key: Key,
        header: Header,
        metadata: &[u8],
        body: Body<'_>,
    ) {
        let payload = body.as_slice();
        if payload.len() > FRAGMENT_BYTES_MAX || self.output.lanes.contains(key) {
            return self.queue_message(key, header, metadata, body.into_bytes());
        }
        if metadata.is_empty() {
            return self.output.put(
                Header {
                    flags: LAST,
                    ..header
                },
                &[],
                payload,
            );
        }
        let fields = message_fields(None, None, metadata);
        self.output.put(
            Header {
                flags: LAST | METADATA,
                ..header
            },
            &fields,
            payload,
        );
    }

    #[cold]
    pub(super) fn queue_message(&mut self, key: Key, header: Header, metadata: &[u8], body: Bytes) {
        self.output.lanes.push(
            key,
            Item {
                header,
                metadata: metadata.into(),
                body,
                sent: 0,
            },
        );
    }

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

    pub(super) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// The next bytes to send, or an empty slice if there are none. Control frames come first. The
    /// bytes end at a frame boundary, and exceed `OUTPUT_POLL_BYTES_MAX` only for a single long
    /// frame.
    pub fn poll_output(&mut self, now: Time) -> &[u8] {
        self.now = self.now.max(now);
        if self.output.lanes.bytes() > 0 {
            self.fill_output();
        }
        self.output.chunk()
    }

    fn fill_output(&mut self) {
        let mut ended = Vec::new();
        self.output
            .fill(|header, position| ended.push((header, position)));
        for (header, position) in ended {
            if header.kind == Kind::Reply as u8 {
                self.incoming
                    .complete(header.id, position, &mut self.held_locally);
            } else if header.kind == Kind::StreamEnd as u8 {
                self.note_end_written(header.id);
            }
        }
        if self.output.lanes.is_empty() {
            self.put_confirm();
        }
    }

    /// Marks the bytes last returned by [`poll_output`](Self::poll_output) as sent.
    pub fn consume_output(&mut self) {
        self.output.consume();
        self.note_output_sent();
        self.respond_to_blocked();
    }

    /// The number of bytes waiting to be sent.
    #[inline]
    #[must_use]
    pub const fn output_bytes(&self) -> usize {
        self.output.bytes()
    }
}
