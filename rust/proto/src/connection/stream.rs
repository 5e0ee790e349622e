//! Opens, sends on, ends and resets streams, and handles the peer's frames that open, end or reset
//! them.

use super::Connection;
use super::admit::over_window;
use super::deliver::CompleteMessage;
use super::input::Frame;
use crate::assembly::Key;
use crate::error::{Error, Reason};
use crate::event::{Body, Event, SendError};
use crate::fault::{FaultCode, Retry};
use crate::flow_control::{Flow, Limit, cost};
use crate::frame::{Header, Kind, LAST, METADATA, REFUSED, read_reason, reason_body};
use crate::limits::FRAGMENT_BYTES_MAX;
use crate::request::Admission;
use crate::send_queues::message_fields;
use crate::time::Time;

impl Connection {
    pub(super) fn admit_stream(&mut self, id: u64, bytes: usize) -> Result<bool, Error> {
        if !self.streams.is_theirs(id) {
            return Err(Error::new(
                Reason::BadFrame,
                "a stream is opened under an id of ours",
            ));
        }
        let limits = &self.settings.limits;
        if !self.held_locally.accepts(cost(bytes), limits.shares()) {
            return Err(over_window());
        }
        match self.streams.admit(id, limits.streams_max) {
            Admission::New => {
                self.hold_opening(id, bytes);
                Ok(true)
            }
            Admission::Duplicate => self.drop_unknown_id().map(|()| false),
            Admission::OverWindow => Err(Error::new(
                Reason::OverWindow,
                "more streams than allowed are open",
            )),
        }
    }

    /// Counts the message that opened a stream against the receiver's byte budget for the
    /// connection, until the stream closes.
    fn hold_opening(&mut self, id: u64, bytes: usize) {
        let held = if self.streams.is_theirs(id) {
            &mut self.held_locally
        } else {
            &mut self.held_by_peer
        };
        if let Some(stream) = self.streams.get_mut(id) {
            (stream.opening, stream.opened_at) = (cost(bytes), Some(self.now));
            held.hold_opening(cost(bytes));
        }
    }

    pub(super) fn start_stream(
        &mut self,
        id: u64,
        message: CompleteMessage,
        events: &mut Vec<Event>,
    ) {
        let CompleteMessage {
            subject,
            metadata,
            payload,
            ..
        } = message;
        events.push(Event::StreamOpened {
            id,
            subject,
            deadline: None,
            metadata,
            payload,
        });
    }

    pub(super) fn handle_stream_end(
        &mut self,
        id: u64,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let unfinished = self.assembly.contains(Key::Stream(id));
        let Some(stream) = self.streams.get_mut(id) else {
            return self.drop_unknown_id();
        };
        if stream.peer_ended || unfinished {
            return Err(Error::new(
                Reason::WrongState,
                "a stream ends twice or inside a message",
            ));
        }
        stream.peer_ended = true;
        if !stream.reset_sent {
            events.push(Event::StreamEnd { id });
            events.extend(stream.peer_left.then_some(Event::StreamLeft { id }));
        }
        events.extend(self.unwatch_source(id));
        self.end_laziness(id);
        self.settle_stream(id);
        Ok(())
    }

    pub(super) fn handle_stream_reset(
        &mut self,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let id = frame.header.id;
        let (code, _) = read_reason(frame.body())?;
        let Some(stream) = self.streams.get_mut(id) else {
            return self.handle_late_frame(id);
        };
        let must_notify = !stream.reset_sent;
        if !stream.was_served(self.now) && self.streams.is_theirs(id) {
            self.charge_reset()?;
        }
        // Respond to the peer's reset with our own. If we have already reset the stream, that frame
        // may still be in the stream's send queue, which is dropped below, so it must be written
        // again.
        if must_notify || self.output.queues.contains(Key::Stream(id)) {
            let body = reason_body(FaultCode::Cancelled, "");
            self.output
                .put(Header::new(Kind::StreamReset, 0, 0, id), &[], &body);
        }
        self.assembly.remove(Key::Stream(id));
        self.output.queues.remove(Key::Stream(id));
        self.remove_stream(id);
        self.drop_pending_events(id);
        if must_notify {
            let text = frame.payload(2..frame.len());
            let retry = match frame.header.has(REFUSED) && !self.streams.is_theirs(id) {
                true => Retry::NotStarted,
                false => Retry::Unknown,
            };
            events.push(Event::StreamReset {
                id,
                code,
                retry,
                text,
            });
        }
        Ok(())
    }

    /// Handles STREAM_RESET or CREDIT for a stream that is not open. Such a frame may legitimately
    /// be in flight when the stream closes, so one per stream is tolerated. Any more count against
    /// the rate limit that stops floods of control frames.
    pub(super) fn handle_late_frame(&mut self, id: u64) -> Result<(), Error> {
        if !self.streams.is_past(id) {
            return self.drop_unknown_id();
        }
        self.late_frames += 1;
        if self.late_frames > self.streams.opened() {
            return self.charge_overhead();
        }
        Ok(())
    }

    /// Keeps a stream's queued events from following its reset.
    fn drop_pending_events(&mut self, stream: u64) {
        self.pending.retain(|event| match *event {
            Event::StreamClosed { id } | Event::StreamLazy { id, .. } => id != stream,
            _ => true,
        });
    }

    fn remove_stream(&mut self, id: u64) {
        self.streams
            .remove(id, &mut self.held_by_peer, &mut self.held_locally);
        self.reports.flows.remove(&Flow::Stream(id));
        self.end_relay(id);
        self.unblock(Flow::Stream(id));
        if !self.streams.is_theirs(id) {
            self.wake_openers();
        }
    }

    /// Removes a stream if both sides have ended it, and have returned flow-control credit for all
    /// its messages.
    pub(super) fn settle_stream(&mut self, id: u64) {
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        let must_notify = !stream.reset_sent;
        if stream.is_closed() {
            self.remove_stream(id);
            if must_notify {
                self.pending.push(Event::StreamClosed { id });
            }
        }
    }

    /// Records that our STREAM_END has reached the send buffer, which may be the last condition for
    /// closing the stream.
    pub(super) fn note_end_written(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(id) {
            stream.end_written = true;
            self.settle_stream(id);
        }
    }

    /// Opens a stream on `subject` and returns its id. `body` is sent with the opening frame; it is
    /// limited to 64 KiB and, unlike the stream's messages, is not acknowledged.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "every command that sends takes a Body"
    )]
    pub fn open_stream(
        &mut self,
        now: Time,
        subject: u16,
        body: Body<'_>,
        metadata: &[u8],
    ) -> Result<u64, SendError> {
        self.now = now;
        let payload = body.as_slice();
        self.check_message(subject, payload.len(), metadata)?;
        if payload.len() > FRAGMENT_BYTES_MAX {
            return Err(SendError::Oversize {
                limit: FRAGMENT_BYTES_MAX as u32,
            });
        }
        let bytes = payload.len() + metadata.len();
        self.check_flow(Flow::Opening(subject), bytes)?;
        let subject = self.assign_number(subject)?;
        let Some(id) = self.streams.open(self.peer.streams_max) else {
            return Err(match self.streams.is_freeing_slot() {
                true => self.block_opening(subject, Limit::Streams),
                // `TOO_MANY_STREAMS` in Python's `_broker/refusals.py` matches this name.
                false => SendError::Limit("streams_max"),
            });
        };
        self.hold_opening(id, bytes);
        let flags = LAST | if metadata.is_empty() { 0 } else { METADATA };
        let fields = message_fields(None, None, metadata);
        self.output.put(
            Header::new(Kind::StreamOpen, flags, subject, id),
            &fields,
            payload,
        );
        if let Some(stream) = self.streams.get_mut(id) {
            stream.opening_end = self.output.written();
        }
        Ok(id)
    }

    /// Sends a message on a stream.
    pub fn stream_send(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        if self.is_closed() {
            return Err(SendError::Closed);
        }
        let size = body.size();
        if !self
            .streams
            .get_mut(id)
            .is_some_and(|stream| stream.is_sending())
        {
            return Err(SendError::Unknown);
        }
        self.check_size(size)?;
        self.check_flow(Flow::Stream(id), size)?;
        if let Some(stream) = self.streams.get_mut(id) {
            stream.sent.spend(size, &mut self.held_by_peer);
            stream.is_awaited = false;
        }
        self.statistics.sent.streams.add(size);
        let header = Header::new(Kind::StreamData, 0, 0, id);
        match self.output.is_backed_up() {
            true => self.queue_message(Key::Stream(id), header, &[], body.into_bytes()),
            false => self.put_message(Key::Stream(id), header, &[], body),
        }
        Ok(())
    }

    /// Ends our direction of a stream; the peer may continue to send. No more `StreamCredit` events
    /// are emitted for the stream.
    pub fn stream_finish(&mut self, id: u64) -> Result<(), SendError> {
        if self.is_closed() {
            return Err(SendError::Closed);
        }
        let stream = self
            .streams
            .get_mut(id)
            .filter(|stream| stream.is_sending());
        let stream = stream.ok_or(SendError::Unknown)?;
        stream.finished = true;
        self.end_laziness(id);
        self.unblock(Flow::Stream(id));
        self.flush_credit_stream(id);
        if self.put_last(Header::new(Kind::StreamEnd, 0, 0, id), Vec::new()) {
            self.note_end_written(id);
        }
        Ok(())
    }

    /// Aborts a stream, after sending its pending acknowledgements. If our direction was already
    /// finished, its messages are still delivered. The stream has no further events. Does nothing
    /// if the stream is not open.
    pub fn stream_reset(&mut self, id: u64, code: FaultCode, text: &str) {
        self.put_reset(id, 0, code, text);
    }

    /// Like [`stream_reset`](Self::stream_reset), for a stream of the peer that has caused no work.
    /// The peer learns that a retry is safe (W-97).
    pub fn stream_refuse(&mut self, id: u64, code: FaultCode, text: &str) {
        let is_refusal = self.streams.is_theirs(id)
            && (self.streams.get_mut(id)).is_some_and(|stream| stream.sent.count() == 0);
        self.put_reset(id, if is_refusal { REFUSED } else { 0 }, code, text);
    }

    fn put_reset(&mut self, id: u64, flags: u8, code: FaultCode, text: &str) {
        self.flush_credit_stream(id);
        self.drop_pending_events(id);
        let Some(stream) = self.streams.get_mut(id).filter(|stream| !stream.reset_sent) else {
            return;
        };
        stream.reset_sent = true;
        if !stream.finished {
            self.output.queues.cut_at_fragments(Key::Stream(id));
        }
        if self.is_closed() {
            return;
        }
        self.assembly.remove(Key::Stream(id));
        self.unblock(Flow::Stream(id));
        self.end_relay(id);
        let header = Header::new(Kind::StreamReset, flags, 0, id);
        self.put_last(header, reason_body(code, text));
        self.settle_stream(id);
    }

    /// Queues STREAM_END or STREAM_RESET after the stream's messages. Returns whether the frame
    /// went straight into the send buffer, rather than into the stream's send queue.
    fn put_last(&mut self, header: Header, body: Vec<u8>) -> bool {
        let key = Key::Stream(header.id);
        let is_next = !self.output.queues.contains(key);
        match is_next {
            true => self.output.put(header, &[], &body),
            false => self.queue_message(key, header, &[], body.into()),
        }
        is_next
    }
}
