//! Feeds arbitrary bytes to the gRPC server.
//!
//! The first byte of the input selects the connection's initial state, and the second the size of
//! each read. The rest is the client's byte stream.
#![no_main]

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use ztransport_grpc::{Kind, Pattern, Server};
use ztransport_proto::{
    Body, CodecFactory, Event, ExternalCodec, FaultCode, Limits, Retry, Settings, Time,
};

const EVENTS_MAX: usize = 16;
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
/// The HPACK header block of a call to `/a/b`, without Huffman coding.
const CALL: &[u8] = b"\x83\x86\x00\x05:path\x04/a/b\x00\x0ccontent-type\x10application/grpc";

fn prepared(choice: u8) -> Box<dyn ExternalCodec> {
    let settings = Arc::new(Settings {
        cluster: "orders".into(),
        node_id: "node-b".into(),
        advertise: String::new(),
        roles: Vec::new(),
        instance: 0,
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
    let consumed = codec.handle_input(Time::ZERO, &before, &mut Vec::new(), EVENTS_MAX);
    assert_eq!(consumed.unwrap(), before.len());
    codec
}

/// Responds to an event as an application would, so that the fuzzer reaches more states.
fn react(codec: &mut dyn ExternalCodec, event: &Event) {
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
        let consumed = codec.handle_input(now, piece, &mut events, EVENTS_MAX);
        events.iter().for_each(|event| react(&mut *codec, event));
        while !codec.poll_output(now).is_empty() {
            codec.consume_output();
        }
        if consumed.is_err() {
            return;
        }
    }
    let _ = codec.handle_timeout(now.after_millis(60_000), &mut Vec::new());
    let _ = codec.handle_end(now, 0, &mut Vec::new());
    let _ = (codec.statistics(), codec.is_drained());
});
