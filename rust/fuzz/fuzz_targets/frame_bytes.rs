//! Feeds arbitrary bytes to a ZT/1 connection in one of several states.
//!
//! The first byte of the input selects the state, and the second the size of each read. The rest is
//! the peer's byte stream.
#![no_main]

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use ztransport_proto::frame::{Header, Kind, PREFACE, put};
use ztransport_proto::{
    Body, Connection, Event, FaultCode, Limits, Payload, Retry, Role, Settings, State, Time, hello,
};

const EVENTS_MAX: usize = 16;

fn settings() -> Arc<Settings> {
    Arc::new(Settings {
        cluster: "orders".into(),
        node_id: "node-b".into(),
        advertise: String::new(),
        roles: Vec::new(),
        instance: 0,
        limits: Limits::default(),
    })
}

/// The bytes with which a peer completes the handshake and announces a subject.
fn handshake(role: Role) -> Vec<u8> {
    let mut bytes = if role == Role::Acceptor {
        PREFACE.to_vec()
    } else {
        Vec::new()
    };
    put(
        &mut bytes,
        Header::new(Kind::Hello, 0, 0, 0),
        &hello::encode(&settings()),
    );
    put(&mut bytes, Header::new(Kind::Subject, 0, 1, 0), b"log");
    bytes
}

/// Sends requests and messages and opens a stream, so that fuzzed replies, credits and resets can
/// match something outstanding.
fn start_own_traffic(connection: &mut Connection) {
    let _ = connection.subject("own");
    for token in 0..4 {
        let _ = connection.request(Time::ZERO, 1, Body::Borrowed(b"q"), None, &[], token);
        let _ = connection.send(1, Body::Borrowed(b"x"), &[]);
    }
    if let Ok(id) = connection.open_stream(Time::ZERO, 1, Body::Borrowed(b""), &[]) {
        let _ = connection.stream_send(id, Body::Borrowed(b"x"));
    }
}

fn prepared(choice: u8) -> Connection {
    let role = if choice & 1 == 0 {
        Role::Acceptor
    } else {
        Role::Dialer
    };
    let mut connection = Connection::new(role, settings(), Time::ZERO);
    if choice & 2 != 0 {
        let mut events = Vec::new();
        let bytes = handshake(role);
        let consumed = connection.handle_input(Time::ZERO, &bytes, &mut events, EVENTS_MAX);
        assert_eq!(consumed.unwrap(), bytes.len());
        start_own_traffic(&mut connection);
    }
    if choice & 4 != 0 {
        connection.goaway(FaultCode::ShuttingDown, "");
    }
    if choice & 8 != 0 {
        drain(&mut connection);
    }
    connection
}

fn drain(connection: &mut Connection) {
    while !connection.poll_output(Time::ZERO).is_empty() {
        connection.consume_output();
    }
    assert_eq!(connection.output_bytes(), 0);
}

fn check(payload: &Payload, input: &[u8]) {
    assert!(payload.as_slice(input).len() == payload.len());
}

/// Responds to an event as an application would, so that the fuzzer reaches more states.
fn react(connection: &mut Connection, event: &Event, input: &[u8]) {
    match event {
        Event::Request { id, payload, .. } => {
            check(payload, input);
            if id & 0x1_0000 == 0 {
                connection
                    .reply(*id, Body::Borrowed(payload.as_slice(input)))
                    .unwrap();
            }
        }
        Event::Cancelled { id } => {
            // Sending the fault can fail, because the request may have been replied to since the
            // event was produced.
            let _ = connection.fault(*id, FaultCode::Cancelled, Retry::Failed, "");
        }
        Event::Send {
            subject,
            payload,
            metadata,
        } => {
            check(payload, input);
            let bytes = payload.len() + metadata.as_ref().map_or(0, |block| block.len());
            connection.release_subject(*subject, 1, bytes as u64);
        }
        Event::StreamOpened { id, payload, .. } => {
            check(payload, input);
            let _ = connection.stream_send(*id, Body::Borrowed(b"x"));
        }
        Event::StreamData { id, payload } => {
            check(payload, input);
            connection.release_stream(*id, 1, payload.len() as u64);
        }
        Event::StreamEnd { id } => drop(connection.stream_finish(*id)),
        Event::Reply { payload: text, .. }
        | Event::Fault { text, .. }
        | Event::StreamReset { text, .. }
        | Event::GoAway { text, .. } => check(text, input),
        _ => {}
    }
}

fuzz_target!(|data: &[u8]| {
    let [choice, piece, bytes @ ..] = data else {
        return;
    };
    let mut connection = prepared(*choice);
    let mut inbox = Vec::new();
    let mut now = Time::ZERO;
    for arrived in bytes.chunks(usize::from(*piece).max(1) * 4) {
        inbox.extend_from_slice(arrived);
        now = now.after_nanos(50_000);
        loop {
            let mut events = Vec::new();
            let consumed = connection.handle_input(now, &inbox, &mut events, EVENTS_MAX);
            let Ok(consumed) = consumed else {
                assert_eq!(connection.state(), State::Closed);
                return drain(&mut connection);
            };
            events
                .iter()
                .for_each(|event| react(&mut connection, event, &inbox));
            inbox.drain(..consumed);
            if events.len() < EVENTS_MAX {
                break;
            }
        }
        if choice & 16 != 0 {
            drain(&mut connection);
        }
    }
    let mut events = Vec::new();
    let _ = connection.handle_end(now, inbox.len(), &mut events);
    drain(&mut connection);
});
