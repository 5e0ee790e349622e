//! Messages between two engines over real sockets, in plaintext and TLS.

use std::net::TcpListener;
use std::time::Duration;

use crate::pair::{Observed, Side, certificates, connected, drive};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use ztransport_engine::{Batch, ConnectionLimits, DialOptions, PeerEvent, PeerKey, Refusal};
use ztransport_proto::Limits;
use ztransport_proto::event::{Body, Event};

const TIMEOUT: Duration = Duration::from_secs(30);

fn sides(tls: bool, address: &str) -> ([Side; 2], PeerKey) {
    let certificates = tls.then(certificates);
    let server = certificates.as_ref().map(|c| c.server.clone());
    let client = certificates.as_ref().map(|c| c.client.clone());
    connected(
        Side::new("server", server),
        Side::new("client", client),
        address,
    )
}

fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|index| (index * 31 % 251) as u8).collect()
}

fn replies(side: &Side) -> Vec<(u64, &[u8])> {
    side.seen
        .iter()
        .filter_map(|seen| match seen {
            Observed::Event(_, Event::Reply { token, .. }, bytes) => {
                Some((*token, bytes.as_slice()))
            }
            _ => None,
        })
        .collect()
}

fn echo_everywhere(tls: bool, address: &str) {
    let (mut sides, peer) = sides(tls, address);
    let sizes = [
        0,
        1,
        127,
        128,
        4_096,
        65_535,
        65_536,
        65_537,
        300_000,
        4 << 20,
    ];
    for (token, bytes) in sizes.iter().enumerate() {
        let body = Body::Owned(pattern(*bytes).into());
        sides[1]
            .engine
            .request(peer, "echo", body, Some(TIMEOUT), &[], token as u64)
            .unwrap();
    }
    drive(&mut sides, |sides| {
        sides[0].echo();
        replies(&sides[1]).len() == sizes.len()
    });
    for (token, bytes) in replies(&sides[1]) {
        assert!(
            bytes == pattern(sizes[token as usize]),
            "{} bytes",
            sizes[token as usize]
        );
    }
}

#[test]
fn payloads_from_empty_to_4_mib_are_echoed_intact_in_plaintext() {
    echo_everywhere(false, "127.0.0.1:0");
}

#[test]
fn payloads_from_empty_to_4_mib_are_echoed_intact_over_mutual_tls() {
    echo_everywhere(true, "127.0.0.1:0");
}

#[test]
fn payloads_are_echoed_intact_over_ipv6() {
    if let Err(error) = TcpListener::bind("[::1]:0") {
        eprintln!("skipped: needs IPv6, and [::1] cannot be bound here: {error}");
        return;
    }
    echo_everywhere(true, "[::1]:0");
}

#[test]
fn payloads_are_echoed_intact_over_a_unix_socket() {
    let path = std::env::temp_dir().join(format!("zt-engine-{}.sock", std::process::id()));
    echo_everywhere(true, &format!("unix:{}", path.display()));
    assert!(
        path.exists(),
        "the file stays while its engine lives, and is replaced by the next"
    );
    echo_everywhere(false, &format!("unix:{}", path.display()));
    std::fs::remove_file(path).unwrap();
}

#[test]
fn a_slow_consumer_blocks_only_its_own_subject() {
    let (mut sides, peer) = sides(true, "127.0.0.1:0");
    let body = pattern(1_000);
    let mut sent = 0;
    drive(&mut sides, |sides| {
        while sides[1]
            .engine
            .send(peer, "slow", Body::Borrowed(&body), &[])
            .is_ok()
        {
            sent += 1;
        }
        let refused = sides[1]
            .engine
            .send(peer, "slow", Body::Borrowed(&body), &[]);
        assert_eq!(refused, Err(Refusal::WouldBlock));
        let arrived = sides[0].seen.iter().filter(|s| is_send(s)).count();
        // The window is full and all sent messages have arrived, so the producer is blocked on
        // credit.
        arrived == sent && sent > 200
    });
    sides[1]
        .engine
        .request(peer, "echo", Body::Borrowed(b"x"), Some(TIMEOUT), &[], 1)
        .unwrap();
    sides[1]
        .engine
        .send(peer, "other", Body::Borrowed(&body), &[])
        .unwrap();
    let mut accepted = None;
    drive(&mut sides, |sides| {
        for seen in sides[0].echo() {
            if let Observed::Event(from, Event::Send { subject, .. }, _) = seen {
                accepted.get_or_insert((from, subject));
            }
        }
        !replies(&sides[1]).is_empty()
    });
    let (from, subject) = accepted.unwrap();
    sides[0]
        .engine
        .release(from, subject, sent as u32, sent as u64 * 1_000);
    drive(&mut sides, |sides| {
        sides[1]
            .seen
            .iter()
            .any(|seen| matches!(seen, Observed::Event(_, Event::SubjectCredit { .. }, _)))
    });
    sides[1]
        .engine
        .send(peer, "slow", Body::Borrowed(&body), &[])
        .unwrap();
}

fn is_send(seen: &Observed) -> bool {
    matches!(seen, Observed::Event(_, Event::Send { .. }, _))
}

#[test]
fn one_way_messages_arrive_in_order() {
    let (mut sides, peer) = sides(true, "127.0.0.1:0");
    let (mut sent, mut arrived) = (0_u32, 0_u32);
    drive(&mut sides, |sides| {
        let [server, client] = sides else {
            unreachable!("two sides")
        };
        while sent < 50_000 {
            let bytes = sent.to_le_bytes();
            if client
                .engine
                .send(peer, "log", Body::Borrowed(&bytes), &[])
                .is_err()
            {
                break;
            }
            sent += 1;
        }
        for seen in std::mem::take(&mut server.seen) {
            let Observed::Event(from, Event::Send { subject, .. }, bytes) = seen else {
                continue;
            };
            assert_eq!(bytes, arrived.to_le_bytes());
            arrived += 1;
            server.engine.release(from, subject, 1, 4);
        }
        arrived == 50_000
    });
}

#[test]
fn streams_are_bidirectional_and_acknowledge_messages() {
    let (mut sides, peer) = sides(true, "127.0.0.1:0");
    let (on, id) = sides[1]
        .engine
        .open_stream(peer, "jobs", Body::Borrowed(b"open"), &[])
        .unwrap();
    for _ in 0..10 {
        sides[1]
            .engine
            .stream_send(on, id, Body::Borrowed(b"item"))
            .unwrap();
    }
    sides[1].engine.stream_finish(on, id).unwrap();
    let mut taken = 0;
    drive(&mut sides, |sides| {
        for seen in std::mem::take(&mut sides[0].seen) {
            match seen {
                Observed::Event(from, Event::StreamData { id, .. }, bytes) => {
                    taken += 1;
                    sides[0]
                        .engine
                        .release_stream(from, id, 1, bytes.len() as u64);
                    sides[0]
                        .engine
                        .stream_send(from, id, Body::Borrowed(&bytes))
                        .unwrap();
                }
                Observed::Event(from, Event::StreamEnd { id }, _) => {
                    sides[0].engine.flush_credit_stream(from, id);
                    sides[0].engine.stream_finish(from, id).unwrap();
                }
                _ => {}
            }
        }
        let seen = &sides[1].seen;
        let acknowledged = seen.iter().any(|s| {
            matches!(
                s,
                Observed::Event(_, Event::StreamAcknowledged { count: 10, .. }, _)
            )
        });
        let ended = seen
            .iter()
            .any(|s| matches!(s, Observed::Event(_, Event::StreamEnd { .. }, _)));
        acknowledged && ended
    });
    assert_eq!(taken, 10);
}

#[test]
fn the_engine_relays_replies_to_forwarded_calls_without_involving_the_application() {
    let mut sides = [
        Side::new("broker", None),
        Side::new("gateway", None),
        Side::new("client", None),
    ];
    let node = sides[0].node;
    let broker = sides[0].engine.listen(node, "127.0.0.1:0").unwrap();
    let node = sides[1].node;
    let gateway = sides[1].engine.listen(node, "127.0.0.1:0").unwrap();
    let upstream = sides[1]
        .engine
        .connect(node, &broker, &DialOptions::POOLED)
        .unwrap();
    let node = sides[2].node;
    let peer = sides[2]
        .engine
        .connect(node, &gateway, &DialOptions::POOLED)
        .unwrap();
    for token in 0..20 {
        let body = pattern(token as usize * 10_000);
        sides[2]
            .engine
            .request(
                peer,
                "orders",
                Body::Owned(body.into()),
                Some(TIMEOUT),
                &[],
                token,
            )
            .unwrap();
    }
    drive(&mut sides, |sides| {
        sides[0].echo();
        forward_all(&mut sides[1], upstream);
        replies(&sides[2]).len() == 20
    });
    for (token, bytes) in replies(&sides[2]) {
        assert_eq!(bytes, pattern(token as usize * 10_000));
    }
}

fn forward_all(side: &mut Side, to: PeerKey) {
    for seen in std::mem::take(&mut side.seen) {
        let Observed::Event(from, Event::Request { id, deadline, .. }, bytes) = seen else {
            continue;
        };
        let forward = ztransport_engine::Forward {
            from,
            to,
            subject: "orders",
            body: Body::Owned(bytes.into()),
            metadata: &[],
        };
        side.engine.forward(forward, id, deadline).unwrap();
    }
}

#[test]
fn a_drain_finishes_running_calls_and_accepts_no_new_ones() {
    let (mut sides, peer) = sides(true, "127.0.0.1:0");
    sides[1]
        .engine
        .request(peer, "echo", Body::Borrowed(b"x"), Some(TIMEOUT), &[], 1)
        .unwrap();
    sides[1].engine.flush();
    drive(&mut sides, |sides| !sides[0].seen.is_empty());
    let node = sides[0].node;
    sides[0].engine.drain_node(node);
    drive(&mut sides, |sides| {
        sides[1]
            .seen
            .iter()
            .any(|seen| matches!(seen, Observed::Event(_, Event::GoAway { .. }, _)))
    });
    sides[1]
        .engine
        .request(peer, "echo", Body::Borrowed(b"y"), Some(TIMEOUT), &[], 2)
        .unwrap();
    drive(&mut sides, |sides| {
        sides[0]
            .echo()
            .iter()
            .any(|seen| matches!(seen, Observed::PeerEvent(_, PeerEvent::Drained)))
    });
    drive(&mut sides, |sides| {
        sides[1].seen.iter().any(|seen| {
            matches!(
                seen,
                Observed::PeerEvent(_, PeerEvent::Down { gone: None, .. })
            )
        })
    });
    assert_eq!(replies(&sides[1]), [(1, &b"x"[..])]);
}

#[test]
fn a_request_is_served_in_the_same_loop_iteration_as_another_peers_bulk_traffic() {
    let (sides, bulk) = sides(false, "127.0.0.1:0");
    let [mut server, client] = sides;
    let address = client.engine.peer_info(bulk).unwrap().address;
    let mut other = Side::new("other", None);
    let peer = other
        .engine
        .connect(other.node, &address, &DialOptions::POOLED)
        .unwrap();
    let mut all = [server, client, other];
    drive(&mut all, |all| all[2].engine.is_up(peer));
    let body = pattern(32 * 1024);
    while all[1]
        .engine
        .send(bulk, "bulk", Body::Borrowed(&body), &[])
        .is_ok()
    {}
    all[1].engine.flush();
    all[2]
        .engine
        .request(peer, "echo", Body::Borrowed(b"x"), Some(TIMEOUT), &[], 1)
        .unwrap();
    all[2].engine.flush();
    [server, _, _] = all;
    // Both sockets are ready, and one loop iteration must serve both, however much input the first
    // has.
    server.turn();
    let request = |seen: &Observed| matches!(seen, Observed::Event(_, Event::Request { .. }, _));
    assert!(server.seen.iter().any(is_send) && server.seen.iter().any(request));
}

#[test]
fn two_draining_nodes_each_get_a_drained_event() {
    let mut side = Side::new("first", None);
    let settings = ztransport_engine::NodeSettings {
        cluster: "test".to_owned(),
        node_id: "second".to_owned(),
        advertise: String::new(),
        roles: Vec::new(),
        limits: Limits::default(),
        tls: None,
        accept: None,
        dial: None,
        connection_limits: ConnectionLimits::default(),
        zeebe: ztransport_engine::ZeebeSettings::default(),
    };
    let nodes = [side.node, side.engine.open_node(settings).unwrap()];
    for node in nodes {
        side.engine.drain_node(node);
    }
    let mut batch = Batch::new();
    let mut reported = Vec::new();
    while side.engine.poll(&mut batch).unwrap() == ztransport_engine::Poll::Work {
        assert!(matches!(batch.peer_events[..], [PeerEvent::Drained]));
        reported.push(batch.node);
    }
    assert_eq!(reported, nodes);
}

#[test]
fn large_output_is_written_without_waiting_for_a_flush() {
    let (mut sides, peer) = sides(false, "127.0.0.1:0");
    let engine = &mut sides[1].engine;
    assert_eq!(engine.peers(sides[1].node), [peer]);
    let before = engine.peer_statistics(peer).unwrap().bytes_sent;
    engine
        .send(peer, "log", Body::Borrowed(b"little"), &[])
        .unwrap();
    assert_eq!(engine.peer_statistics(peer).unwrap().bytes_sent, before);
    for _ in 0..20 {
        let body = Body::Owned(pattern(10_000).into());
        engine.send(peer, "log", body, &[]).unwrap();
    }
    assert!(engine.peer_statistics(peer).unwrap().bytes_sent > before);
    assert_eq!(engine.spin_nanos(), None);
}

#[test]
fn wants_flush_is_set_only_by_output_queued_between_loop_iterations() {
    let (mut sides, peer) = sides(false, "127.0.0.1:0");
    let engine = &mut sides[1].engine;
    assert!(!engine.wants_flush());
    engine.send(peer, "log", Body::Borrowed(b"x"), &[]).unwrap();
    assert!(engine.wants_flush() && !engine.wants_flush());
    assert!(!engine.flush_overdue());
    engine.flush();
    let mut batch = Batch::new();
    // Output queued during a loop iteration is flushed at its end, so it must not make
    // `wants_flush` return `true`.
    let is_message = |event: &Event| matches!(event, Event::Send { .. });
    while !batch.events.iter().any(is_message) {
        sides[0].engine.poll(&mut batch).unwrap();
    }
    let server = &mut sides[0].engine;
    let client = batch.peer;
    let body = Body::Borrowed(b"y");
    server.send(client, "log", body, &[]).unwrap();
    assert!(!server.wants_flush());
}

#[test]
fn a_short_timeout_fires_although_a_longer_one_was_set_first() {
    // Long keepalive intervals ensure that no other timer fires during the test.
    let limits = Limits {
        ping_interval_ms: 60_000,
        liveness_timeout_ms: 120_000,
        ..Limits::default()
    };
    let side = |name| Side::with(name, None, limits.clone(), ConnectionLimits::default());
    let (mut sides, peer) = connected(side("server"), side("client"), "127.0.0.1:0");
    let soon = Duration::from_millis(20);
    for (token, timeout) in [(1, TIMEOUT), (2, soon)] {
        let engine = &mut sides[1].engine;
        let request = engine.request(peer, "a", Body::Borrowed(b""), Some(timeout), &[], token);
        request.unwrap();
        engine.flush();
    }
    drive(&mut sides, |sides| {
        let is_expired =
            |seen: &Observed| matches!(seen, Observed::Event(_, Event::Expired { token: 2 }, _));
        sides[1].seen.iter().any(is_expired)
    });
}

#[test]
fn output_that_stays_unwritten_is_eventually_reported_as_overdue_for_a_flush() {
    let (mut sides, peer) = sides(false, "127.0.0.1:0");
    let engine = &mut sides[1].engine;
    engine.send(peer, "log", Body::Borrowed(b"x"), &[]).unwrap();
    // A hundred million calls take far longer than `OUTPUT_AGE_NANOS_MAX`, after which unwritten
    // output is overdue, so the loop ends early.
    assert!((0..100_000_000).any(|_| engine.flush_overdue()));
    engine.flush();
    assert!(!engine.flush_overdue());
}

#[test]
fn a_message_lost_with_its_connection_counts_as_unconfirmed() {
    let (sides, peer) = sides(false, "127.0.0.1:0");
    let [server, mut client] = sides;
    let body = Body::Borrowed(b"x");
    client.engine.send(peer, "log", body, &[]).unwrap();
    client.engine.flush();
    drop(server);
    let mut sides = [client];
    let is_down = |event: &&PeerEvent| matches!(event, PeerEvent::Down { .. });
    drive(&mut sides, |sides| {
        sides[0].peer_events().iter().any(is_down)
    });
    let reported = sides[0].engine.peer_statistics(peer).unwrap();
    assert_eq!(reported.unconfirmed, 1);
}

#[test]
fn the_engines_descriptor_stops_being_readable_once_an_expired_timer_is_handled() {
    let mut side = Side::new("lone", None);
    // No socket signals the `Drained` event, so the engine wakes itself with its timer.
    side.engine.drain_node(side.node);
    let mut sides = [side];
    let is_drained = |event: &&PeerEvent| matches!(event, PeerEvent::Drained);
    drive(&mut sides, |sides| {
        sides[0].peer_events().iter().any(is_drained)
    });
    while !sides[0].turn() {}
    let counted = sides[0].engine.node_statistics(sides[0].node).unwrap();
    assert!(counted.turns > 1);
    let mut waited = [PollFd::from_borrowed_fd(
        sides[0].engine.as_fd(),
        PollFlags::IN,
    )];
    assert_eq!(poll(&mut waited, Some(&Timespec::default())).unwrap(), 0);
}

#[test]
fn redials_of_a_lost_peer_back_off() {
    let (sides, _) = sides(false, "127.0.0.1:0");
    let [server, client] = sides;
    drop(server);
    let mut waits = Vec::new();
    drive(&mut [client], |sides| {
        for seen in sides[0].seen.drain(..) {
            match seen {
                Observed::PeerEvent(_, PeerEvent::Down { next_ms, .. }) => waits.extend(next_ms),
                Observed::PeerEvent(_, PeerEvent::RedialFailed { next_ms, .. }) => {
                    waits.push(next_ms);
                }
                _ => {}
            }
        }
        waits.len() >= 4
    });
    // Each backoff is random, below a bound that doubles. The chance that all four are at most 1
    // ms, which would fail the test, is less than one in a million.
    assert!(waits.iter().any(|wait| *wait > 1), "{waits:?}");
}

#[test]
fn a_drain_ends_a_lost_peer_instead_of_waiting_for_it() {
    let (sides, peer) = sides(false, "127.0.0.1:0");
    let [server, mut client] = sides;
    client.engine.drain_node(client.node);
    drop(server);
    let mut sides = [client];
    let is_drained = |event: &&PeerEvent| matches!(event, PeerEvent::Drained);
    drive(&mut sides, |sides| {
        sides[0].peer_events().iter().any(is_drained)
    });
    assert!(sides[0].engine.peer_info(peer).is_none());
}
