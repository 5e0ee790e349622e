//! Listeners at their limits of handshakes and connections, and redialling on demand.

use std::net::TcpStream;

use ztransport_engine::{ConnectionLimits, DialOptions, NodeStatistics, PeerEvent};
use ztransport_proto::Limits;

use crate::pair::raw::{connect, send};
use crate::pair::{Side, certificates, connected, drive};

/// A TLS server with these limits, a client, and the server's address.
fn sides(links: ConnectionLimits) -> ([Side; 2], String) {
    let tls = certificates();
    let mut server = Side::with("server", Some(tls.server), Limits::default(), links);
    let address = server.engine.listen(server.node, "127.0.0.1:0").unwrap();
    ([server, Side::new("client", Some(tls.client))], address)
}

/// Four handshakes at a time, by either limit.
fn narrow_limits() -> [ConnectionLimits; 2] {
    [(4, 1_024), (1_024, 4)].map(|(all, per_source)| ConnectionLimits {
        handshakes_max: all,
        handshakes_per_source_max: per_source,
        ..ConnectionLimits::default()
    })
}

/// Dials so many times, without retries, and waits until all are connected.
fn connect_all(sides: &mut [Side; 2], address: &str, count: usize) {
    let [_, client] = sides;
    let mut dial = |_| (client.engine).connect(client.node, address, &DialOptions::default());
    let peers: Vec<_> = (0..count).map(|index| dial(index).unwrap()).collect();
    // Every ClientHello is on its way before the server looks.
    while statistics(client).dialled < count as u64 {
        client.turn();
    }
    client.engine.flush();
    drive(sides, |sides| {
        let has_failed = |event: &&PeerEvent| matches!(event, PeerEvent::ConnectFailed { .. });
        assert!(!sides[1].notices().iter().any(has_failed));
        peers.iter().all(|peer| sides[1].engine.is_up(*peer))
    });
}

fn statistics(side: &Side) -> NodeStatistics {
    side.engine.node_statistics(side.node).unwrap()
}

#[test]
fn a_crowd_waits_for_handshakes_that_progress() {
    for links in narrow_limits() {
        let (mut sides, address) = sides(links);
        connect_all(&mut sides, &address, 60);
        let found = statistics(&sides[0]);
        assert_eq!((found.accepted, found.closed.len()), (60, 0));
    }
}

#[test]
fn an_honest_client_gets_past_silent_and_stalled_sockets() {
    for (links, sent) in narrow_limits().into_iter().zip([&b""[..], b"\x16\x03\x01"]) {
        let (mut sides, address) = sides(links);
        let mut crowd: Vec<TcpStream> = (0..100).map(|_| connect(&address)).collect();
        crowd.iter_mut().for_each(|socket| send(socket, sent));
        connect_all(&mut sides, &address, 1);
        let closed = statistics(&sides[0]).closed;
        assert_eq!(closed.values().sum::<u64>(), 97, "{closed:?}");
    }
}

#[test]
fn a_handshake_that_stalls_after_the_servers_flight_is_evicted() {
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
fn a_full_node_reports_its_limit() {
    let (mut sides, address) = sides(ConnectionLimits {
        connections_max: 2,
        ..ConnectionLimits::default()
    });
    connect_all(&mut sides, &address, 2);
    let _third = connect(&address);
    drive(&mut sides, |sides| {
        sides[0].notices().iter().any(|event| {
            matches!(event, PeerEvent::Refused { error } if error.reason() == "connections_max")
        })
    });
}

#[test]
fn connect_cuts_a_backoff_short_with_one_dial() {
    let links = ConnectionLimits {
        redial_base_ms: 86_400_000,
        redial_cap_ms: 86_400_000,
        ..ConnectionLimits::default()
    };
    let client = Side::with("client", None, Limits::default(), links);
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
