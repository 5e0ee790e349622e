//! Feeds arbitrary bytes to a connection of Zeebe's protocol.
//!
//! The first byte of the input selects the role, protocol detection, compression, and whether the
//! handshake is complete. The second selects the size of each read, and the rest is the peer's byte
//! stream.
#![no_main]

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use ztransport_proto::zeebe::{Compression, preamble};
use ztransport_proto::{
    Body, Codec, Event, FaultCode, Limits, Protocols, Retry, Role, Settings, State, Time,
};

const EVENTS_MAX: usize = 16;
const CLUSTER: &str = "zeebe-cluster";
const MESSAGE_BYTES_MAX: u32 = 64 * 1024;

fn prepared(choice: u8) -> Codec {
    let compression = match choice >> 2 & 3 {
        1 => Compression::Gzip,
        2 => Compression::Snappy,
        _ => Compression::None,
    };
    let (role, protocols) = match choice & 3 {
        0 => (Role::Acceptor, Protocols::Zeebe(compression)),
        1 => (Role::Acceptor, Protocols::Any(Some(compression), None)),
        _ => (Role::Dialer, Protocols::Zeebe(compression)),
    };
    let settings = Arc::new(Settings {
        cluster: CLUSTER.into(),
        node_id: "node-b".into(),
        advertise: "127.0.0.1:1".into(),
        roles: Vec::new(),
        instance: 0,
        limits: Limits {
            message_bytes_max: MESSAGE_BYTES_MAX,
            zeebe_message_bytes_max: MESSAGE_BYTES_MAX,
            request_window_count: 64,
            ..Limits::default()
        },
    });
    let mut codec = Codec::new(role, protocols, settings, Time::ZERO);
    if choice & 16 != 0 {
        let handshake = [&preamble(CLUSTER)[..], &[0, 1 + (choice >> 5 & 1)]].concat();
        let consumed = codec.handle_input(Time::ZERO, &handshake, &mut Vec::new(), EVENTS_MAX);
        assert_eq!(consumed.unwrap(), handshake.len());
        start_own_traffic(&mut codec);
    }
    codec
}

/// Sends requests and one-way messages, so that fuzzed replies can match an outstanding id.
fn start_own_traffic(codec: &mut Codec) {
    let subject = codec.subject("own").unwrap();
    for token in 0..4 {
        let _ = codec.request(Time::ZERO, subject, Body::Borrowed(b"q"), None, &[], token);
        let _ = codec.send(subject, Body::Borrowed(b"x"), &[]);
    }
}

/// Responds to an event as an application would, so that the fuzzer reaches more states.
fn react(codec: &mut Codec, event: &Event, input: &[u8]) {
    match event {
        Event::Request { id, payload, .. } => {
            let bytes = payload.as_slice(input);
            assert!(bytes.len() <= MESSAGE_BYTES_MAX as usize);
            match id >> 16 & 3 {
                // Replying can fail: later bytes of the same input may have closed the connection.
                0 => drop(codec.reply(*id, Body::Borrowed(bytes))),
                1 => drop(codec.fault(*id, FaultCode::NoHandler, Retry::NotStarted, "")),
                2 => {
                    if codec.treat_as_one_way(*id) {
                        codec.release_subject(1, 1, bytes.len() as u64);
                    }
                }
                _ => {}
            }
        }
        Event::Reply { payload: text, .. } | Event::Fault { text, .. } => {
            assert_eq!(text.as_slice(input).len(), text.len());
        }
        _ => {}
    }
}

fuzz_target!(|data: &[u8]| {
    let [choice, piece, bytes @ ..] = data else {
        return;
    };
    let mut codec = prepared(*choice);
    let (mut inbox, mut now) = (Vec::new(), Time::ZERO);
    for arrived in bytes.chunks(usize::from(*piece).max(1) * 4) {
        inbox.extend_from_slice(arrived);
        now = now.after_nanos(50_000);
        loop {
            let mut events = Vec::new();
            let consumed = codec.handle_input(now, &inbox, &mut events, EVENTS_MAX);
            assert!(events.len() <= EVENTS_MAX + 2);
            for event in &events {
                react(&mut codec, event, &inbox);
            }
            let Ok(consumed) = consumed else {
                assert_eq!(codec.state(), State::Closed);
                return;
            };
            inbox.drain(..consumed);
            let was_full = codec.is_full();
            while !codec.poll_output(now).is_empty() {
                codec.consume_output();
            }
            if events.len() < EVENTS_MAX && (!was_full || codec.is_full()) {
                break;
            }
        }
        let _ = codec.handle_timeout(now, &mut Vec::new());
    }
    let _ = codec.handle_end(now, inbox.len(), &mut Vec::new());
    codec.take_outstanding();
});
