//! Outgoing requests, replies, one-way messages and GOAWAY.

use bytes::Bytes;

use super::Connection;
use crate::assembly::Key;
use crate::event::{Body, Caller, Event, SendError};
use crate::fault::{FaultCode, Retry};
use crate::flow_control::{Bounds, Flow, Held, Limit, NOBODY, Shares};
use crate::frame::{CONTINUED, Header, Kind, LAST, METADATA, reason_body};
use crate::lanes::{Item, fragment_bytes, message_fields};
use crate::limits::{FRAGMENT_BYTES_MAX, REQUEST_OUTPUT_FACTOR, SUBJECT_NAME_BYTES_MAX};
use crate::metadata;
use crate::request::Work;
use crate::table::Phase;
use crate::time::Time;

impl Connection {
    /// Our number of a subject, announced to the peer on first use. It holds until the next call: a
    /// number that nothing needs any more is given to another name. It is 0 for a name that has to
    /// take the number of another one: it does so when something is sent, and not if that is refused.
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

    /// The number under which something is sent now.
    #[inline]
    pub(super) fn take_number(&mut self, subject: u16) -> Result<u16, SendError> {
        if subject > 0 {
            return Ok(subject);
        }
        let name = self.subjects.take_postponed();
        self.announce(&name)
    }

    fn announce(&mut self, name: &str) -> Result<u16, SendError> {
        let asked = &self.asked;
        let number = self
            .subjects
            .insert(name, self.peer.subjects_max, |number| asked.is_idle(number))
            .ok_or(SendError::Limit("subjects_max"))?;
        self.asked.rename(number);
        if self.unblock(Flow::Subject(number)) | self.unblock(Flow::Opening(number)) {
            self.pending.push(Event::Room { subject: number });
        }
        let header = Header::new(Kind::Subject, 0, number, 0);
        self.output.put(header, &[], name.as_bytes());
        Ok(number)
    }

    /// Whether a message that begins something may be sent at all.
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

    /// Asks the peer. The answer comes as an event with the asker's token. Returns the id for
    /// [`cancel`](Self::cancel).
    pub fn request(
        &mut self,
        now: Time,
        subject: u16,
        body: Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
        asker: impl Into<Caller>,
    ) -> Result<u64, SendError> {
        let asker = asker.into();
        self.now = now;
        let size = body.size();
        self.check_message(subject, size, metadata)?;
        let bytes = size + metadata.len();
        self.check_request_room(asker.caller, subject, size, bytes)?;
        let subject = self.take_number(subject)?;
        let (position, held) = (self.output.written(), &mut self.ours);
        let id = self
            .asked
            .insert(subject, asker, deadline, bytes, position, held);
        self.statistics.sent.requests.add(bytes);
        self.put_request(subject, id, body, deadline, metadata);
        Ok(id)
    }

    #[inline]
    fn check_request_room(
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
        if !self.fits_request(caller, subject, bytes, &self.ours, self.peer.shares()) {
            return Err(self.refuse_request(caller, subject, bytes));
        }
        if size > FRAGMENT_BYTES_MAX && !self.output.lanes.can_start() {
            self.blocking.requests.turn = true;
            return Err(SendError::WouldBlock);
        }
        Ok(())
    }

    /// Asks for credit if that can make room, and says who has to wait.
    fn refuse_request(&mut self, caller: u64, subject: u16, bytes: usize) -> SendError {
        self.blocking.requests.credit = true;
        // It is tried again after every reply, so credit matters only if all else fits.
        let held = Held {
            messages: 0,
            ..self.ours
        };
        if self.fits_request(caller, subject, bytes, &held, self.peer.shares()) {
            self.ask_for_credit();
        }
        self.request_refusal(caller)
    }

    /// Whether this subject, every subject of the caller or everybody has to wait.
    fn request_refusal(&self, caller: u64) -> SendError {
        if self.asked.is_full(self.peer.request_window_count) {
            SendError::WouldBlock
        } else if (self.asked.callers).is_held_back(caller, &self.request_bounds()) {
            SendError::NoShare
        } else {
            SendError::NoCredit
        }
    }

    fn request_bounds(&self) -> Bounds {
        let (window, shares) = (self.peer.request_window_count, self.peer.shares());
        self.asked.bounds(window, &self.ours, shares)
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
        if caller != NOBODY {
            let bounds = self.asked.bounds(window, held, shares);
            return self.asked.callers.fits(caller, subject, bytes, &bounds);
        }
        self.asked.fits(subject, bytes, window, held, shares)
    }

    /// What a queued request on this subject waits for.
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
            &self.ours,
            unlimited,
        ) {
            Limit::RequestCount
        } else if self.blocking.requests.output || self.blocking.requests.turn {
            Limit::SendBuffer
        } else {
            Limit::ConnectionBytes
        }
    }

    /// The first frame goes into the output at once, so that ids ascend on the wire.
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

    /// Cancels our request: nobody waits any more, and the peer is told. Its place in the window
    /// stays taken until the peer has answered. Returns the token, or `None` when nobody waited.
    pub fn cancel(&mut self, now: Time, id: u64) -> Option<u64> {
        self.now = now;
        let token = self.asked.forget(id)?;
        self.put_cancel(id);
        Some(token)
    }

    /// Tells the peer that nobody waits for any answer: this side is about to close. Who waits is
    /// told by [`take_outstanding`](Self::take_outstanding).
    pub fn cancel_all(&mut self, now: Time) {
        self.now = now;
        for id in self.asked.waiting_ids() {
            self.put_cancel(id);
        }
    }

    /// CANCEL keeps its place behind what was sent of the request, and nothing of it follows.
    pub(super) fn put_cancel(&mut self, id: u64) {
        if !self.is_closed() {
            self.output.lanes.remove(Key::Request(id));
            self.output
                .put(Header::new(Kind::Cancel, 0, 0, id), &[], &[]);
            self.statistics.sent.cancels += 1;
        }
    }

    /// Answers a request of the peer. If nobody waits any more, only that it ended is told.
    pub fn reply(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        if self.is_closed() {
            return Err(SendError::Closed);
        }
        match self.taken.work(id) {
            Work::Running => {}
            Work::Cancelled => {
                self.put_fault(id, FaultCode::Cancelled, Retry::Failed, "");
                return Ok(());
            }
            _ => return Err(SendError::Unknown),
        }
        let size = body.size();
        self.check_size(size)?;
        self.statistics.sent.replies.add(size);
        if size > FRAGMENT_BYTES_MAX {
            self.taken.begin_answer(id);
            self.put_message(
                Key::Reply(id),
                Header::new(Kind::Reply, 0, 0, id),
                &[],
                body,
            );
        } else {
            self.output
                .put(Header::new(Kind::Reply, LAST, 0, id), &[], body.as_slice());
            self.taken
                .answer(id, self.output.written(), &mut self.theirs);
        }
        Ok(())
    }

    /// Answers a request of the peer with a failure. `text` is cut at 1,024 bytes.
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
        if !matches!(self.taken.work(id), Work::Running | Work::Cancelled) {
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
        let subject = self.take_number(subject)?;
        self.subjects.spend(subject, bytes, &mut self.ours);
        self.statistics.sent.sends.add(bytes);
        let header = Header::new(Kind::Send, 0, subject, 0);
        self.put_message(Key::Send(subject), header, metadata, body);
        Ok(())
    }

    /// Writes a message in one frame, or leaves it to its lane when it has more or when the lane
    /// holds earlier ones.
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

    /// Takes nothing new from now on; what is in flight goes on.
    pub fn goaway(&mut self, code: FaultCode, text: &str) {
        if matches!(self.phase, Phase::Leaving | Phase::Closed) || self.goaway_held.is_some() {
            return;
        }
        let body = reason_body(code, text);
        if self.greeted {
            self.put_goaway(&body);
        } else {
            self.goaway_held = Some(body);
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// The next bytes to send, control frames first. They end at a frame's end and are
    /// `OUTPUT_LENT_BYTES_MAX` at most, or one frame. Empty means that nothing waits.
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
                self.taken.answer(header.id, position, &mut self.theirs);
            } else if header.kind == Kind::StreamEnd as u8 {
                self.note_end_written(header.id);
            }
        }
        if self.output.lanes.is_empty() {
            self.put_confirm();
        }
    }

    /// The bytes that [`poll_output`](Self::poll_output) gave last are on their way.
    pub fn consume_output(&mut self) {
        self.output.consume();
        self.note_output_taken();
        self.answer_blocked();
    }

    /// Bytes that wait to be sent.
    #[inline]
    #[must_use]
    pub const fn output_bytes(&self) -> usize {
        self.output.bytes()
    }
}
