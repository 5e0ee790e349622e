//! Queue slots, buffered bytes and sockets are bounded, and are freed when their owner ends.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpListener;

use crate::pair::raw::{connect, dialer_bytes, drive_until_closed, read_to_end, send};
use crate::pair::{Observed, Side, connected, drive, send_request};
use ztransport_engine::{
    ConnectionKey, ConnectionLimits, DialOptions, Forward, PeerEvent, PeerKey, Refusal,
};
use ztransport_proto::Limits;
use ztransport_proto::event::{Body, Event};

const HOUR_MS: u64 = 3_600_000;

fn server(change: impl FnOnce(&mut Limits, &mut ConnectionLimits)) -> Side {
    let (mut limits, mut connection_limits) = Default::default();
    change(&mut limits, &mut connection_limits);
    Side::with("server", None, limits, connection_limits)
}

fn listening(mut side: Side) -> ([Side; 1], String) {
    let address = side.engine.listen(side.node, "127.0.0.1:0").unwrap();
    ([side], address)
}

fn with_client(server: Side) -> ([Side; 2], PeerKey) {
    connected(server, Side::new("client", None), "127.0.0.1:0")
}

/// Runs the engines in `sides` until the first has received `count` requests. Returns the
/// connection and id of each request.
fn requests(sides: &mut [Side], count: usize) -> Vec<(ConnectionKey, u64)> {
    let mut found = Vec::new();
    drive(sides, |sides| {
        for seen in sides[0].seen.drain(..) {
            if let Observed::Event(from, Event::Request { id, .. }, _) = seen {
                found.push((from, id));
            }
        }
        found.len() >= count
    });
    found
}

#[test]
fn a_small_request_does_not_overtake_a_queued_large_one() {
    let (mut sides, peer) = with_client(Side::new("server", None));
    let long = vec![0; 3 << 20];
    let waiting = |side: &Side| side.engine.peer_statistics(peer).unwrap().pending_calls;
    while waiting(&sides[1]) == 0 {
        let engine = &mut sides[1].engine;
        let request = engine.request(peer, "echo", Body::Borrowed(&long), None, &[], 0);
        request.unwrap();
        let sent = 1 - waiting(&sides[1]);
        requests(&mut sides, sent);
    }
    send_request(&mut sides[1], peer, 1);
    assert_eq!(waiting(&sides[1]), 2);
}

#[test]
fn a_cancelled_forwarded_call_frees_its_bytes_in_the_queue() {
    let (mut sides, peer) = with_client(server(|_, connection_limits| {
        connection_limits.pending_bytes_max = 1_000;
    }));
    let node = sides[0].node;
    let unresolved = sides[0]
        .engine
        .connect(node, "away.example:1", &DialOptions::POOLED);
    let to = unresolved.unwrap();
    let first = sides[1]
        .engine
        .request(peer, "echo", Body::Borrowed(b""), None, &[], 0);
    (1..3).for_each(|token| send_request(&mut sides[1], peer, token));
    let request = requests(&mut sides, 3);
    let forward_request = |gateway: &mut Side, number: usize, bytes: usize| {
        let ((from, id), body) = (request[number], Body::Owned(vec![0; bytes].into()));
        let forward = Forward {
            from,
            to,
            subject: "echo",
            body,
            metadata: &[],
        };
        gateway.engine.forward(forward, id, None)
    };
    forward_request(&mut sides[0], 0, 100).unwrap();
    forward_request(&mut sides[0], 1, 300).unwrap();
    sides[1].engine.cancel(first.unwrap());
    drive(&mut sides, |sides| {
        sides[0].engine.peer_statistics(to).unwrap().pending_calls == 1
    });
    // A forwarding caller's queued bytes count twice against `pending_bytes_max`. The 300 bytes
    // still queued thus use 600 of the 1,000, which leaves 400.
    assert_eq!(
        forward_request(&mut sides[0], 2, 401),
        Err(Refusal::Limit("pending_bytes_max"))
    );
    forward_request(&mut sides[0], 2, 400).unwrap();
}

#[test]
fn a_stream_blocked_by_unread_streams_gets_credit_once_its_reader_waits_for_it() {
    let (mut sides, peer) = with_client(Side::new("server", None));
    let long = vec![0; 4 << 20];
    let mut upload = || {
        let engine = &mut sides[1].engine;
        let (on, id) = engine
            .open_stream(peer, "upload", Body::Borrowed(b""), &[])
            .unwrap();
        let is_sent = engine.stream_send(on, id, Body::Borrowed(&long)).is_ok();
        drive(&mut sides, |sides| {
            sides[1].engine.peer_statistics(peer).unwrap().queue_bytes == 0
        });
        (!is_sent).then_some((on, id))
    };
    let (on, id) = (0..8).find_map(|_| upload()).unwrap();
    send_request(&mut sides[1], peer, 0);
    let (from, _) = requests(&mut sides, 1)[0];
    sides[0].engine.await_stream(from, id);
    drive(&mut sides, |sides| {
        sides[1]
            .engine
            .stream_send(on, id, Body::Borrowed(&long))
            .is_ok()
    });
}

#[test]
fn a_partly_received_message_counts_towards_a_connections_buffered_bytes() {
    let (mut sides, peer) = with_client(Side::new("server", None));
    send_request(&mut sides[1], peer, 0);
    let (from, _) = requests(&mut sides, 1)[0];
    let long = Body::Owned(vec![0; 4 << 20].into());
    sides[1].engine.send(peer, "upload", long, &[]).unwrap();
    drive(&mut sides, |sides| {
        sides[0].engine.held_bytes(from) > 1 << 20
    });
    assert!(sides[0].engine.held_bytes(from) < 5 << 20);
}

#[test]
fn a_closed_connection_no_longer_counts_against_connections_max() {
    let (mut sides, address) = listening(server(|_, connection_limits| {
        connection_limits.connections_max = 1;
    }));
    for _ in 0..3 {
        let mut stream = connect(&address);
        send(&mut stream, &dialer_bytes(&[b"x"]));
        requests(&mut sides, 1);
        drop(stream);
        drive(&mut sides, |sides| {
            sides[0].engine.peers(sides[0].node).is_empty()
        });
        let is_refusal = |event: &&PeerEvent| matches!(event, PeerEvent::Refused { .. });
        assert!(
            !sides[0].peer_events().iter().any(is_refusal),
            "it had sent HELLO"
        );
    }
    let statistics = sides[0].engine.node_statistics(sides[0].node).unwrap();
    assert_eq!(statistics.accepted, 3);
    assert!(statistics.turn_nanos_max > 0);
}

#[test]
fn a_refused_peer_that_keeps_sending_is_eventually_disconnected() {
    let (mut sides, address) = listening(server(|_, connection_limits| {
        connection_limits.linger_ms = HOUR_MS;
    }));
    let mut stream = connect(&address);
    send(&mut stream, b"GET / HTTP/1.1\r\n\r\n");
    read_to_end(&mut sides, &mut stream);
    let is_cut = (0..5_000).any(|_| {
        sides[0].turn();
        let written = stream.write(&[0; 9_999]);
        written.is_err_and(|error| error.kind() != ErrorKind::WouldBlock)
    });
    assert!(is_cut);
    assert!(matches!(
        sides[0].peer_events()[..],
        [PeerEvent::Refused { .. }]
    ));
}

#[test]
fn a_peer_that_does_not_read_its_replies_gets_a_tcp_reset() {
    let (mut sides, address) = listening(server(|_, connection_limits| {
        connection_limits.write_stall_ms = 50;
    }));
    let mut stream = connect(&address);
    send(&mut stream, &dialer_bytes(&[&b"x"[..]; 8]));
    for (from, id) in requests(&mut sides, 8) {
        let response = Body::Owned(vec![0; 4 << 20].into());
        sides[0].engine.reply(from, id, response).unwrap();
    }
    drive_until_closed(&mut sides, "slow_consumer", 1);
    let ended = stream.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(ended.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn dials_to_a_hosts_other_addresses_are_closed_once_one_address_has_connected() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let ([healthy], address) = listening(Side::new("server", None));
    let mut client = server(|limits, _| limits.hello_timeout_ms = 60_000);
    let dialled = client
        .engine
        .connect(client.node, "two.example:1", &DialOptions::POOLED);
    let (peer, node) = (dialled.unwrap(), client.node);
    let addresses = vec![silent.local_addr().unwrap(), address.parse().unwrap()];
    client.engine.resolved(peer, Ok(addresses));
    let mut sides = [healthy, client];
    drive(&mut sides, |sides| sides[1].engine.is_up(peer));
    assert_eq!(
        sides[1].engine.node_statistics(node).unwrap().connections,
        1
    );
}
