//! Zeebe's protocol over real sockets, sharing a port with ZT/1 (docs/protocol/zeebe.md, W-70 to
//! W-86).

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use crate::pair::{Observed, Side, certificates_for, drive, raw};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use ztransport_engine::{
    ConnectionLimits, DialOptions, Engine, EngineSettings, FailureKind, NodeSettings, PeerEvent,
    PeerKey, Protocol, ZeebeSettings,
};
use ztransport_proto::Limits;
use ztransport_proto::event::{Body, Event};
use ztransport_proto::zeebe::preamble;
use ztransport_tls as tls;

const CLUSTER: &str = "test";

fn side(tls: Option<Arc<tls::Material>>, limits: Limits, is_accepted: bool) -> Side {
    let mut side = Side::new("unused", None);
    side.engine = Engine::new(EngineSettings::default()).unwrap();
    let opened = side.engine.open_node(settings(tls, limits, is_accepted));
    side.node = opened.unwrap();
    side
}

fn settings(tls: Option<Arc<tls::Material>>, limits: Limits, is_accepted: bool) -> NodeSettings {
    let zeebe = ZeebeSettings {
        is_accepted,
        ..ZeebeSettings::default()
    };
    NodeSettings {
        cluster: CLUSTER.to_owned(),
        node_id: "node".to_owned(),
        advertise: String::new(),
        roles: Vec::new(),
        limits,
        tls,
        accept: None,
        dial: None,
        connection_limits: ConnectionLimits::default(),
        zeebe,
    }
}

fn listen(side: &mut Side) -> String {
    side.engine.listen(side.node, "127.0.0.1:0").unwrap()
}

fn pooled(protocol: Protocol) -> DialOptions<'static> {
    DialOptions {
        protocol,
        ..DialOptions::POOLED
    }
}

fn dial(sides: &mut [Side], address: &str, protocol: Protocol) -> PeerKey {
    let node = sides[1].node;
    let peer = sides[1]
        .engine
        .connect(node, address, &pooled(protocol))
        .unwrap();
    drive(sides, |sides| sides[1].engine.is_up(peer));
    peer
}

/// Sends one request and waits for its echo.
fn send_request(sides: &mut [Side], peer: PeerKey) {
    sides[1]
        .engine
        .request(peer, "echo", Body::Borrowed(b"hello"), None, &[], 7)
        .unwrap();
    drive(sides, |sides| {
        sides[0].echo();
        let reply = |seen: &Observed| matches!(seen, Observed::Event(_, Event::Reply { token: 7, .. }, bytes) if bytes == b"hello");
        let is_there = sides[1].seen.iter().any(reply);
        sides[1].seen.retain(|seen| !reply(seen));
        is_there
    });
}

fn handshake() -> Vec<u8> {
    // The preamble, then protocol version 2 and the sender's address `a:1`.
    [&preamble(CLUSTER)[..], b"\x00\x02\x00\x01a\x00\x00\x00\x01"].concat()
}

fn request(id: u8) -> Vec<u8> {
    vec![1, id, 1, b'x', 0, 4, b'e', b'c', b'h', b'o']
}

#[test]
fn w_70_one_port_serves_both_zt_and_zeebe() {
    let mut sides = [
        side(None, Limits::default(), true),
        side(None, Limits::default(), false),
    ];
    let address = listen(&mut sides[0]);
    let zeebe = dial(&mut sides, &address, Protocol::Zeebe);
    let zt = dial(&mut sides, &address, Protocol::Zt);
    assert_ne!(zeebe, zt);
    for (peer, protocol) in [(zeebe, "zeebe"), (zt, "zt/1"), (zeebe, "zeebe")] {
        send_request(&mut sides, peer);
        assert_eq!(sides[1].engine.peer_info(peer).unwrap().protocol, protocol);
    }
}

#[test]
fn w_86_a_tls_connection_without_alpn_may_speak_only_zeebes_protocol() {
    let made = certificates_for(&["127.0.0.1"], tls::ClientAuth::None);
    let mut sides = [
        side(Some(made.server.clone()), Limits::default(), true),
        side(Some(made.client.clone()), Limits::default(), false),
    ];
    let address = listen(&mut sides[0]);
    let peer = dial(&mut sides, &address, Protocol::Zeebe);
    send_request(&mut sides, peer);
    let session = sides[1].engine.peer_info(peer).unwrap().tls.unwrap();
    assert_eq!(session.alpn, None);

    let mut stream = raw::connect(&address);
    let filter = tls::Filter::dial_with(&made.client, "127.0.0.1", tls::Alpn::MayBeAbsent);
    let mut filter = complete_handshake(&mut sides, &mut stream, filter.unwrap());
    send_sealed(&mut filter, &mut stream, &raw::dialer_bytes(&[]));
    raw::drive_until_closed(&mut sides[..1], "wrong_cluster", 1);
}

#[test]
fn w_86_a_tls_connection_whose_alpn_selects_zt_may_not_speak_zeebes_protocol() {
    let made = certificates_for(&["127.0.0.1"], tls::ClientAuth::None);
    let mut sides = [side(Some(made.server.clone()), Limits::default(), true)];
    let address = listen(&mut sides[0]);
    let mut stream = raw::connect(&address);
    let mut filter = raw::handshake(&mut sides, &mut stream, &made.client);
    send_sealed(&mut filter, &mut stream, &handshake());
    raw::drive_until_closed(&mut sides, "bad_preface", 1);
}

#[test]
fn w_86_a_listener_that_does_not_accept_zeebe_refuses_a_tls_client_without_alpn() {
    let made = certificates_for(&["127.0.0.1"], tls::ClientAuth::None);
    let mut sides = [
        side(Some(made.server), Limits::default(), false),
        side(Some(made.client), Limits::default(), false),
    ];
    let address = listen(&mut sides[0]);
    let node = sides[1].node;
    sides[1]
        .engine
        .connect(node, &address, &pooled(Protocol::Zeebe))
        .unwrap();
    drive(&mut sides, |sides| {
        let failed = |event: &&PeerEvent| matches!(event, PeerEvent::ConnectFailed { error, .. } if error.reason() == "alpn_refused");
        sides[1].peer_events().iter().any(failed)
    });
    raw::drive_until_closed(&mut sides[..1], "alpn_refused", 1);
}

fn complete_handshake(
    sides: &mut [Side],
    stream: &mut TcpStream,
    mut filter: tls::Filter,
) -> tls::Filter {
    stream.set_nonblocking(true).unwrap();
    let mut plain = Vec::new();
    while filter.is_handshaking() || filter.pending_bytes() > 0 {
        if filter.pending_bytes() > 0 {
            filter.write_to(stream).unwrap();
        }
        sides[0].turn();
        let mut chunk = [0; 8192];
        match stream.read(&mut chunk) {
            Ok(count) => filter.handle_input(&chunk[..count], &mut plain).unwrap(),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock),
        }
    }
    filter
}

fn send_sealed(filter: &mut tls::Filter, stream: &mut TcpStream, bytes: &[u8]) {
    filter.seal(bytes).unwrap();
    while filter.pending_bytes() > 0 {
        filter.write_to(stream).unwrap();
    }
}

#[test]
fn w_80_reading_pauses_while_the_request_window_is_full() {
    let limits = Limits {
        request_window_count: 64,
        ..Limits::default()
    };
    let mut sides = [side(None, limits, true)];
    let address = listen(&mut sides[0]);
    let mut stream = raw::connect(&address);
    let requests: Vec<u8> = (0..200).flat_map(|id| request(id % 100)).collect();
    stream.write_all(&[handshake(), requests].concat()).unwrap();
    let request_count = |side: &Side| {
        let is_request =
            |seen: &&Observed| matches!(seen, Observed::Event(_, Event::Request { .. }, _));
        side.seen.iter().filter(is_request).count()
    };
    drive(&mut sides, |sides| request_count(&sides[0]) == 64);
    for _ in 0..10 {
        sides[0].turn();
    }
    assert_eq!(request_count(&sides[0]), 64);
    let mut replied = 0;
    drive(&mut sides, |sides| {
        replied += request_count(&sides[0]);
        sides[0].echo();
        replied == 200
    });
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let received = raw::read_to_end(&mut sides, &mut stream);
    assert_eq!(received.iter().filter(|byte| **byte == b'x').count(), 200);
}

#[test]
fn w_85_a_truncated_frame_is_not_delivered() {
    let mut sides = [side(None, Limits::default(), true)];
    let address = listen(&mut sides[0]);
    for cut in 1..request(1).len() as u64 {
        let mut stream = raw::connect(&address);
        let frame = &request(1)[..cut as usize];
        stream.write_all(&[&handshake(), frame].concat()).unwrap();
        drop(stream);
        raw::drive_until_closed(&mut sides, "connection_lost", cut);
    }
    let delivered = |seen: &Observed| matches!(seen, Observed::Event(_, Event::Request { .. }, _));
    assert!(!sides[0].seen.iter().any(delivered));
}

#[test]
fn w_85_a_draining_node_replies_to_running_requests_and_closes() {
    let mut sides = [side(None, Limits::default(), true)];
    let address = listen(&mut sides[0]);
    let mut stream = raw::connect(&address);
    stream
        .write_all(&[handshake(), request(1)].concat())
        .unwrap();
    let is_request = |seen: &Observed| matches!(seen, Observed::Event(_, Event::Request { .. }, _));
    drive(&mut sides, |sides| sides[0].seen.iter().any(is_request));
    let node = sides[0].node;
    sides[0].engine.drain_node(node);
    sides[0].turn();
    assert!(
        !sides[0]
            .peer_events()
            .iter()
            .any(|event| matches!(event, PeerEvent::Drained))
    );
    sides[0].echo();
    let received = raw::read_to_end(&mut sides, &mut stream);
    assert!(received.ends_with(b"\x02\x01\x01x\x00"), "{received:02x?}");
}

#[test]
fn w_74_metadata_and_streams_to_a_zeebe_peer_are_unsupported() {
    let mut sides = [
        side(None, Limits::default(), true),
        side(None, Limits::default(), false),
    ];
    let address = listen(&mut sides[0]);
    let peer = dial(&mut sides, &address, Protocol::Zeebe);
    let engine = &mut sides[1].engine;
    let body = Body::Borrowed(b"");
    let refused = [
        engine
            .request(peer, "echo", body.clone(), None, b"\x01\x01\x00kv", 1)
            .map(|_| ()),
        engine
            .open_stream(peer, "echo", body.clone(), &[])
            .map(|_| ()),
    ];
    for refusal in refused {
        let refusal = refusal.unwrap_err();
        assert!(
            matches!(refusal, ztransport_engine::Refusal::Unsupported(_)),
            "{refusal:?}"
        );
    }
}

#[test]
fn w_81_a_request_consumed_as_a_one_way_message_gets_no_reply() {
    let mut sides = [
        side(None, Limits::default(), true),
        side(None, Limits::default(), false),
    ];
    let address = listen(&mut sides[0]);
    let peer = dial(&mut sides, &address, Protocol::Zeebe);
    let sent = sides[1].engine.send(peer, "log", Body::Borrowed(b"x"), &[]);
    sent.unwrap();
    let mut came = None;
    drive(&mut sides, |sides| {
        came = sides[0].seen.iter().find_map(|seen| match seen {
            Observed::Event(from, Event::Request { id, .. }, _) => Some((*from, *id)),
            _ => None,
        });
        came.is_some()
    });
    let (from, id) = came.unwrap();
    let engine = &mut sides[0].engine;
    assert!(engine.treat_as_one_way(from, id) && !engine.treat_as_one_way(from, id));
    assert!(engine.reply(from, id, Body::Borrowed(b"")).is_err());
}

#[test]
fn a_queued_request_with_metadata_to_a_zeebe_peer_fails_as_unsupported() {
    let mut sides = [
        side(None, Limits::default(), true),
        side(None, Limits::default(), false),
    ];
    let address = listen(&mut sides[0]);
    let (node, engine) = (sides[1].node, &mut sides[1].engine);
    let dialled = pooled(Protocol::Zeebe);
    let peer = engine.connect(node, &address, &dialled).unwrap();
    let request = engine.request(peer, "echo", Body::Borrowed(b"x"), None, b"metadata", 7);
    request.unwrap();
    drive(&mut sides, |sides| {
        let failed = sides[1]
            .peer_events()
            .into_iter()
            .find_map(|event| match event {
                PeerEvent::Failed { error, .. } => Some(error.kind().clone()),
                _ => None,
            });
        assert!(failed.is_none() || failed == Some(FailureKind::Unsupported));
        failed.is_some()
    });
}

#[test]
fn a_cluster_name_whose_hash_in_zeebes_handshake_looks_like_tls_is_refused() {
    let mut settings = settings(None, Limits::default(), true);
    settings.cluster = "8884-shop".to_owned();
    assert!(preamble(&settings.cluster).starts_with(&[0x16, 0x03]));
    let refused = Side::new("other", None).engine.open_node(settings);
    assert_eq!(*refused.unwrap_err().kind(), FailureKind::Configuration);
}

#[test]
fn the_event_loop_is_not_woken_while_a_full_request_window_pauses_reading() {
    let limits = Limits {
        request_window_count: 64,
        ..Limits::default()
    };
    let mut sides = [
        side(None, limits, true),
        side(None, Limits::default(), false),
    ];
    let address = listen(&mut sides[0]);
    let peer = dial(&mut sides, &address, Protocol::Zeebe);
    for token in 0..100 {
        crate::pair::send_request(&mut sides[1], peer, token);
        sides[1].turn();
        sides[0].turn();
    }
    drive(&mut sides, |sides| {
        let mut waited = [PollFd::from_borrowed_fd(
            sides[0].engine.as_fd(),
            PollFlags::IN,
        )];
        poll(&mut waited, Some(&Timespec::default())).unwrap() == 0
    });
}
