//! Parses the bytes received on a ZT/1 connection: the preface, then frames, with fast paths for
//! the common ones.

use std::ops::Range;

use super::Connection;
use crate::assembly::Key;
use crate::buffer::Reader;
use crate::error::{Error, Reason, TRUNCATED};
use crate::event::{Event, Payload, SendError};
use crate::frame::{Header, Kind, LAST, LAZY, LEAVE, PREFACE};
use crate::limits::{
    FRAGMENT_BYTES_MAX, FRAME_BODY_BYTES_MAX, HEADER_BYTES, INPUT_BYTES_MAX, PREFACE_BYTES,
};
use crate::request::Admission;
use crate::table::{self, Phase, Verdict};
use crate::time::Time;

const REQUEST: u8 = Kind::Request as u8;
const REPLY: u8 = Kind::Reply as u8;
const SEND: u8 = Kind::Send as u8;

/// A complete frame in the input buffer.
#[derive(Clone, Copy)]
pub(super) struct Frame<'a> {
    pub(super) header: Header,
    input: &'a [u8],
    start: usize,
}

impl<'a> Frame<'a> {
    /// The length of the body in bytes.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.header.length as usize
    }

    #[inline]
    pub(super) fn body(&self) -> &'a [u8] {
        &self.input[self.start..self.start + self.len()]
    }

    /// A range of the body, as a payload that refers to the input without copying.
    #[inline]
    pub(super) fn payload(&self, part: Range<usize>) -> Payload {
        Payload::from(self.start + part.start..self.start + part.end)
    }
}

impl Connection {
    /// Parses received bytes, appends the resulting events, and returns the number of bytes
    /// consumed.
    ///
    /// The next call's `input` must start with the unconsumed rest. That is less than one frame,
    /// unless parsing stopped early: at `events_max` events, or after a batch of
    /// [`REQUEST_BATCH_MAX`](crate::limits::REQUEST_BATCH_MAX) requests. The events' payloads may
    /// refer to this `input`.
    pub fn handle_input(
        &mut self,
        now: Time,
        input: &[u8],
        events: &mut Vec<Event>,
        events_max: usize,
    ) -> Result<usize, Error> {
        if self.phase == Phase::Closed {
            return Ok(input.len());
        }
        self.now = now;
        let input = &input[..input.len().min(INPUT_BYTES_MAX)];
        self.liveness.note_input(now, input.len());
        events.append(&mut self.pending);
        let (assembly, postponed) = (&self.assembly, &self.postponed);
        self.peer_subjects.begin_input(|subject| {
            let mut waiting = postponed.values();
            assembly.has_subject(subject) || waiting.any(|request| request.subject == subject)
        });
        let result = self.read(input, events, events_max);
        match &result {
            Ok(_) => self.push_pending_events(events),
            Err(error) => self.fail(error),
        }
        result
    }

    /// Handles a clean end of input. `leftover` is the number of received bytes that were not
    /// consumed. The peer's running requests can still be replied to (W-56).
    pub fn handle_end(
        &mut self,
        now: Time,
        leftover: usize,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        if self.phase == Phase::Closed {
            return Ok(());
        }
        self.now = now;
        let result = self.check_end(leftover);
        match &result {
            Ok(()) => {
                self.input_ended = true;
                self.liveness.end(now);
                self.refusal = Some(SendError::Closed);
                self.push_pending_events(events);
            }
            Err(error) => self.fail(error),
        }
        result
    }

    fn check_end(&self, leftover: usize) -> Result<(), Error> {
        if leftover > 0 || !self.assembly.is_empty() {
            return Err(Error::new(Reason::Truncated, TRUNCATED));
        }
        if !self.hello_received {
            return Err(Error::new(Reason::NoHello, "the input ends before HELLO"));
        }
        Ok(())
    }

    fn read(
        &mut self,
        input: &[u8],
        events: &mut Vec<Event>,
        events_max: usize,
    ) -> Result<usize, Error> {
        let mut at = self.read_preface(input)?;
        let mut partial = self.preface_due;
        let begun = self.incoming.begun();
        while !partial && events.len() < self.events_max(self.incoming.begun() - begun, events_max)
        {
            let Some(frame) = self.next_frame(input, at)? else {
                partial = true;
                break;
            };
            at = frame.start + frame.len();
            self.handle_frame(frame, events)?;
        }
        self.statistics.received.wire_bytes += at as u64;
        self.liveness
            .note_parsed(self.now, input.len() - at, partial, at > 0);
        match partial && at < input.len() || !self.assembly.is_empty() {
            true => self.report_partial_input(),
            false => self.note_complete_input(),
        }
        Ok(at)
    }

    fn read_preface(&mut self, input: &[u8]) -> Result<usize, Error> {
        if !self.preface_due {
            return Ok(0);
        }
        if input
            .iter()
            .zip(&PREFACE)
            .any(|(byte, expected)| byte != expected)
        {
            return Err(Error::new(
                Reason::BadPreface,
                "the first bytes are not ZT/1",
            ));
        }
        self.preface_due = input.len() < PREFACE_BYTES;
        Ok(if self.preface_due { 0 } else { PREFACE_BYTES })
    }

    #[inline]
    fn next_frame<'a>(&self, input: &'a [u8], at: usize) -> Result<Option<Frame<'a>>, Error> {
        let Some(bytes) = input[at..].first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let header = Header::from_bytes(bytes);
        let (start, length) = (at + HEADER_BYTES, header.length as usize);
        if length > FRAME_BODY_BYTES_MAX {
            return Err(Error::new(
                Reason::Oversize,
                "a frame exceeds the maximum length",
            ));
        }
        if input.len() - start < length {
            self.check_header(&header)?;
            return Ok(None);
        }
        Ok(Some(Frame {
            header,
            input,
            start,
        }))
    }

    /// Validates a frame by its header alone, and returns whether the connection's current state
    /// requires processing or ignoring the frame.
    fn check_header(&self, header: &Header) -> Result<Verdict, Error> {
        let verdict = table::decide(self.phase, header.kind);
        match (verdict, Kind::from_wire(header.kind)) {
            (Verdict::Unknown, _) => Err(Error::new(
                Reason::UnknownFrame,
                "a critical frame type is not defined",
            )),
            (Verdict::Refuse, _) => Err(Error::new(
                Reason::WrongState,
                "a frame type is not allowed in this state",
            )),
            (Verdict::Accept, Some(kind)) => table::check_fields(kind, header).map(|()| verdict),
            _ => Ok(verdict),
        }
    }

    /// Handles one frame. Single-frame messages without metadata try a fast path first. If one of
    /// its checks fails, the general path handles the frame and reports the precise error.
    #[inline]
    fn handle_frame(&mut self, frame: Frame<'_>, events: &mut Vec<Event>) -> Result<(), Error> {
        let header = frame.header;
        let common = header.flags == LAST && self.phase == Phase::Open;
        if common && frame.len() <= FRAGMENT_BYTES_MAX {
            let handled = match header.kind {
                SEND => self.try_fast_send(frame, events),
                REPLY => self.try_fast_reply(frame, events),
                REQUEST if !self.must_postpone() => self.try_fast_request(frame, events),
                _ => false,
            };
            if handled {
                return Ok(());
            }
        }
        self.handle_checked(frame, events)
    }

    #[inline]
    fn try_fast_send(&mut self, frame: Frame<'_>, events: &mut Vec<Event>) -> bool {
        let (Header { subject, id, .. }, bytes) = (frame.header, frame.len());
        let limits = &self.settings.limits;
        let (window, shares) = (limits.subject_window(), limits.shares());
        let Some(subject) = self.peer_subjects.get_mut(subject) else {
            return false;
        };
        if id != 0 || bytes == 0 || !self.assembly.is_empty() {
            return false;
        }
        let credit = &mut subject.credit;
        if !credit.charge(bytes, window, &mut self.held_locally, shares) {
            return false;
        }
        let subject = subject.key;
        self.statistics.received.sends.add(bytes);
        events.push(Event::Send {
            subject,
            metadata: None,
            payload: frame.payload(0..bytes),
        });
        true
    }

    #[inline]
    fn try_fast_reply(&mut self, frame: Frame<'_>, events: &mut Vec<Event>) -> bool {
        let Header { subject, id, .. } = frame.header;
        if subject != 0
            || !self.assembly.is_empty()
            || self.output.queues.contains(Key::Request(id))
        {
            return false;
        }
        let Some(waiting) = self.outgoing.complete(id, &mut self.held_by_peer) else {
            return false;
        };
        self.statistics.received.replies.add(frame.len());
        match waiting {
            Some(token) => events.push(Event::Reply {
                token,
                payload: frame.payload(0..frame.len()),
            }),
            None => self.statistics.late_answers += 1,
        }
        true
    }

    #[inline]
    fn try_fast_request(&mut self, frame: Frame<'_>, events: &mut Vec<Event>) -> bool {
        let Header { subject, id, .. } = frame.header;
        let Some(deadline_ms) = Reader::new(frame.body()).u32() else {
            return false;
        };
        let Some(subject) = self.peer_subjects.get(subject).map(|subject| subject.key) else {
            return false;
        };
        let bytes = frame.len() - 4;
        if self.allocate_slot(id, bytes) != Admission::New {
            return false;
        }
        let deadline = self.deadline(deadline_ms);
        self.incoming.start(id, deadline);
        self.statistics.received.requests.add(bytes);
        let payload = frame.payload(4..frame.len());
        events.push(Event::Request {
            id,
            subject,
            deadline,
            metadata: None,
            payload,
        });
        true
    }

    pub(super) fn deadline(&self, deadline_ms: u32) -> Option<Time> {
        (deadline_ms != 0).then(|| self.now.after_millis(deadline_ms.into()))
    }

    fn handle_checked(&mut self, frame: Frame<'_>, events: &mut Vec<Event>) -> Result<(), Error> {
        let verdict = self.check_header(&frame.header)?;
        match (verdict, Kind::from_wire(frame.header.kind)) {
            (Verdict::Skip, _) if (frame.header.kind, frame.len()) == (LAZY, 1) => {
                self.handle_lazy(frame)
            }
            (Verdict::Skip, _) if (frame.header.kind, frame.len()) == (LEAVE, 0) => {
                self.handle_leave(frame.header.id, events)
            }
            (Verdict::Skip, _) => {
                self.handle_skippable(frame, events);
                self.charge_overhead()
            }
            (Verdict::Accept, Some(kind)) => self.dispatch(kind, frame, events),
            _ => Ok(()),
        }
    }

    fn dispatch(
        &mut self,
        kind: Kind,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        match kind {
            Kind::Hello => self.handle_hello(frame, events),
            Kind::Subject => self.handle_subject(frame, events),
            Kind::Request | Kind::Reply | Kind::Send | Kind::StreamOpen | Kind::StreamData => {
                self.handle_message(kind, frame, events)
            }
            Kind::Fault => self.handle_fault(frame, events),
            Kind::Cancel => self.handle_cancel(frame.header.id, events),
            Kind::StreamEnd => self.handle_stream_end(frame.header.id, events),
            Kind::StreamReset => self.handle_stream_reset(frame, events),
            Kind::Credit => self.handle_credit(frame, events),
            Kind::Ping => self.handle_ping(frame),
            Kind::Pong => self.handle_pong(frame),
            Kind::GoAway => self.handle_goaway(frame, events),
            Kind::Confirm => self.handle_confirm(frame),
            Kind::Blocked => self.handle_blocked(events),
        }
    }
}
