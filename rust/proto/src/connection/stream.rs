//! Streams: the frames that open and end them, and the commands.

use bytes::Bytes;

use super::Connection;
use super::admit::over_window;
use super::deliver::Arrived;
use super::input::Frame;
use crate::assembly::Key;
use crate::credit::cost;
use crate::error::{Error, Reason};
use crate::event::{Body, Event, SendError};
use crate::fault::FaultCode;
use crate::frame::{Header, Kind, LAST, METADATA, read_reason, reason_body};
use crate::lanes::{Item, message_fields};
use crate::limits::FRAGMENT_BYTES_MAX;
use crate::request::Admission;
use crate::room::Refused;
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
        if !self.theirs.takes(cost(bytes), limits.shares()) {
            return Err(over_window());
        }
        match self.streams.admit(id, limits.streams_max) {
            Admission::New => {
                self.hold_opening(id, bytes);
                Ok(true)
            }
            Admission::Duplicate => self.ignore().map(|()| false),
            Admission::OverWindow => Err(Error::new(
                Reason::OverWindow,
                "more streams than allowed are open",
            )),
        }
    }

    /// What a stream is opened with counts for as long as the stream is there.
    fn hold_opening(&mut self, id: u64, bytes: usize) {
        let held = if self.streams.is_theirs(id) {
            &mut self.theirs
        } else {
            &mut self.ours
        };
        if let Some(stream) = self.streams.get_mut(id) {
            stream.opening = cost(bytes);
            held.messages += cost(bytes);
        }
    }

    pub(super) fn start_stream(&mut self, id: u64, arrived: Arrived, events: &mut Vec<Event>) {
        let Arrived {
            subject,
            metadata,
            payload,
            ..
        } = arrived;
        events.push(Event::StreamOpened {
            id,
            subject,
            deadline: None,
            metadata,
            payload,
        });
    }

    pub(super) fn take_stream_end(
        &mut self,
        id: u64,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let unfinished = self.assembly.contains(Key::Stream(id));
        let Some(stream) = self.streams.get_mut(id) else {
            return self.ignore();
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
        }
        self.settle_stream(id);
        Ok(())
    }

    pub(super) fn take_stream_reset(
        &mut self,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let id = frame.header.id;
        let (code, _) = read_reason(frame.body())?;
        if self.streams.is_theirs(id) {
            self.spend_reset()?;
        }
        let Some(stream) = self.streams.get_mut(id) else {
            return self.take_late(id);
        };
        let told = !stream.reset_sent;
        if told {
            let body = reason_body(FaultCode::Cancelled, "");
            self.output
                .put(Header::new(Kind::StreamReset, 0, 0, id), &[], &body);
        }
        self.drop_stream_messages(id);
        self.remove_stream(id);
        if told {
            let text = frame.payload(2..frame.len());
            events.push(Event::StreamReset { id, code, text });
        }
        Ok(())
    }

    /// A reset or a repeated credit may cross the end of its stream; more than one for each stream
    /// carry nothing.
    pub(super) fn take_late(&mut self, id: u64) -> Result<(), Error> {
        if !self.streams.is_past(id) {
            return self.ignore();
        }
        self.late_frames += 1;
        if self.late_frames > self.streams.opened() {
            return self.spend_overhead();
        }
        Ok(())
    }

    fn drop_stream_messages(&mut self, id: u64) {
        self.assembly.remove(Key::Stream(id));
        self.output.lanes.remove(Key::Stream(id));
    }

    fn remove_stream(&mut self, id: u64) {
        self.streams.remove(id, &mut self.ours, &mut self.theirs);
        self.room.forget_stream(id);
    }

    /// Frees the stream once neither side will say anything more of it.
    pub(super) fn settle_stream(&mut self, id: u64) {
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        let told = !stream.reset_sent;
        if stream.is_closed() {
            self.remove_stream(id);
            if told {
                self.pending.push(Event::StreamClosed { id });
            }
        }
    }

    /// The last frame of a stream's lane was written.
    pub(super) fn note_end_written(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(id) {
            stream.end_written = true;
            self.settle_stream(id);
        }
    }

    /// Opens a stream of ours on one of our subjects. The message it is opened with has at most
    /// 64 KiB and is not acknowledged.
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
        if !self.ours.has_room(0, cost(bytes), self.peer.shares()) {
            self.wait_for_credit(Refused::Opening(subject), bytes);
            return Err(SendError::NoCredit);
        }
        let subject = self.take_number(subject)?;
        let Some(id) = self.streams.open(self.peer.streams_max) else {
            return Err(SendError::Limit("streams_max"));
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
        let size = body.as_slice().len();
        self.check_stream_room(id, size)?;
        if let Some(stream) = self.streams.get_mut(id) {
            stream.sent.spend(size, &mut self.ours);
        }
        self.statistics.sent.streams.add(size);
        let header = Header::new(Kind::StreamData, 0, 0, id);
        self.put_message(Key::Stream(id), header, &[], body);
        Ok(())
    }

    fn check_stream_room(&mut self, id: u64, size: usize) -> Result<(), SendError> {
        let (limit, window) = (self.peer.message_bytes_max, self.peer.stream_window());
        let stream = self
            .streams
            .get_mut(id)
            .filter(|stream| stream.is_sending());
        let stream = stream.ok_or(SendError::Unknown)?;
        if size > limit as usize {
            return Err(SendError::Oversize { limit });
        }
        let shares = self.peer.shares();
        if !stream.fits(size, window, &self.ours, shares) {
            self.wait_for_credit(Refused::Stream(id), size);
            return Err(SendError::NoCredit);
        }
        if self.output.bytes() >= self.settings.limits.output_bytes_high {
            self.room.wait_for_output(Refused::Stream(id));
            return Err(SendError::WouldBlock);
        }
        Ok(())
    }

    /// Our side of a stream is complete; the peer's goes on. Nobody is told of room on it any more.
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
        self.room.forget_stream(id);
        let header = Header::new(Kind::StreamEnd, 0, 0, id);
        if self.output.lanes.contains(Key::Stream(id)) {
            let body = Bytes::new();
            let item = Item {
                header,
                metadata: Box::default(),
                body,
                sent: 0,
            };
            self.output.lanes.push(Key::Stream(id), item);
        } else {
            self.output.put(header, &[], &[]);
            self.note_end_written(id);
        }
        Ok(())
    }

    /// Gives a stream up, both ways. Nothing more is said of it; a stream that is gone is left
    /// alone.
    pub fn stream_reset(&mut self, id: u64, code: FaultCode, text: &str) {
        self.pending
            .retain(|event| *event != Event::StreamClosed { id });
        let Some(stream) = self.streams.get_mut(id).filter(|stream| !stream.reset_sent) else {
            return;
        };
        stream.reset_sent = true;
        if self.is_closed() {
            return;
        }
        self.drop_stream_messages(id);
        self.room.forget_stream(id);
        let body = reason_body(code, text);
        self.output
            .put(Header::new(Kind::StreamReset, 0, 0, id), &[], &body);
        self.settle_stream(id);
    }

    /// The application has consumed `count` messages of a stream with `bytes` of payload. The
    /// peer is told when half the window is consumed, and when nothing is left to consume. Bytes
    /// may be released ahead of their messages, which the peer is told only if it asks (W-31).
    pub fn release_stream(&mut self, id: u64, count: u32, bytes: u64) {
        let window = self.settings.limits.stream_window();
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        stream.received.release(count.into(), bytes);
        if stream.received.is_idle() || count > 0 && stream.received.is_due(window) {
            self.flush_credit_stream(id);
        } else {
            self.answer_blocked();
        }
    }

    /// The application waits for the next message of a stream. The peer learns what has been
    /// consumed and, if it lacks credit, that a reader waits.
    pub fn await_stream(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(id) {
            stream.note_demand();
        }
        match self.is_asked {
            true => self.report_stream(id),
            false => self.flush_credit_stream(id),
        }
    }

    /// Tells a peer that lacks credit all that is new about a stream.
    pub(super) fn report_stream(&mut self, id: u64) {
        self.flush_credit_stream(id);
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        if stream.opening_end > self.output.taken() {
            self.owes_report = true;
        } else if let Some(total) = stream.report_demand() {
            self.put_credit(0, id, total);
        }
    }

    /// Tells the peer now what has been consumed on a stream.
    pub fn flush_credit_stream(&mut self, id: u64) {
        let window = self.settings.limits.stream_window();
        let Some(stream) = self.streams.get_mut(id).filter(|stream| !stream.reset_sent) else {
            return;
        };
        if let Some(total) = stream.received.report(window, &mut self.theirs) {
            self.put_credit(0, id, total);
            self.settle_stream(id);
        }
    }
}
