//! Parses the bytes received on a Zeebe connection: the handshake, decompression and framing.

use super::heartbeat;
use super::wire::{self, Head, Kind};
use super::{Connection, Stage};
use crate::buffer::{append, release};
use crate::error::{Error, Reason, TRUNCATED};
use crate::event::{Event, Payload};
use crate::limits::{INPUT_BYTES_MAX, ZEEBE_GATHER_BYTES, ZEEBE_HANDSHAKE_BYTES};
use crate::table::Role;
use crate::time::Time;

pub(super) const WRONG_DIRECTION: &str =
    "only a dialer sends requests, and only a listener replies";

/// A frame whose head was consumed, but whose payload or tail (the subject or status) is
/// incomplete.
#[derive(Debug)]
pub(super) struct Partial {
    head: Head,
    /// The payload received so far. It stays empty if the frame is being discarded.
    bytes: Vec<u8>,
    /// The number of payload bytes received, including discarded ones.
    received_bytes: usize,
    is_wanted: bool,
}

impl Partial {
    /// The size of the buffer that the complete payload needs; 0 if the frame is being discarded.
    pub(super) fn announced(&self) -> u64 {
        if self.is_wanted {
            self.head.length as u64
        } else {
            0
        }
    }
}

/// Bytes to parse. Payloads can refer to them without a copy only if they are the caller's input
/// buffer, as opposed to decompressed data.
#[derive(Clone, Copy)]
struct Source<'a> {
    bytes: &'a [u8],
    is_input: bool,
}

/// A received payload.
pub(super) enum Received<'a> {
    /// A payload at offset `start` of the bytes being parsed.
    Here {
        bytes: &'a [u8],
        start: usize,
        is_input: bool,
    },
    /// A payload that was collected from several inputs.
    Gathered(Vec<u8>),
}

impl Received<'_> {
    pub(super) fn as_slice(&self) -> &[u8] {
        match self {
            Self::Here { bytes, .. } => bytes,
            Self::Gathered(bytes) => bytes,
        }
    }

    #[inline]
    pub(super) fn into_payload(self) -> Payload {
        match self {
            Self::Here {
                bytes,
                start,
                is_input: true,
            } => Payload::from(start..start + bytes.len()),
            Self::Here { bytes, .. } => Payload::Whole(bytes.to_vec().into()),
            Self::Gathered(bytes) => Payload::Whole(bytes.into()),
        }
    }
}

impl Connection {
    /// Parses received bytes, appends the resulting events, and returns the number of bytes
    /// consumed.
    ///
    /// The next call's `input` must start with the unconsumed rest. That is less than one frame,
    /// unless parsing stopped at `events_max` events or the window is [full](Self::is_full). The
    /// events' payloads may refer to this `input`.
    pub fn handle_input(
        &mut self,
        now: Time,
        input: &[u8],
        events: &mut Vec<Event>,
        events_max: usize,
    ) -> Result<usize, Error> {
        if self.stage == Stage::Closed {
            return Ok(input.len());
        }
        self.now = now;
        let input = &input[..input.len().min(INPUT_BYTES_MAX)];
        self.liveness.pause(now, false);
        self.liveness.note_input(now, input.len());
        self.incoming.decide();
        let result = self.read(input, events, events_max);
        self.liveness.pause(now, self.full);
        match &result {
            Ok(_) => self.push_pending_events(events),
            Err(_) => self.fail(),
        }
        result
    }

    /// Handles a clean end of input. `leftover` is the number of received bytes that were not
    /// consumed. The peer's running requests can still be replied to.
    pub fn handle_end(
        &mut self,
        now: Time,
        leftover: usize,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        if self.stage == Stage::Closed {
            return Ok(());
        }
        self.now = now;
        let result = self.check_end(leftover);
        match &result {
            Ok(()) => {
                self.input_ended = true;
                self.liveness.end();
                self.push_pending_events(events);
            }
            Err(_) => self.fail(),
        }
        result
    }

    fn check_end(&self, leftover: usize) -> Result<(), Error> {
        if self.stage == Stage::Handshaking {
            let detail = match self.role {
                Role::Dialer => {
                    "the listener closed without a Zeebe handshake: it may belong to another \
                     cluster, expect TLS, or not speak Zeebe"
                }
                Role::Acceptor => "the input ends before the Zeebe handshake",
            };
            return Err(Error::new(Reason::NoHello, detail));
        }
        if leftover > 0 || self.partial.is_some() || !self.decompressed.is_empty() {
            return Err(Error::new(Reason::Truncated, TRUNCATED));
        }
        Ok(())
    }

    fn read(&mut self, input: &[u8], events: &mut Vec<Event>, max: usize) -> Result<usize, Error> {
        let mut at = self.read_handshake(input, events)?;
        if self.stage == Stage::Open {
            at = match self.decompressor.is_some() {
                true => self.read_compressed(input, at, events, max)?,
                false => self.parse(
                    Source {
                        bytes: input,
                        is_input: true,
                    },
                    at,
                    events,
                    max,
                )?,
            };
        }
        self.statistics.received.wire_bytes += at as u64;
        let left = input.len() - at;
        let received_bytes = self
            .partial
            .as_ref()
            .map_or(0, |partial| partial.received_bytes + 1);
        let waiting = if events.len() < max {
            left + self.decompressed.len()
        } else {
            0
        };
        self.liveness
            .note_parsed(self.now, left, self.frames, received_bytes + waiting);
        Ok(at)
    }

    fn read_handshake(&mut self, input: &[u8], events: &mut Vec<Event>) -> Result<usize, Error> {
        if self.stage != Stage::Handshaking {
            return Ok(0);
        }
        let Some(version) = wire::read_handshake(input, &self.settings.cluster)? else {
            return Ok(0);
        };
        match (version, self.role) {
            (None, Role::Dialer) => {
                let detail = "the listener chose a version of Zeebe's protocol other than 1 and 2";
                return Err(Error::new(Reason::BadVersion, detail));
            }
            (version, _) => self.version = version.unwrap_or(self.version),
        }
        self.stage = Stage::Open;
        self.liveness.complete_handshake();
        events.push(Event::HandshakeComplete);
        match self.role {
            Role::Acceptor => self.put_handshake(),
            Role::Dialer => self.offer_heartbeats(),
        }
        Ok(ZEEBE_HANDSHAKE_BYTES)
    }

    fn offer_heartbeats(&mut self) {
        let limits = &self.settings.limits;
        if limits.zeebe_heartbeat_interval_ms > 0 {
            let payload = heartbeat::setup_request(limits.liveness_timeout_ms);
            let id = self.put_internal_request(heartbeat::SETUP_SUBJECT, &payload, true);
            self.heartbeat.note_setup(id, self.now);
        }
    }

    /// Alternates between parsing and decompressing a bounded step, until the input is used up or
    /// parsing has to stop.
    fn read_compressed(
        &mut self,
        input: &[u8],
        mut at: usize,
        events: &mut Vec<Event>,
        max: usize,
    ) -> Result<usize, Error> {
        let mut decompressed = std::mem::take(&mut self.decompressed);
        loop {
            let source = Source {
                bytes: &decompressed,
                is_input: false,
            };
            let parsed = self.parse(source, 0, events, max)?;
            decompressed.drain(..parsed);
            if events.len() >= max || self.full {
                break;
            }
            let (before, decompressor) = (decompressed.len(), self.decompressor.as_mut());
            let decompress = |decompressor: &mut super::Decompressor| {
                decompressor.decompress(&input[at..], &mut decompressed)
            };
            let consumed = decompressor
                .map(decompress)
                .transpose()?
                .unwrap_or_default();
            at += consumed;
            if consumed == 0 && decompressed.len() == before {
                break;
            }
        }
        if decompressed.is_empty() {
            release(&mut decompressed);
        }
        self.decompressed = decompressed;
        Ok(at)
    }

    fn parse(
        &mut self,
        source: Source<'_>,
        mut at: usize,
        events: &mut Vec<Event>,
        max: usize,
    ) -> Result<usize, Error> {
        self.full = false;
        while events.len() < max {
            let consumed = match self.partial.take() {
                Some(partial) => self.continue_partial(partial, &source.bytes[at..], events)?,
                None if self.address_due => self.handle_address(&source.bytes[at..])?,
                None => self.begin_frame(source, at, events)?,
            };
            if consumed == 0 {
                break;
            }
            at += consumed;
        }
        Ok(at)
    }

    fn handle_address(&mut self, bytes: &[u8]) -> Result<usize, Error> {
        let Some((address, consumed)) = wire::read_address(bytes, self.version)? else {
            return Ok(0);
        };
        if address != wire::NO_ADDRESS {
            self.peer.advertise = address;
        }
        self.address_due = false;
        self.frames += 1;
        Ok(consumed)
    }

    #[inline]
    fn begin_frame(
        &mut self,
        source: Source<'_>,
        at: usize,
        events: &mut Vec<Event>,
    ) -> Result<usize, Error> {
        let rest = &source.bytes[at..];
        let Some(head) = wire::read_head(rest)? else {
            return Ok(0);
        };
        let is_oversize = head.length > self.settings.limits.zeebe_message_bytes_max as usize;
        self.check_direction(&head)?;
        if !is_oversize && self.must_wait(&head) {
            return Ok(0);
        }
        let end = head.bytes + head.length;
        let tail = rest.get(end..).filter(|_| !is_oversize);
        if let Some(tail) = tail
            && let Some(length) = wire::tail_bytes(head.kind, tail)?
        {
            let bytes = &rest[head.bytes..end];
            let received = Received::Here {
                bytes,
                start: at + head.bytes,
                is_input: source.is_input,
            };
            self.deliver(&head, received, &tail[..length], events)?;
            return Ok(end + length);
        }
        if !is_oversize && head.length <= ZEEBE_GATHER_BYTES {
            return Ok(0);
        }
        self.begin_partial(head, is_oversize, events)?;
        Ok(head.bytes)
    }

    fn begin_partial(
        &mut self,
        head: Head,
        is_oversize: bool,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let is_awaited = self.outgoing.is_waiting(head.id) || self.heartbeat.is_setup(head.id);
        let is_wanted = !is_oversize && (head.kind == Kind::Request || is_awaited);
        if is_oversize {
            self.refuse_oversize(&head, events)?;
        } else if !is_wanted {
            self.discard_reply(head.id)?;
        }
        self.frames += 1;
        // Reserving the announced length up front is cheap: the system commits the pages only as
        // bytes arrive.
        let bytes = Vec::with_capacity(if is_wanted { head.length } else { 0 });
        self.partial = Some(Partial {
            head,
            bytes,
            received_bytes: 0,
            is_wanted,
        });
        Ok(())
    }

    /// Checks that only the dialer sends requests and only the listener replies. An empty request
    /// from a listener passes, because it may be a heartbeat.
    #[inline]
    fn check_direction(&self, head: &Head) -> Result<(), Error> {
        let is_allowed = match (head.kind, self.role) {
            (Kind::Request, Role::Acceptor) | (Kind::Reply, Role::Dialer) => true,
            (Kind::Request, Role::Dialer) => head.length == 0,
            (Kind::Reply, Role::Acceptor) => false,
        };
        let refusal = || Error::new(Reason::WrongState, WRONG_DIRECTION);
        is_allowed.then_some(()).ok_or_else(refusal)
    }

    /// Whether the next request must stay unparsed, because the limit on incoming requests or
    /// one-way messages is reached. Sets the flag `full`, which pauses reading, to the result.
    #[inline]
    fn must_wait(&mut self, head: &Head) -> bool {
        if self.role == Role::Acceptor {
            let limits = &self.settings.limits;
            let (requests, sends) = (limits.request_window(), limits.subject_window());
            self.full = !self.incoming.fits(head.length, requests, sends);
        }
        self.full
    }

    /// Continues a partial frame with more input, and delivers it once complete. Returns the number
    /// of bytes consumed.
    fn continue_partial(
        &mut self,
        mut partial: Partial,
        rest: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<usize, Error> {
        let consumed = rest.len().min(partial.head.length - partial.received_bytes);
        partial.received_bytes += consumed;
        if partial.is_wanted {
            append(&mut partial.bytes, &rest[..consumed]);
        }
        if partial.received_bytes < partial.head.length {
            self.partial = Some(partial);
            return Ok(consumed);
        }
        let tail = &rest[consumed..];
        let Some(length) = wire::tail_bytes(partial.head.kind, tail)? else {
            self.partial = Some(partial);
            return Ok(consumed);
        };
        if partial.is_wanted {
            let received = Received::Gathered(partial.bytes);
            self.deliver(&partial.head, received, &tail[..length], events)?;
        }
        self.frames += 1;
        Ok(consumed + length)
    }

    #[inline]
    fn deliver(
        &mut self,
        head: &Head,
        received: Received<'_>,
        tail: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        self.frames += 1;
        match head.kind {
            Kind::Request if self.role == Role::Dialer => {
                self.handle_listener_heartbeat(&tail[2..])
            }
            Kind::Request => self.handle_request(head, received, &tail[2..], events),
            Kind::Reply => self.handle_reply(head, received, tail[0], events),
        }
    }
}
