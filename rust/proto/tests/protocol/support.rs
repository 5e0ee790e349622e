//! Test fixtures: a pair of connections with a virtual clock, and a single connection that is fed
//! handwritten frames.

use std::sync::Arc;

use ztransport_proto::frame::{Header, Kind, PREFACE, put};
use ztransport_proto::limits::OUTPUT_POLL_BYTES_MAX;
use ztransport_proto::{
    Body, Connection, Error, Event, Limits, Payload, Role, SendError, Settings, Time, hello,
};

/// The most events that one `handle_input` call may produce. It is small, so that every test also
/// exercises parsing that stops early and resumes.
const EVENTS_MAX: usize = 7;

pub(crate) fn settings(node_id: &str, limits: Limits) -> Arc<Settings> {
    limits.validate().unwrap();
    Arc::new(Settings {
        cluster: "orders".into(),
        node_id: node_id.into(),
        advertise: String::new(),
        roles: Vec::new(),
        instance: 0,
        limits,
    })
}

/// Limits with all windows and sizes at their minimum.
pub(crate) fn minimum_limits() -> Limits {
    Limits {
        message_bytes_max: 65_536,
        connection_bytes_max: 4 << 20,
        request_window_count: 64,
        subjects_max: 16,
        subject_window_count: 256,
        streams_max: 4,
        stream_window_count: 64,
        ..Limits::default()
    }
}

pub(crate) fn frame(kind: Kind, flags: u8, subject: u16, id: u64, body: &[u8]) -> Vec<u8> {
    raw_frame(kind as u8, flags, subject, id, body)
}

pub(crate) fn raw_frame(kind: u8, flags: u8, subject: u16, id: u64, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put(
        &mut bytes,
        Header {
            length: 0,
            kind,
            flags,
            subject,
            id,
        },
        body,
    );
    bytes
}

pub(crate) fn hello_frame(settings: &Settings) -> Vec<u8> {
    frame(Kind::Hello, 0, 0, 0, &hello::encode(settings))
}

/// Replaces a payload that refers to `input` with a copy, so that it outlives the input.
fn owned(payload: &mut Payload, input: &[u8]) {
    *payload = Payload::Whole(payload.as_slice(input).to_vec().into());
}

fn own(mut event: Event, input: &[u8]) -> Event {
    match &mut event {
        Event::Request { payload, .. }
        | Event::Reply { payload, .. }
        | Event::Send { payload, .. }
        | Event::StreamOpened { payload, .. }
        | Event::StreamData { payload, .. } => owned(payload, input),
        Event::Fault { text, .. }
        | Event::StreamReset { text, .. }
        | Event::GoAway { text, .. } => {
            owned(text, input);
        }
        _ => {}
    }
    event
}

/// One end of a connection, with its unconsumed input and the events that it has produced.
pub(crate) struct End {
    pub(crate) connection: Connection,
    inbox: Vec<u8>,
    pub(crate) events: Vec<Event>,
}

impl End {
    pub(crate) fn new(role: Role, settings: Arc<Settings>) -> Self {
        let connection = Connection::new(role, settings, Time::ZERO);
        Self {
            connection,
            inbox: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Appends `bytes` to the unconsumed input and parses as much as possible.
    pub(crate) fn read(&mut self, now: Time, bytes: &[u8]) -> Result<(), Error> {
        self.inbox.extend_from_slice(bytes);
        loop {
            let mut events = Vec::new();
            let result = self
                .connection
                .handle_input(now, &self.inbox, &mut events, EVENTS_MAX);
            let stopped = events.len() >= EVENTS_MAX;
            self.events
                .extend(events.into_iter().map(|event| own(event, &self.inbox)));
            self.inbox.drain(..result?);
            if !stopped {
                return Ok(());
            }
        }
    }

    pub(crate) fn end(&mut self, now: Time) -> Result<(), Error> {
        self.connection
            .handle_end(now, self.inbox.len(), &mut self.events)
    }

    pub(crate) fn timeout(&mut self, now: Time) -> Result<(), Error> {
        self.connection.handle_timeout(now, &mut self.events)
    }

    /// Tells the connection that its one-way messages have reached the application, then removes
    /// and returns all its pending output.
    pub(crate) fn write(&mut self, now: Time) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.connection.confirm();
        loop {
            let chunk = self.connection.poll_output(now);
            if chunk.is_empty() {
                self.connection.poll_events(&mut self.events);
                return bytes;
            }
            assert!(
                chunk.len() <= OUTPUT_POLL_BYTES_MAX,
                "a chunk of {}",
                chunk.len()
            );
            bytes.extend_from_slice(chunk);
            self.connection.consume_output();
        }
    }

    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Asserts that exactly one event is pending, and returns it.
    pub(crate) fn event(&mut self) -> Event {
        let events = self.take_events();
        assert_eq!(events.len(), 1, "{events:?}");
        events.into_iter().next().unwrap()
    }

    pub(crate) fn send(&mut self, subject: u16, bytes: &[u8]) -> Result<(), SendError> {
        self.connection.send(subject, Body::Borrowed(bytes), &[])
    }
}

/// A connection that has completed the handshake, and whose peer is simulated by handwritten
/// frames.
pub(crate) fn connected(role: Role, limits: Limits) -> End {
    let mut end = End::new(role, settings("local", limits));
    let mut bytes = if role == Role::Acceptor {
        PREFACE.to_vec()
    } else {
        Vec::new()
    };
    bytes.extend(hello_frame(&settings("remote", Limits::default())));
    end.read(Time::ZERO, &bytes).unwrap();
    end.write(Time::ZERO);
    end.events.clear();
    end
}

/// An acceptor that has completed the handshake, and to which subject 1 was announced.
pub(crate) fn connected_with_subject(limits: Limits) -> End {
    let mut end = connected(Role::Acceptor, limits);
    end.read(Time::ZERO, &frame(Kind::Subject, 0, 1, 0, b"log"))
        .unwrap();
    end.events.clear();
    end
}

/// Two connections that are connected to each other.
pub(crate) struct Pair {
    pub(crate) dialer: End,
    pub(crate) acceptor: End,
    pub(crate) now: Time,
}

impl Pair {
    /// Creates a pair that has not exchanged any bytes yet.
    pub(crate) fn before_handshake(dialer: Limits, acceptor: Limits) -> Self {
        Self {
            dialer: End::new(Role::Dialer, settings("a", dialer)),
            acceptor: End::new(Role::Acceptor, settings("b", acceptor)),
            now: Time::ZERO,
        }
    }

    /// Creates a pair that has completed the handshake.
    pub(crate) fn new(limits: Limits) -> Self {
        let mut pair = Self::before_handshake(limits.clone(), limits);
        pair.exchange();
        assert_eq!(pair.dialer.event(), Event::HandshakeComplete);
        assert_eq!(pair.acceptor.event(), Event::HandshakeComplete);
        pair
    }

    /// Creates two connected ends, of which the dialer has announced the subject "log" as number 1.
    pub(crate) fn with_subject(limits: Limits) -> Self {
        let mut pair = Self::new(limits);
        assert_eq!(pair.dialer.connection.subject("log"), Ok(1));
        pair.exchange();
        assert_eq!(
            pair.acceptor.event(),
            Event::SubjectAnnounced { subject: 1 }
        );
        pair
    }

    /// Transfers bytes in both directions until neither side has output.
    pub(crate) fn exchange(&mut self) {
        loop {
            let there = self.dialer.write(self.now);
            self.acceptor.read(self.now, &there).unwrap();
            let back = self.acceptor.write(self.now);
            self.dialer.read(self.now, &back).unwrap();
            if there.is_empty() && back.is_empty() {
                return;
            }
        }
    }

    /// Advances the virtual clock by `millis`, firing each timer and exchanging the resulting
    /// output.
    pub(crate) fn advance(&mut self, millis: u64) {
        let until = self.now.after_millis(millis);
        while self.now < until {
            let ends = [&self.dialer, &self.acceptor];
            let next = ends
                .iter()
                .filter_map(|end| end.connection.poll_timeout())
                .min();
            self.now = next.map_or(until, |next| next.max(self.now.after_nanos(1)).min(until));
            self.dialer.timeout(self.now).unwrap();
            self.acceptor.timeout(self.now).unwrap();
            self.exchange();
        }
    }

    /// Sends a request from the dialer on subject 1. A `deadline_ms` of 0 means none.
    pub(crate) fn request(
        &mut self,
        bytes: &[u8],
        deadline_ms: u64,
        token: u64,
    ) -> Result<u64, SendError> {
        let deadline = (deadline_ms > 0).then(|| self.now.after_millis(deadline_ms));
        let body = Body::Borrowed(bytes);
        self.dialer
            .connection
            .request(self.now, 1, body, deadline, &[], token)
    }
}

pub(crate) fn whole(bytes: &[u8]) -> Payload {
    Payload::Whole(bytes.to_vec().into())
}

/// Returns `count` bytes in which neighbours differ, so that misplaced bytes are detected.
pub(crate) fn pattern(count: usize) -> Vec<u8> {
    (0..count).map(|index| (index % 251) as u8).collect()
}
