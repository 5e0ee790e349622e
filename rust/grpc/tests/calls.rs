//! Tests of the server codec with hand-built HTTP/2 frames, in virtual time.

use std::sync::Arc;

use ztransport_grpc::{Kind, Pattern, Policy, STATUS_NAMES, Server};
use ztransport_proto::event::SendError;
use ztransport_proto::external::CallOption;
use ztransport_proto::{
    Body, CodecFactory, Event, ExternalCodec, FaultCode, Limits, Settings, State, Time,
};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
/// The HPACK header block of a gRPC call to `a/b`, without Huffman coding.
const CALL: &[u8] = b"\x83\x86\x00\x05:path\x04/a/b\x00\x0ccontent-type\x10application/grpc";

/// A server connection for which the test plays the client.
struct Harness {
    server: Arc<Server>,
    codec: Box<dyn ExternalCodec>,
    now: Time,
    events: Vec<Event>,
}

impl Harness {
    fn new(is_stream: bool) -> Self {
        Self::with(Policy::default(), is_stream)
    }

    fn with(policy: Policy, is_stream: bool) -> Self {
        let settings = Settings {
            cluster: "tests".into(),
            node_id: "server".into(),
            advertise: String::new(),
            roles: Vec::new(),
            instance: 0,
            limits: Limits::default(),
        };
        let server = Arc::<Server>::default();
        server.set_policy(policy);
        let kind = if is_stream { Kind::Stream } else { Kind::Unary };
        server.set_handler(Pattern::Exact("a/b"), kind, true);
        let preface = server.preface();
        let mut harness = Self {
            server: Arc::clone(&server),
            codec: server.accept(settings.into(), Time::ZERO),
            now: Time::ZERO,
            events: Vec::new(),
        };
        harness.input(preface);
        harness.frame(SETTINGS, 0, 0, &[]);
        harness.frame(SETTINGS, ACK, 0, &[]);
        assert_eq!(harness.take_events(), [Event::HandshakeComplete]);
        harness
    }

    fn input(&mut self, bytes: &[u8]) {
        let taken = self
            .codec
            .handle_input(self.now, bytes, &mut self.events, 1_024);
        assert_eq!(taken, Ok(bytes.len()));
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
        self.input(&[&head, payload].concat());
    }

    /// Opens a call and sends the first `sent` bytes of a message of `length` bytes. `flags` go on
    /// the last DATA frame.
    fn upload(&mut self, stream: u32, length: u32, sent: usize, flags: u8) {
        self.frame(HEADERS, END_HEADERS, stream, CALL);
        let message = [&[0][..], &length.to_be_bytes(), &vec![7; sent]].concat();
        let pieces = message.chunks(16_000);
        let last = pieces.len() - 1;
        for (index, piece) in pieces.enumerate() {
            self.frame(DATA, if index == last { flags } else { 0 }, stream, piece);
        }
    }

    /// Takes the server's output, and returns the type and stream id of each frame.
    fn frames(&mut self) -> Vec<(u8, u32)> {
        let mut bytes = Vec::new();
        loop {
            let output = self.codec.poll_output(self.now);
            if output.is_empty() {
                break;
            }
            bytes.extend_from_slice(output);
            self.codec.consume_output();
        }
        let (mut frames, mut rest) = (Vec::new(), &bytes[..]);
        while let [high, middle, low, kind, _, a, b, c, d, after @ ..] = rest {
            frames.push((*kind, u32::from_be_bytes([*a, *b, *c, *d])));
            rest = &after[u32::from_be_bytes([0, *high, *middle, *low]) as usize..];
        }
        frames
    }

    fn advance(&mut self, millis: u64) {
        self.now = self.now.after_millis(millis);
        let handled = self.codec.handle_timeout(self.now, &mut self.events);
        assert_eq!(handled, Ok(()));
    }

    fn held_bytes(&self) -> u64 {
        self.codec.statistics().held_bytes
    }

    fn take_events(&mut self) -> Vec<Event> {
        let mut events = std::mem::take(&mut self.events);
        events.retain(|event| !matches!(event, Event::SubjectAnnounced { .. }));
        events
    }
}

#[test]
fn reply_sends_headers_data_and_trailers_and_frees_the_call() {
    let mut harness = Harness::new(false);
    harness.upload(1, 2, 2, END_STREAM);
    let [Event::Request { id: 1, payload, .. }] = &harness.take_events()[..] else {
        panic!("expected a request event");
    };
    assert_eq!(payload.as_slice(&[]), [7, 7]);
    assert!(harness.codec.is_awaited(1) && !harness.codec.is_drained());
    harness.codec.reply(1, Body::Borrowed(b"yes")).unwrap();
    let frames = harness.frames();
    assert!(
        frames.ends_with(&[(HEADERS, 1), (DATA, 1), (HEADERS, 1)]),
        "{frames:?}"
    );
    assert!(harness.codec.is_drained() && harness.codec.reply(1, Body::Borrowed(b"")).is_err());
}

#[test]
fn a_connection_is_closed_when_it_has_had_no_call_for_the_idle_timeout() {
    let policy = Policy {
        idle_timeout_ms: Some(5_000),
        ..Policy::default()
    };
    let mut harness = Harness::with(policy, false);
    harness.advance(4_999);
    harness.upload(1, 0, 0, END_STREAM);
    harness.advance(20_000);
    harness.codec.reply(1, Body::Borrowed(b"")).unwrap();
    assert!(!harness.frames().contains(&(GOAWAY, 0)));
    assert_eq!(
        harness.codec.poll_timeout(),
        Some(harness.now.after_millis(5_000))
    );
    harness.advance(4_999);
    assert!(harness.frames().is_empty());
    harness.advance(1);
    assert!(harness.frames().contains(&(GOAWAY, 0)));
    // The client never acknowledges the GOAWAY, so the server closes after its timeout.
    harness.advance(1_000);
    harness.frames();
    harness.advance(0);
    assert_eq!(harness.codec.state(), State::Closed);
}

#[test]
fn a_connection_that_was_quiet_serves_a_call_that_crosses_its_goaway() {
    let mut harness = Harness::new(false);
    harness.frames();
    harness.now = harness.now.after_millis(30_000);
    harness.codec.goaway(FaultCode::ShuttingDown, "");
    assert!(harness.frames().contains(&(GOAWAY, 0)));
    harness.advance(999);
    assert!(harness.frames().is_empty() && !harness.codec.is_drained());
    harness.upload(1, 0, 0, END_STREAM);
    assert!(harness.codec.is_awaited(1));
}

#[test]
fn a_client_that_does_not_acknowledge_goaway_gets_the_final_one_before_the_close() {
    for has_call in [false, true] {
        let mut harness = Harness::new(false);
        if has_call {
            harness.upload(1, 0, 0, END_STREAM);
        }
        harness.codec.goaway(FaultCode::ShuttingDown, "");
        assert!(harness.frames().contains(&(GOAWAY, 0)));
        harness.advance(1_000);
        if has_call {
            harness.codec.reply(1, Body::Borrowed(b"")).unwrap();
            assert_eq!(harness.frames().last(), Some(&(HEADERS, 1)));
            assert!(!harness.codec.is_drained());
            assert_eq!(harness.codec.poll_timeout(), Some(Time::ZERO));
            harness.advance(0);
        }
        assert_eq!(harness.frames(), [(GOAWAY, 0)]);
        assert!(harness.codec.is_drained());
    }
}

#[test]
fn oversized_response_is_refused_and_the_call_stays_open() {
    for is_stream in [false, true] {
        let mut harness = Harness::new(is_stream);
        harness.upload(1, 0, 0, END_STREAM);
        let limit = Limits::default().message_bytes_max;
        let long = vec![0; limit as usize + 1];
        let sent = match is_stream {
            true => harness.codec.stream_send(1, Body::Borrowed(&long)),
            false => harness.codec.reply(1, Body::Borrowed(&long)),
        };
        assert_eq!(sent, Err(SendError::Oversize { limit }));
        assert!(harness.codec.is_awaited(1));
    }
}

#[test]
fn stalled_uploads_are_aborted_and_their_memory_goes_to_a_waiting_upload() {
    let mut harness = Harness::new(false);
    // The memory budget has space for three 4 MiB messages at a time, so the fourth must wait.
    for stream in [1, 3, 5, 7] {
        harness.upload(stream, 4 << 20, 1_000, 0);
    }
    assert_eq!(harness.held_bytes(), (12 << 20) + 1_005);
    harness.frames();
    harness.advance(10_000);
    let frames = harness.frames();
    let has_status = |stream| frames.contains(&(HEADERS, stream));
    assert_eq!([1, 3, 5, 7].map(has_status), [true, true, true, false]);
    assert_eq!(harness.held_bytes(), 4 << 20);
    assert!(harness.take_events().is_empty());
}

#[test]
fn slow_upload_completes_while_it_keeps_the_minimum_rate() {
    let mut harness = Harness::new(false);
    harness.upload(1, 500_000, 0, 0);
    for second in 1..=100 {
        harness.advance(1_000);
        harness.frame(DATA, u8::from(second == 100), 1, &[7; 5_000]);
        harness.frames();
    }
    assert!(matches!(harness.take_events()[..], [Event::Request { .. }]));
}

#[test]
fn stalled_upload_on_a_busy_connection_is_aborted_only_after_a_minute() {
    let mut harness = Harness::new(false);
    harness.upload(1, 1 << 20, 0, 0);
    harness.upload(3, 1 << 20, 0, 0);
    for second in 1..=60 {
        harness.frame(DATA, 0, 3, &[7; 5_000]);
        harness.advance(1_000);
        assert_eq!(harness.frames().contains(&(HEADERS, 1)), second == 60);
    }
}

#[test]
fn a_stream_reserves_memory_only_when_its_handler_reads() {
    let mut harness = Harness::new(true);
    harness.upload(1, 3 << 20, 1_000, 0);
    assert_eq!(harness.held_bytes(), 1_005);
    harness.codec.await_stream(1);
    harness.advance(0);
    assert_eq!(harness.held_bytes(), 3 << 20);
    harness.frame(RST_STREAM, 0, 1, &8_u32.to_be_bytes());
    assert_eq!(harness.held_bytes(), 0);
}

#[test]
fn a_stream_beyond_the_streams_max_limit_waits_and_starts_when_another_ends() {
    let mut harness = Harness::new(true);
    let last = 2 * Limits::default().streams_max + 1;
    for stream in (1..=last).step_by(2) {
        harness.frame(HEADERS, END_HEADERS, stream, CALL);
        assert_eq!(harness.take_events().len(), usize::from(stream < last));
    }
    harness.codec.stream_finish(1).unwrap();
    harness.advance(0);
    let opened = harness.take_events().pop();
    assert!(matches!(opened, Some(Event::StreamOpened { id, .. }) if id == last.into()));
}

#[test]
fn unknown_method_waits_for_a_handler_only_during_the_startup_grace() {
    let mut harness = Harness::new(false);
    harness
        .server
        .set_handler(Pattern::Exact("a/b"), Kind::Unary, false);
    harness.server.set_grace(harness.now.after_millis(100));
    harness.frame(HEADERS, END_HEADERS, 1, CALL);
    harness.advance(90);
    assert!(!harness.frames().contains(&(HEADERS, 1)));
    harness.advance(10);
    assert!(harness.frames().contains(&(HEADERS, 1)));
    harness.frame(HEADERS, END_HEADERS, 3, CALL);
    assert!(harness.frames().contains(&(HEADERS, 3)));
    assert_eq!(harness.server.statistics()["other"].statuses[12], 2);
}

#[test]
fn a_cancelled_request_counts_as_in_flight_until_its_handler_ends() {
    let mut harness = Harness::new(false);
    harness.upload(1, 0, 0, END_STREAM);
    harness.take_events();
    harness.frame(RST_STREAM, 0, 1, &8_u32.to_be_bytes());
    assert_eq!(harness.take_events(), [Event::Cancelled { id: 1 }]);
    assert!(!harness.codec.is_awaited(1) && !harness.codec.is_drained());
    harness.codec.reply(1, Body::Borrowed(b"late")).unwrap();
    assert!(!harness.frames().contains(&(HEADERS, 1)));
    assert!(harness.codec.is_drained());
}

#[test]
fn client_goaway_closes_the_connection_after_the_last_reply() {
    let mut harness = Harness::new(false);
    harness.upload(1, 0, 0, END_STREAM);
    harness.frame(GOAWAY, 0, 0, &[0; 8]);
    harness.frames();
    assert_eq!(harness.codec.state(), State::Open);
    harness.codec.reply(1, Body::Borrowed(b"last")).unwrap();
    assert!(harness.frames().contains(&(HEADERS, 1)));
    while harness.codec.poll_timeout() == Some(Time::ZERO) {
        harness.advance(0);
        harness.frames();
    }
    assert_eq!(harness.codec.state(), State::Closed);
    assert!(harness.codec.is_drained());
}

#[test]
fn rst_stream_cancels_the_stream_handler_at_once() {
    let mut harness = Harness::new(true);
    harness.upload(1, 3, 3, 0);
    let events = harness.take_events();
    assert!(matches!(
        events[..],
        [
            Event::StreamOpened { id: 1, .. },
            Event::StreamData { id: 1, .. }
        ]
    ));
    harness.frame(RST_STREAM, 0, 1, &8_u32.to_be_bytes());
    let events = harness.take_events();
    let [
        Event::StreamReset {
            code: FaultCode::Cancelled,
            ..
        },
        Event::Cancelled { id: 1 },
    ] = events[..]
    else {
        panic!("{events:?}");
    };
    assert!(harness.codec.stream_send(1, Body::Borrowed(b"x")).is_err());
}

#[test]
fn a_resumable_stream_is_aborted_at_close_unless_a_whole_message_precedes_its_status() {
    for (message_bytes, expected) in [
        (None, "ABORTED"),
        (Some(100_000), "ABORTED"),
        (Some(9), "UNAVAILABLE"),
    ] {
        let mut harness = Harness::new(true);
        harness.frame(HEADERS, END_HEADERS, 1, CALL);
        (harness.codec.set_call_option(1, CallOption::Resumable)).unwrap();
        if let Some(bytes) = message_bytes {
            (harness
                .codec
                .stream_send(1, Body::Borrowed(&vec![0; bytes])))
            .unwrap();
        }
        harness.codec.end_all();
        harness.frames();
        let counted = harness.server.statistics()["a/b"].statuses;
        let status = counted.iter().position(|count| *count == 1).unwrap();
        assert_eq!(STATUS_NAMES[status], expected);
    }
}
