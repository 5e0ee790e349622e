//! The golden transcripts of tests/vectors, replayed against an engine over a real socket.
//!
//! Steps that advance a virtual clock or need direct access to the codec are covered only by the
//! tests of `ztransport-proto`.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::pair::{Observed, Side, drive};
use ztransport_engine::{ConnectionKey, ConnectionLimits, Engine, EngineSettings, NodeSettings};
use ztransport_proto::event::{Body, Event};
use ztransport_proto::frame::Kind;
use ztransport_proto::{FaultCode, Limits, Retry};

macro_rules! transcripts {
    ($($test:ident: $name:literal,)*) => {
        $(
            #[test]
            fn $test() {
                replay(include_str!(concat!("../../../../tests/vectors/", $name, ".txt")));
            }
        )*
    };
}

transcripts! {
    w_1_a_bad_preface_is_refused_as_in_the_transcript: "bad_preface",
    w_2_an_acceptors_handshake_matches_the_transcript: "acceptor",
    w_3_a_wrong_cluster_is_refused_as_in_the_transcript: "wrong_cluster",
    w_20_requests_and_replies_match_the_transcript: "requests",
}

fn replay(transcript: &str) {
    let mut side = [acceptor()];
    let address = side[0].engine.listen(side[0].node, "127.0.0.1:0").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_nonblocking(true).unwrap();
    for line in transcript.lines() {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "in" => stream.write_all(&bytes(rest)).unwrap(),
            "out" => expect(&mut side, &mut stream, &bytes(rest)),
            "do" => command(&mut side, rest),
            "event" if rest.starts_with("request") => wait_for_request(&mut side, rest),
            _ => {}
        }
    }
}

fn acceptor() -> Side {
    let mut side = Side::new("unused", None);
    side.engine = Engine::new(EngineSettings::default()).unwrap();
    let settings = NodeSettings {
        cluster: "orders".to_owned(),
        node_id: "node-b".to_owned(),
        advertise: "127.0.0.1:7000".to_owned(),
        roles: Vec::new(),
        limits: Limits::default(),
        tls: None,
        accept: None,
        dial: None,
        connection_limits: ConnectionLimits::default(),
        zeebe: ztransport_engine::ZeebeSettings::default(),
    };
    side.node = side.engine.open_node(settings).unwrap();
    side
}

/// Asserts that exactly these bytes arrive, however they are split across reads.
fn expect(side: &mut [Side], stream: &mut TcpStream, expected: &[u8]) {
    let mut expected = expected.to_vec();
    // An engine's HELLO ends with its instance number, which is random (W-100).
    let is_hello = expected[4] == Kind::Hello as u8;
    if is_hello {
        expected[0] += 12;
        expected.extend([14, 0, 8, 0]);
    }
    assert_eq!(receive(side, stream, expected.len()), expected);
    if is_hello {
        assert_ne!(receive(side, stream, 8), [0; 8]);
    }
}

fn receive(side: &mut [Side], stream: &mut TcpStream, length: usize) -> Vec<u8> {
    let mut got = Vec::new();
    while got.len() < length {
        side[0].turn();
        let mut chunk = vec![0; length - got.len()];
        match stream.read(&mut chunk) {
            Ok(0) => panic!("the connection ended after {got:02x?}"),
            Ok(count) => got.extend_from_slice(&chunk[..count]),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                std::thread::yield_now();
            }
            Err(error) => panic!("{error} after {got:02x?}"),
        }
    }
    got
}

fn wait_for_request(side: &mut [Side], line: &str) {
    let id: u64 = line.split(' ').nth(1).unwrap().parse().unwrap();
    drive(side, |side| caller(&side[0], id).is_some());
}

fn caller(side: &Side, wanted: u64) -> Option<ConnectionKey> {
    side.seen.iter().find_map(|seen| match seen {
        Observed::Event(from, Event::Request { id, .. }, _) if *id == wanted => Some(*from),
        _ => None,
    })
}

fn command(side: &mut [Side], line: &str) {
    let words: Vec<_> = line.split(' ').collect();
    let id = words[1].parse().unwrap();
    // A transcript may reply to a request twice on purpose, so the engine's refusal of a reply or
    // fault is ignored below.
    let Some(peer) = caller(&side[0], id) else {
        panic!("no request has the id {id}")
    };
    let engine = &mut side[0].engine;
    let _refused = match words[0] {
        "reply" => engine.reply(peer, id, Body::Borrowed(&bytes(words[2]))),
        "fault" => {
            let code = FaultCode::from_wire(words[2].parse().unwrap());
            engine.fault(peer, id, code, Retry::Failed, words[3])
        }
        other => panic!("{other} is not for this test"),
    };
    engine.flush();
}

fn bytes(text: &str) -> Vec<u8> {
    text.split(' ')
        .filter(|piece| *piece != "-")
        .flat_map(piece)
        .collect()
}

fn piece(text: &str) -> Vec<u8> {
    let (hex, count) = text
        .split_once('*')
        .map_or((text, 1), |(hex, n)| (hex, n.parse().unwrap()));
    let digits = hex.as_bytes().chunks(2);
    let one: Vec<u8> = digits
        .map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect();
    one.repeat(count)
}
