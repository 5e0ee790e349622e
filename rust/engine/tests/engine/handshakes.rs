//! Listeners at their limits of handshakes and connections, and the pace of dials.

use std::net::{TcpListener, TcpStream};

use ztransport_engine::{ConnectionLimits, DialOptions, NodeStatistics, PeerEvent, PeerKey};
use ztransport_proto::Limits;

use crate::pair::raw::{connect, send};
use crate::pair::{Side, certificates, connected, drive};

/// A TLS server with these limits, a client, and the server's address.
fn sides(connection_limits: ConnectionLimits) -> ([Side; 2], String) {
    let tls = certificates();
    let mut server = Side::with(
        "server",
        Some(tls.server),
        Limits::default(),
        connection_limits,
    );
    let address = server.engine.listen(server.node, "127.0.0.1:0").unwrap();
    ([server, Side::new("client", Some(tls.client))], address)
}

/// Two sets of limits that allow four concurrent handshakes: in total, and per source address.
fn narrow_limits() -> [ConnectionLimits; 2] {
    [(4, 1_024), (1_024, 4)].map(|(all, per_source)| ConnectionLimits {
        handshakes_max: all,
        handshakes_per_source_max: per_source,
        ..ConnectionLimits::default()
    })
}

/// Opens `count` unpooled connections, and waits until all are established.
fn connect_all(sides: &mut [Side; 2], address: &str, count: usize) {
    let [_, client] = sides;
    let mut dial = |_| (client.engine).connect(client.node, address, &DialOptions::default());
    let peers: Vec<_> = (0..count).map(|index| dial(index).unwrap()).collect();
    // Send every ClientHello before the server runs.
    while statistics(client).dialled < count as u64 {
        client.turn();
    }
    client.engine.flush();
    drive(sides, |sides| {
        let has_failed = |event: &&PeerEvent| matches!(event, PeerEvent::ConnectFailed { .. });
        assert!(!sides[1].peer_events().iter().any(has_failed));
        peers.iter().all(|peer| sides[1].engine.is_up(*peer))
    });
}

fn statistics(side: &Side) -> NodeStatistics {
    side.engine.node_statistics(side.node).unwrap()
}

#[test]
fn clients_beyond_the_handshake_limit_wait_and_all_connect() {
    for connection_limits in narrow_limits() {
        let (mut sides, address) = sides(connection_limits);
        connect_all(&mut sides, &address, 60);
        let found = statistics(&sides[0]);
        assert_eq!((found.accepted, found.closed.len()), (60, 0));
    }
}

#[test]
fn a_client_connects_despite_silent_and_stalled_handshakes() {
    for (connection_limits, sent) in narrow_limits().into_iter().zip([&b""[..], b"\x16\x03\x01"]) {
        let (mut sides, address) = sides(connection_limits);
        let mut crowd: Vec<TcpStream> = (0..100).map(|_| connect(&address)).collect();
        crowd.iter_mut().for_each(|socket| send(socket, sent));
        connect_all(&mut sides, &address, 1);
        let closed = statistics(&sides[0]).closed;
        assert_eq!(closed.values().sum::<u64>(), 97, "{closed:?}");
    }
}

#[test]
fn a_client_that_stalls_after_its_tls_client_hello_is_evicted_at_the_handshake_limit() {
    let (mut sides, address) = sides(ConnectionLimits {
        handshakes_max: 1,
        handshake_timeout_ms: 60_000,
        ..ConnectionLimits::default()
    });
    let mut stalled = connect(&address);
    let mut filter = ztransport_tls::Filter::dial(&certificates().client, "127.0.0.1").unwrap();
    filter.write_to(&mut stalled).unwrap();
    connect_all(&mut sides, &address, 1);
    assert_eq!(statistics(&sides[0]).closed["handshakes_max"], 1);
}

#[test]
fn a_node_at_connections_max_reports_that_it_refused_a_further_connection() {
    let (mut sides, address) = sides(ConnectionLimits {
        connections_max: 2,
        ..ConnectionLimits::default()
    });
    connect_all(&mut sides, &address, 2);
    let _third = connect(&address);
    drive(&mut sides, |sides| {
        sides[0].peer_events().iter().any(|event| {
            matches!(event, PeerEvent::Refused { error } if error.reason() == "connections_max")
        })
    });
}

#[test]
fn only_a_plaintext_dialer_is_told_that_a_server_which_sent_nothing_may_expect_tls() {
    for tls in [None, Some(certificates().client)] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (is_plain, mut sides) = (tls.is_none(), [Side::new("client", tls)]);
        dial_many(&mut sides[0], &address, &address, 1);
        drop(listener.accept().unwrap());
        drive(&mut sides, |sides| !sides[0].peer_events().is_empty());
        let text = format!("{:?}", sides[0].peer_events());
        assert!(text.contains("may be full"), "{text}");
        assert_eq!(text.contains("or expect TLS"), is_plain, "{text}");
    }
}

/// Starts `count` unpooled dials. The name in `name` resolves to `address` for all of them at once.
fn dial_many(client: &mut Side, name: &str, address: &str, count: usize) -> Vec<PeerKey> {
    let mut dial = |_| (client.engine).connect(client.node, name, &DialOptions::default());
    let peers: Vec<_> = (0..count).map(|index| dial(index).unwrap()).collect();
    for peer in &peers {
        (client.engine).resolved(*peer, Ok(vec![address.parse().unwrap()]));
    }
    peers
}

fn sockets(side: &Side) -> usize {
    side.engine.connections(side.node).len()
}

#[test]
fn most_of_a_burst_of_dials_is_queued_and_all_connect() {
    for host in ["127.0.0.1", "localhost"] {
        let (mut sides, address) = sides(ConnectionLimits::default());
        let name = address.replace("127.0.0.1", host);
        let peers = dial_many(&mut sides[1], &name, &address, 200);
        assert_eq!(sockets(&sides[1]), 64);
        drive(&mut sides, |sides| {
            peers.iter().all(|peer| sides[1].engine.is_up(*peer))
        });
        assert_eq!(statistics(&sides[1]).dialled, 200);
    }
}

#[test]
fn dials_that_get_no_response_delay_no_other() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let unresponsive = silent.local_addr().unwrap().to_string();
    let (mut sides, address) = sides(ConnectionLimits::default());
    let client = &mut sides[1];
    dial_many(client, &unresponsive, &unresponsive, 200);
    let last = dial_many(client, &address, &address, 1)[0];
    while statistics(client).dialled == 0 {
        client.turn();
    }
    let before = sockets(client);
    dial_many(client, &address, &address, 1);
    assert!(before < 200 && sockets(client) == before + 1);
    drive(&mut sides, |sides| sides[1].engine.is_up(last));
    assert_eq!(sockets(&sides[1]), 202);
}

#[test]
fn a_peer_that_is_closed_while_its_dial_is_queued_is_not_dialled() {
    let (mut sides, address) = sides(ConnectionLimits::default());
    let peers = dial_many(&mut sides[1], &address, &address, 66);
    sides[1].engine.close_peer(peers[64]);
    drive(&mut sides, |sides| sides[1].engine.is_up(peers[65]));
    assert_eq!(sockets(&sides[1]), 65);
}

#[test]
fn repeated_connect_during_backoff_redials_early_and_only_once() {
    let connection_limits = ConnectionLimits {
        redial_base_ms: 86_400_000,
        redial_cap_ms: 86_400_000,
        ..ConnectionLimits::default()
    };
    let client = Side::with("client", None, Limits::default(), connection_limits);
    let (mut sides, peer) = connected(Side::new("server", None), client, "127.0.0.1:0");
    let address = sides[1].engine.peer_info(peer).unwrap().address;
    let accepted = sides[0].engine.peers(sides[0].node)[0];
    sides[0].engine.close_peer(accepted);
    drive(&mut sides, |sides| !sides[1].engine.is_up(peer));
    let node = sides[1].node;
    drive(&mut sides, |sides| {
        let again = (sides[1].engine).connect(node, &address, &DialOptions::POOLED);
        sides[1].engine.is_up(again.unwrap())
    });
    assert_eq!(sides[1].engine.peer_statistics(peer).unwrap().redials, 1);
}
