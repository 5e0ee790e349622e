//! Arbitrary bytes, cut anywhere, at the gRPC server.
//!
//! The first byte chooses what has happened before and the second how long the pieces are. The rest
//! arrives, and the application answers what comes of it.
#![no_main]

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use ztransport_grpc::{Kind, Pattern, Server};
use ztransport_proto::{
    Body, CodecFactory, Event, ExternalCodec, FaultCode, Limits, Retry, Settings, Time,
};

const EVENTS_MAX: usize = 16;
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
/// POST, http, and the headers of a call to `a/b` without their huffman code.
const CALL: &[u8] = b"\x83\x86\x00\x05:path\x04/a/b\x00\x0ccontent-type\x10application/grpc";

fn prepared(choice: u8) -> Box<dyn ExternalCodec> {
    let settings = Arc::new(Settings {
        cluster: "orders".into(),
        node_id: "node-b".into(),
        advertise: String::new(),
        roles: Vec::new(),
        limits: Limits::default(),
    });
    let server = Arc::<Server>::default();
    let kind = [Kind::Unary, Kind::Stream][usize::from(choice & 1)];
    server.set_handler(Pattern::Exact("a/b"), kind, true);
    let preface = server.preface();
    let mut codec = server.accept(settings, Time::ZERO);
    let call = [&[0, 0, CALL.len() as u8, 1, 4, 0, 0, 0, 1], CALL].concat();
    let before = match choice >> 1 & 3 {
        0 => Vec::new(),
        1 => [preface, &SETTINGS].concat(),
        _ => [preface, &SETTINGS, &call].concat(),
    };
    let taken = codec.handle_input(Time::ZERO, &before, &mut Vec::new(), EVENTS_MAX);
    assert_eq!(taken.unwrap(), before.len());
    codec
}

/// What an application does with an event.
fn act(codec: &mut dyn ExternalCodec, event: &Event) {
    let _ = match event {
        Event::Request { id, payload, .. } if payload.len() % 2 == 0 => {
            codec.reply(*id, Body::Borrowed(payload.as_slice(&[])))
        }
        Event::Request { id, .. } | Event::Cancelled { id } => {
            codec.fault(*id, FaultCode::Overloaded, Retry::NotStarted, "no")
        }
        Event::StreamData { id, payload } => {
            codec.release_stream(*id, 1, payload.len() as u64);
            codec.await_stream(*id);
            codec.stream_send(*id, Body::Borrowed(&[7; 100]))
        }
        Event::StreamEnd { id } => codec.stream_finish(*id),
        _ => Ok(()),
    };
}

fuzz_target!(|data: &[u8]| {
    let [choice, pieces, bytes @ ..] = data else {
        return;
    };
    let mut codec = prepared(*choice);
    let mut now = Time::ZERO;
    for piece in bytes.chunks(usize::from(*pieces) + 1) {
        let mut events = Vec::new();
        now = now.after_millis(1);
        let taken = codec.handle_input(now, piece, &mut events, EVENTS_MAX);
        events.iter().for_each(|event| act(&mut *codec, event));
        while !codec.poll_output(now).is_empty() {
            codec.consume_output();
        }
        if taken.is_err() {
            return;
        }
    }
    let _ = codec.handle_timeout(now.after_millis(60_000), &mut Vec::new());
    let _ = codec.handle_end(now, 0, &mut Vec::new());
    let _ = (codec.statistics(), codec.is_drained());
});
