//! The general path for incoming messages: parses first and continuation fragments.

use std::ops::Range;

use super::Connection;
use super::deliver::CompleteMessage;
use super::input::Frame;
use crate::assembly::{Key, Message};
use crate::buffer::Reader;
use crate::error::{Error, Reason};
use crate::event::{Event, Metadata, Payload};
use crate::frame::{CONTINUED, Header, Kind, LAST, METADATA};
use crate::limits::{FRAGMENT_BYTES_MAX, FRAGMENT_BYTES_MIN};
use crate::metadata;
use crate::time::Time;

/// The parsed fields of a message's first frame, which may be its only one.
pub(super) struct FirstFragment {
    deadline: Option<Time>,
    /// The payload length of the whole message.
    total: usize,
    metadata: Range<usize>,
    payload: Range<usize>,
}

impl FirstFragment {
    /// The size that the message counts in its flow-control window: payload plus metadata.
    pub(super) fn bytes(&self) -> usize {
        self.total + self.metadata.len()
    }
}

pub(super) fn key_of(kind: Kind, header: &Header) -> Key {
    match kind {
        Kind::Request => Key::Request(header.id),
        Kind::Reply => Key::Reply(header.id),
        Kind::Send => Key::Send(header.subject),
        _ => Key::Stream(header.id),
    }
}

impl Connection {
    /// Handles a fragment, or a single-frame message that the fast path did not accept.
    pub(super) fn handle_message(
        &mut self,
        kind: Kind,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        if frame.header.has(CONTINUED) {
            return self.handle_continuation(kind, frame, events);
        }
        let first = self.read_first(kind, &frame)?;
        let subject = self.find_subject(kind, frame.header.subject)?;
        if !self.admit(kind, &frame.header, &first)? {
            return Ok(());
        }
        if frame.header.has(LAST) {
            let is_kept = kind == Kind::Request && self.must_postpone();
            let complete = CompleteMessage {
                subject,
                deadline: first.deadline,
                metadata: block(&frame, &first),
                payload: match is_kept {
                    true => Payload::Whole(frame.body()[first.payload].to_vec().into()),
                    false => frame.payload(first.payload),
                },
            };
            return self.deliver(kind, frame.header.id, complete, events);
        }
        self.begin(kind, &frame, &first, subject)
    }

    /// Translates the peer's subject number to the local key by which events refer to that subject.
    /// Replies and stream messages have no subject, and get 0.
    fn find_subject(&self, kind: Kind, number: u16) -> Result<u16, Error> {
        if matches!(kind, Kind::Reply | Kind::StreamData) {
            return Ok(0);
        }
        let subject = self.peer_subjects.get(number);
        let unknown = || Error::new(Reason::BadSubject, "a subject was not announced");
        subject.map(|subject| subject.key).ok_or_else(unknown)
    }

    fn begin(
        &mut self,
        kind: Kind,
        frame: &Frame<'_>,
        first: &FirstFragment,
        subject: u16,
    ) -> Result<(), Error> {
        let payload = &frame.body()[first.payload.clone()];
        let memory = self.spares.take(first.total);
        let mut message = Message::new(first.total, memory, payload, self.now);
        message.received_before = self.statistics.received.wire_bytes;
        message.subject = subject;
        message.deadline = first.deadline;
        message.metadata = block(frame, first);
        self.assembly.begin(key_of(kind, &frame.header), message)
    }

    fn read_first(&self, kind: Kind, frame: &Frame<'_>) -> Result<FirstFragment, Error> {
        let mut reader = Reader::new(frame.body());
        let fields = self.read_fields(kind, &frame.header, &mut reader);
        let (deadline_ms, total, metadata_bytes) = fields
            .ok_or_else(|| Error::new(Reason::BadFrame, "a message is cut before its payload"))?;
        let rest = reader.rest().len();
        if metadata_bytes > rest {
            return Err(Error::new(
                Reason::BadFrame,
                "metadata is longer than its frame",
            ));
        }
        let start = frame.len() - rest;
        let payload = start + metadata_bytes..frame.len();
        let first = FirstFragment {
            deadline: self.deadline(deadline_ms),
            total: total.unwrap_or(payload.len()),
            metadata: start..payload.start,
            payload,
        };
        self.check_first(frame, &first)?;
        Ok(first)
    }

    /// Reads the fields before the payload: the deadline in milliseconds, the total length if more
    /// fragments follow, and the metadata length. Returns `None` if the frame is too short.
    fn read_fields(
        &self,
        kind: Kind,
        header: &Header,
        reader: &mut Reader<'_>,
    ) -> Option<(u32, Option<usize>, usize)> {
        let deadline_ms = if kind == Kind::Request {
            reader.u32()?
        } else {
            0
        };
        let total = if header.has(LAST) {
            None
        } else {
            Some(reader.u32()? as usize)
        };
        let metadata_bytes = if header.has(METADATA) {
            reader.u16()?.into()
        } else {
            0
        };
        Some((deadline_ms, total, metadata_bytes))
    }

    fn check_first(&self, frame: &Frame<'_>, first: &FirstFragment) -> Result<(), Error> {
        let limits = &self.settings.limits;
        check_fragment(first.payload.len(), frame.header.has(LAST))?;
        if first.total > limits.message_bytes_max as usize {
            return Err(Error::new(
                Reason::Oversize,
                "a message is longer than allowed",
            ));
        }
        if !frame.header.has(LAST) && first.total <= first.payload.len() {
            return Err(Error::new(
                Reason::BadFrame,
                "a message with more fragments has none left",
            ));
        }
        if first.metadata.len() > limits.metadata_bytes_max as usize {
            return Err(Error::new(
                Reason::Oversize,
                "metadata is longer than allowed",
            ));
        }
        let block = &frame.body()[first.metadata.clone()];
        if frame.header.has(METADATA) && !metadata::is_well_formed(block) {
            return Err(Error::new(
                Reason::BadFrame,
                "metadata is not a list of pairs",
            ));
        }
        Ok(())
    }

    fn handle_continuation(
        &mut self,
        kind: Kind,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let (key, last) = (key_of(kind, &frame.header), frame.header.has(LAST));
        check_fragment(frame.len(), last)?;
        if !self.assembly.contains(key) {
            return self.handle_stray_fragment(kind, frame.header.id);
        }
        let Some(message) = self.assembly.extend(key, frame.body(), last)? else {
            return Ok(());
        };
        let complete = CompleteMessage {
            subject: message.subject,
            deadline: message.deadline,
            metadata: message.metadata,
            payload: Payload::Whole(self.spares.share(message.bytes, self.now)),
        };
        self.deliver(kind, frame.header.id, complete, events)
    }

    /// Handles a continuation fragment for which no message is being reassembled. The fragment is
    /// ignored if we may have discarded the start of its message, as after a reset; otherwise it is
    /// a protocol error.
    fn handle_stray_fragment(&mut self, kind: Kind, id: u64) -> Result<(), Error> {
        let nothing = || Error::new(Reason::BadFrame, "a fragment continues no message");
        match kind {
            Kind::Request => self.drop_unknown_id(),
            Kind::Reply if !self.outgoing.contains(id) => self.drop_unknown_id(),
            Kind::StreamData => match self.streams.get_mut(id) {
                Some(stream) if stream.reset_sent && !stream.peer_ended => Ok(()),
                Some(_) => Err(nothing()),
                None => self.drop_unknown_id(),
            },
            _ => Err(nothing()),
        }
    }
}

fn block(frame: &Frame<'_>, first: &FirstFragment) -> Option<Metadata> {
    let block = &frame.body()[first.metadata.clone()];
    (!block.is_empty()).then(|| Metadata::from(block))
}

fn check_fragment(payload: usize, last: bool) -> Result<(), Error> {
    if payload > FRAGMENT_BYTES_MAX {
        return Err(Error::new(
            Reason::Oversize,
            "a fragment is longer than 64 KiB",
        ));
    }
    if !last && payload < FRAGMENT_BYTES_MIN {
        return Err(Error::new(
            Reason::BadFrame,
            "a fragment before the last is below 4 KiB",
        ));
    }
    Ok(())
}
