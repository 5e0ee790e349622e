//! Feeds arbitrary bytes to the gRPC client. Each of its calls must end exactly once.
//!
//! The first byte of the input selects how the application behaves, and the second the size of each
//! read. The rest is the server's byte stream. After the server's preface, the client starts a
//! request on stream 1, a stream on 3, and a request with a deadline on 5.
#![no_main]

use std::collections::BTreeSet;
use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use ztransport_grpc::Target;
use ztransport_proto::external::ClientFactory;
use ztransport_proto::{Body, Event, ExternalCodec, FaultCode, Limits, Retry, Settings, Time};

const EVENTS_MAX: usize = 16;
const CALLS_MAX: u64 = 16;
const MESSAGE_BYTES_MAX: u32 = 1 << 16;

/// The application, and the calls that it is waiting for.
struct Caller {
    codec: Box<dyn ExternalCodec>,
    now: Time,
    reads_streams: bool,
    cancels: bool,
    started: u64,
    /// The tokens of the open requests.
    requests: BTreeSet<u64>,
    /// The ids of the open streams.
    streams: BTreeSet<u64>,
}

impl Caller {
    fn new(choice: u8) -> Self {
        let settings = Arc::new(Settings {
            cluster: "orders".into(),
            node_id: "node-a".into(),
            advertise: String::new(),
            roles: Vec::new(),
            instance: 0,
            limits: Limits {
                message_bytes_max: MESSAGE_BYTES_MAX,
                ..Limits::default()
            },
        });
        let target = Target::new("localhost", false).unwrap();
        Self {
            codec: target.connect(settings, Time::ZERO),
            now: Time::ZERO,
            reads_streams: choice & 1 != 0,
            cancels: choice & 2 != 0,
            started: 0,
            requests: BTreeSet::new(),
            streams: BTreeSet::new(),
        }
    }

    /// Starts the next call, of the three kinds in turn.
    fn call(&mut self) {
        let (now, token, body) = (self.now, self.started, Body::Borrowed(b"ping"));
        if token == CALLS_MAX {
            return;
        }
        self.started += 1;
        let method = self.codec.subject("a/b").unwrap();
        let deadline = (token % 3 == 2).then(|| now.after_millis(100));
        if token % 3 == 1 {
            let opened = self.codec.open_stream(now, method, body, None, &[]);
            self.streams.extend(opened);
        } else if (self.codec.request(now, method, body, deadline, &[], token)).is_ok() {
            self.requests.insert(token);
        }
    }

    fn react(&mut self, event: &Event) {
        match *event {
            Event::HandshakeComplete => (0..3).for_each(|_| self.call()),
            Event::Reply { token, .. } | Event::Fault { token, .. } | Event::Expired { token } => {
                assert!(self.requests.remove(&token), "a request ended twice");
                self.call();
            }
            Event::StreamClosed { id } | Event::StreamFailed { id, .. } => {
                assert!(self.streams.remove(&id), "a stream ended twice");
                self.call();
            }
            Event::StreamData { id, ref payload } => {
                assert!(self.streams.contains(&id), "a message followed the end");
                assert!(payload.len() <= MESSAGE_BYTES_MAX as usize);
                if self.reads_streams {
                    self.codec.release_stream(id, 1, payload.len() as u64);
                    let _ = self.codec.stream_send(id, Body::Borrowed(&[7; 20_000]));
                }
            }
            Event::StreamCredit { id } => drop(self.codec.stream_finish(id)),
            Event::StreamHeaders { id, .. } if self.cancels => {
                (self.codec).stream_reset(id, FaultCode::Unavailable, Retry::Unknown, "");
            }
            _ => {}
        }
    }

    /// Handles the events of one step, and discards the output. Returns whether it succeeded.
    fn step(
        &mut self,
        step: impl FnOnce(&mut dyn ExternalCodec, Time, &mut Vec<Event>) -> bool,
    ) -> bool {
        let mut events = Vec::new();
        let is_ok = step(&mut *self.codec, self.now, &mut events);
        events.iter().for_each(|event| self.react(event));
        while !self.codec.poll_output(self.now).is_empty() {
            self.codec.consume_output();
        }
        is_ok
    }
}

fuzz_target!(|data: &[u8]| {
    let [choice, size, bytes @ ..] = data else {
        return;
    };
    let mut caller = Caller::new(*choice);
    let is_open = bytes.chunks(usize::from(*size) + 1).all(|read| {
        caller.now = caller.now.after_millis(u64::from(choice >> 3).pow(2));
        caller.step(|codec, now, events| {
            let is_due = codec.poll_timeout().is_some_and(|due| due <= now);
            (!is_due || codec.handle_timeout(now, events).is_ok())
                && codec.handle_input(now, read, events, EVENTS_MAX).is_ok()
        })
    });
    if is_open {
        caller.step(|codec, now, events| codec.handle_end(now, 0, events).is_ok());
    }
    let _ = (caller.codec.statistics(), caller.codec.received_goaway());
    let outstanding = caller.codec.take_outstanding().into_iter();
    let outstanding: BTreeSet<_> = outstanding.map(|(token, _)| token).collect();
    assert_eq!(outstanding, caller.requests, "a request was lost");
});
