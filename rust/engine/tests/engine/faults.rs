//! The engine's reaction to misconfigured, broken and hostile peers.

use std::net::Shutdown;
use std::sync::Arc;
use std::time::Duration;

use crate::pair::raw::{
    connect, dialer, dialer_bytes, drain, drive_until_closed, events, handshake, read_to_end, send,
};
use crate::pair::{
    Ca, FixedClock, Observed, Side, certificates, certificates_for, connected, drive, new_ca,
    send_request,
};
use ztransport_engine::{ConnectionLimits, DialOptions, Failure, FailureKind, PeerEvent};
use ztransport_proto::Limits;
use ztransport_proto::event::{Body, Event};
use ztransport_proto::fault::Retry;
use ztransport_tls as tls;

const LONG: Duration = Duration::from_secs(30);

fn listening(
    tls: Option<Arc<tls::Material>>,
    limits: Limits,
    connection_limits: ConnectionLimits,
) -> ([Side; 1], String) {
    let mut side = Side::with("server", tls, limits, connection_limits);
    let address = side.engine.listen(side.node, "127.0.0.1:0").unwrap();
    ([side], address)
}

/// Dials the server from the client, expecting the dial to fail. Returns both sides and the
/// failure.
fn failure(server: Side, client: Side) -> ([Side; 2], Failure) {
    let mut sides = [server, client];
    let node = sides[0].node;
    let address = sides[0].engine.listen(node, "127.0.0.1:0").unwrap();
    let node = sides[1].node;
    sides[1]
        .engine
        .connect(node, &address, &DialOptions::POOLED)
        .unwrap();
    let error = refused(&mut sides);
    (sides, error)
}

/// Runs both engines until the dial of the second (the client) fails, and returns the failure.
fn refused(sides: &mut [Side; 2]) -> Failure {
    let mut failure = None;
    drive(sides, |sides| {
        failure = sides[1].peer_events().iter().find_map(|event| match event {
            PeerEvent::ConnectFailed { error, .. } => Some(error.clone()),
            _ => None,
        });
        failure.is_some()
    });
    failure.unwrap()
}

fn counted(sides: &mut [Side], reason: &str) {
    drive_until_closed(sides, reason, 1);
}

#[test]
fn dialling_a_closed_port_reports_connection_refused() {
    let mut side = Side::new("client", None);
    let unused = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    side.engine
        .connect(side.node, &unused.to_string(), &DialOptions::POOLED)
        .unwrap();
    let mut sides = [side];
    drive(&mut sides, |sides| !sides[0].seen.is_empty());
    let [Observed::PeerEvent(_, PeerEvent::ConnectFailed { error, .. })] = &sides[0].seen[..]
    else {
        panic!("{:?}", sides[0].seen)
    };
    assert_eq!(*error.kind(), FailureKind::ConnectFailed);
    assert!(error.to_string().contains("refused"), "{error}");
}

#[test]
fn a_call_queued_during_a_failing_dial_fails_as_retry_safe_with_the_dials_error() {
    let mut side = Side::new("client", None);
    let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = unused.local_addr().unwrap().to_string();
    drop(unused);
    let peer = side
        .engine
        .connect(side.node, &address, &DialOptions::POOLED)
        .unwrap();
    send_request(&mut side, peer, 7);
    send_request(&mut side, peer, 8);
    assert_eq!(side.engine.peer_statistics(peer).unwrap().pending_calls, 2);
    let mut sides = [side];
    drive(&mut sides, |sides| {
        let failed = sides[0]
            .peer_events()
            .into_iter()
            .find_map(|event| match event {
                PeerEvent::Failed {
                    token: 7,
                    retry,
                    error,
                } => Some((*retry, error.kind().clone())),
                _ => None,
            });
        let is_known = failed.is_some();
        assert!(!is_known || failed == Some((Retry::NotStarted, FailureKind::ConnectFailed)));
        is_known
    });
}

#[test]
fn listening_on_a_used_port_reports_address_in_use() {
    let mut side = Side::new("server", None);
    let address = side.engine.listen(side.node, "127.0.0.1:0").unwrap();
    let error = side.engine.listen(side.node, &address).unwrap_err();
    assert_eq!(*error.kind(), FailureKind::AddressInUse);
    // No machine has this address, which RFC 5737 reserves for documentation.
    let error = side.engine.listen(side.node, "192.0.2.1:0").unwrap_err();
    assert_eq!(*error.kind(), FailureKind::Configuration);
}

#[test]
fn a_cluster_name_mismatch_is_reported_on_both_sides() {
    let mut client = Side::new("client", None);
    let settings = ztransport_engine::NodeSettings {
        cluster: "other".to_owned(),
        node_id: "client".to_owned(),
        advertise: String::new(),
        roles: Vec::new(),
        limits: Limits::default(),
        tls: None,
        accept: None,
        dial: None,
        connection_limits: ConnectionLimits::default(),
        zeebe: ztransport_engine::ZeebeSettings::default(),
    };
    client.node = client.engine.open_node(settings).unwrap();
    let (mut sides, error) = failure(Side::new("server", None), client);
    assert_eq!(*error.kind(), FailureKind::WrongCluster);
    counted(&mut sides, "wrong_cluster");
}

#[test]
fn a_plaintext_dialer_at_a_tls_listener_is_diagnosed_on_both_sides() {
    let certificates = certificates();
    let server = Side::new("server", Some(certificates.server));
    let (mut sides, error) = failure(server, Side::new("client", None));
    assert_eq!(*error.kind(), FailureKind::TlsPeer);
    counted(&mut sides, "not_tls");
}

#[test]
fn a_tls_dialer_at_a_plaintext_listener_is_diagnosed_on_both_sides() {
    let certificates = certificates();
    let client = Side::new("client", Some(certificates.client));
    let (mut sides, error) = failure(Side::new("server", None), client);
    assert_eq!(
        *error.kind(),
        FailureKind::Tls(tls::ErrorKind::PlaintextPeer)
    );
    counted(&mut sides, "tls_peer");
}

#[test]
fn a_name_mismatch_and_a_missing_client_certificate_give_distinct_errors() {
    let other = certificates_for(&["broker.example"], tls::ClientAuth::None);
    let (_, error) = failure(
        Side::new("server", Some(other.server)),
        Side::new("client", Some(other.client)),
    );
    assert_eq!(
        *error.kind(),
        FailureKind::Tls(tls::ErrorKind::NameMismatch)
    );

    let ca = new_ca();
    let leaf = crate::pair::leaf(&ca, &["127.0.0.1"]);
    let server = crate::pair::material(leaf, &ca.1, tls::ClientAuth::Required);
    let trust = tls::TrustSource::Source(tls::Source::Bytes(ca.1.clone().into_bytes()));
    let options = tls::Options {
        trust: vec![trust],
        ..tls::Options::default()
    };
    let client = tls::Material::load(&options).unwrap();
    let (mut sides, error) = failure(
        Side::new("server", Some(server)),
        Side::new("client", Some(client)),
    );
    assert_eq!(
        *error.kind(),
        FailureKind::Tls(tls::ErrorKind::ClientCertificateRequired)
    );
    counted(&mut sides, "no_client_certificate");
}

#[test]
fn silent_and_incomplete_tls_handshakes_time_out() {
    let connection_limits = ConnectionLimits {
        handshake_timeout_ms: 50,
        ..ConnectionLimits::default()
    };
    let (mut sides, address) = listening(
        Some(certificates().server),
        Limits::default(),
        connection_limits,
    );
    let silent: Vec<_> = (0..20).map(|_| connect(&address)).collect();
    let mut dripping = connect(&address);
    send(&mut dripping, &[0x16, 0x03, 0x01]);
    drive_until_closed(&mut sides, "handshake_timeout", 21);
    assert_eq!(
        sides[0]
            .engine
            .node_statistics(sides[0].node)
            .unwrap()
            .handshaking,
        0
    );
    drop(silent);
}

#[test]
fn a_tls_connection_without_hello_times_out() {
    let certificates = certificates();
    let limits = Limits {
        hello_timeout_ms: 50,
        ..Limits::default()
    };
    let (mut sides, address) = listening(
        Some(certificates.server),
        limits,
        ConnectionLimits::default(),
    );
    let mut stream = connect(&address);
    let _filter = handshake(&mut sides, &mut stream, &certificates.client);
    drive_until_closed(&mut sides, "handshake_timeout", 1);
}

/// Checks that a dialer gets `HandshakeTimeout` if it stalls until the listener gives up. With
/// `sends_first`, it stalls after sending its first bytes.
fn late(server: Option<Arc<tls::Material>>, client: Option<Arc<tls::Material>>, sends_first: bool) {
    let limits = Limits {
        hello_timeout_ms: 50,
        ..Limits::default()
    };
    let connection_limits = ConnectionLimits {
        handshake_timeout_ms: 50,
        ..ConnectionLimits::default()
    };
    let (mut server, address) = listening(server, limits, connection_limits);
    let mut client = [Side::new("client", client)];
    let node = client[0].node;
    client[0]
        .engine
        .connect(node, &address, &DialOptions::default())
        .unwrap();
    if sends_first {
        drive(&mut client, |sides| {
            sides[0].engine.node_statistics(node).unwrap().bytes_sent > 0
        });
    }
    counted(&mut server, "handshake_timeout");
    let ([server], [client]) = (server, client);
    let error = refused(&mut [server, client]);
    assert_eq!(*error.kind(), FailureKind::HandshakeTimeout, "{error}");
}

#[test]
fn a_dialer_that_stalls_until_the_listener_gives_up_reports_a_handshake_timeout() {
    let certificates = certificates();
    for sends_first in [false, true] {
        let server = certificates.server.clone();
        late(Some(server), Some(certificates.client.clone()), sends_first);
    }
    late(None, None, false);
}

/// The nodes' clocks differ, so a certificate is valid for its owner but not for the verifier.
#[test]
fn an_expired_or_not_yet_valid_certificate_is_reported_on_both_sides() {
    let ca = new_ca();
    let (expired, early) = (
        tls::ErrorKind::CertificateExpired,
        tls::ErrorKind::CertificateNotYetValid,
    );
    for (year, kind, reason) in [
        (2031, expired.clone(), "certificate_expired"),
        (2019, early, "certificate_not_yet_valid"),
    ] {
        let shown = || material_in_year(&ca, 2025, tls::ClientAuth::None);
        let verifier = |auth| material_in_year(&ca, year, auth);
        let (mut sides, error) = failure(
            Side::new("server", Some(shown())),
            Side::new("client", Some(verifier(tls::ClientAuth::None))),
        );
        assert_eq!(*error.kind(), FailureKind::Tls(kind));
        // TLS has one alert for both expired and not yet valid certificates.
        counted(&mut sides, "certificate_expired");

        let (mut sides, error) = failure(
            Side::new("server", Some(verifier(tls::ClientAuth::Required))),
            Side::new("client", Some(shown())),
        );
        assert_eq!(*error.kind(), FailureKind::Tls(expired.clone()));
        assert!(
            error.cause().contains("is not valid at this time"),
            "{error}"
        );
        counted(&mut sides, reason);
    }
}

/// Returns TLS material whose clock is fixed in `year`. Its certificate is valid from 2020 to 2030
/// if `year` is in that range, and otherwise always.
fn material_in_year(ca: &Ca, year: i32, client_auth: tls::ClientAuth) -> Arc<tls::Material> {
    let day = |year| rcgen::date_time_ymd(year, 1, 1);
    let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    if (2020..2030).contains(&year) {
        (params.not_before, params.not_after) = (day(2020), day(2030));
    }
    let key = rcgen::KeyPair::generate().unwrap();
    let chain = params.signed_by(&key, &ca.0).unwrap().pem();
    let bytes = |pem: String| tls::Source::Bytes(pem.into_bytes());
    let options = tls::Options {
        certificate_chain: Some(bytes(chain)),
        private_key: Some(bytes(key.serialize_pem())),
        trust: vec![tls::TrustSource::Source(bytes(ca.1.clone()))],
        client_auth,
        clock: Arc::new(FixedClock(day(year).unix_timestamp() as u64)),
        ..tls::Options::default()
    };
    tls::Material::load(&options).unwrap()
}

#[test]
fn stalled_handshakes_are_evicted_at_the_total_and_per_source_limits() {
    let connection_limits = ConnectionLimits {
        handshakes_max: 8,
        ..ConnectionLimits::default()
    };
    let (mut sides, address) = listening(
        Some(certificates().server),
        Limits::default(),
        connection_limits,
    );
    let _sockets: Vec<_> = (0..10).map(|_| connect(&address)).collect();
    drive_until_closed(&mut sides, "handshakes_max", 2);
    assert_eq!(
        sides[0]
            .engine
            .node_statistics(sides[0].node)
            .unwrap()
            .handshaking,
        8
    );

    let connection_limits = ConnectionLimits {
        handshakes_per_source_max: 3,
        ..ConnectionLimits::default()
    };
    let (mut sides, address) = listening(
        Some(certificates().server),
        Limits::default(),
        connection_limits,
    );
    let _sockets: Vec<_> = (0..5).map(|_| connect(&address)).collect();
    drive_until_closed(&mut sides, "handshakes_per_source_max", 2);
}

#[test]
fn established_connections_do_not_count_against_handshakes_max() {
    let connection_limits = ConnectionLimits {
        handshakes_max: 8,
        ..ConnectionLimits::default()
    };
    let ([server], address) = listening(None, Limits::default(), connection_limits);
    let mut sides = [server, Side::new("client", None)];
    for count in 1..=12 {
        let node = sides[1].node;
        sides[1]
            .engine
            .connect(node, &address, &DialOptions::default())
            .unwrap();
        drive(&mut sides, |sides| {
            let peers = sides[0].engine.peers(sides[0].node);
            peers.len() == count && sides[1].engine.peers(node).len() == count
        });
    }
    let found = sides[0].engine.node_statistics(sides[0].node).unwrap();
    assert_eq!((found.accepted, found.handshaking), (12, 0));
    assert!(found.closed.is_empty(), "{:?}", found.closed);
}

#[test]
fn a_refused_peer_that_keeps_sending_still_receives_the_fault() {
    let (mut sides, address) = listening(None, Limits::default(), ConnectionLimits::default());
    let mut stream = connect(&address);
    send(&mut stream, b"GET / HTTP/1.1\r\n\r\n");
    drive_until_closed(&mut sides, "bad_preface", 1);
    for _ in 0..5 {
        send(&mut stream, b"more");
        sides[0].turn();
    }
    stream.set_nonblocking(false).unwrap();
    let mut received = Vec::new();
    std::io::Read::read_to_end(&mut stream, &mut received).unwrap();
    assert!(!received.is_empty());
}

#[test]
fn an_incomplete_frame_counts_towards_a_connections_buffered_bytes() {
    let (mut sides, address) = listening(None, Limits::default(), ConnectionLimits::default());
    let mut stream = connect(&address);
    let bytes = dialer_bytes(&[&[b'x'; 5_000]]);
    send(&mut stream, &bytes[..bytes.len() - 1]);
    drive(&mut sides, |sides| {
        let from = sides[0].seen.iter().find_map(|seen| match seen {
            Observed::Event(from, Event::SubjectAnnounced { .. }, _) => Some(*from),
            _ => None,
        });
        from.is_some_and(|from| sides[0].engine.held_bytes(from) > 4_000)
    });
}

#[test]
fn a_listener_refuses_http_ssh_and_garbage_and_counts_the_close_reason() {
    let hello: [&[u8]; 3] = [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"SSH-2.0-OpenSSH_9.2\r\n",
        &[0xff; 64],
    ];
    for bytes in hello {
        let (mut sides, address) = listening(
            Some(certificates().server),
            Limits::default(),
            ConnectionLimits::default(),
        );
        let mut stream = connect(&address);
        send(&mut stream, bytes);
        let response = read_to_end(&mut sides, &mut stream);
        assert_eq!(
            response,
            [0x15, 3, 3, 0, 2, 2, 10],
            "one alert and nothing else"
        );
        counted(&mut sides, "not_tls");

        let (mut sides, address) = listening(None, Limits::default(), ConnectionLimits::default());
        let mut stream = connect(&address);
        send(&mut stream, bytes);
        read_to_end(&mut sides, &mut stream);
        counted(&mut sides, "bad_preface");
    }
}

#[test]
fn plaintext_eof_inside_a_frame_counts_as_connection_lost() {
    let bytes = dialer_bytes(&[b"one", b"two"]);
    let ends = frame_ends(&bytes);
    for cut in ends[0]..=bytes.len() {
        let (mut sides, address) = listening(None, Limits::default(), ConnectionLimits::default());
        let mut stream = connect(&address);
        send(&mut stream, &bytes[..cut]);
        stream.shutdown(Shutdown::Write).unwrap();
        let reason = if ends.contains(&cut) {
            "closed_in_order"
        } else {
            "connection_lost"
        };
        let node = sides[0].node;
        drive(&mut sides, |sides| {
            sides[0].echo();
            let closed = sides[0].engine.node_statistics(node).unwrap().closed;
            assert!(
                closed.keys().all(|name| *name == reason),
                "cut at {cut}: {closed:?}"
            );
            !closed.is_empty()
        });
    }
}

#[test]
fn a_peer_that_has_closed_its_half_refuses_new_messages() {
    let (mut sides, address) = listening(None, Limits::default(), ConnectionLimits::default());
    let mut stream = connect(&address);
    send(&mut stream, &dialer_bytes(&[b"unanswered"]));
    stream.shutdown(Shutdown::Write).unwrap();
    let is_going = |event: &&PeerEvent| matches!(event, PeerEvent::GoingAway);
    drive(&mut sides, |sides| {
        sides[0].peer_events().iter().any(is_going)
    });
    let Side { engine, node, .. } = &mut sides[0];
    let sent = engine.send(engine.peers(*node)[0], "log", Body::Borrowed(b""), &[]);
    assert_eq!(sent, Err(ztransport_engine::Refusal::Draining));
}

/// Returns the end offset of each frame after the preface.
fn frame_ends(bytes: &[u8]) -> Vec<usize> {
    let mut at = ztransport_proto::limits::PREFACE_BYTES;
    let mut ends = Vec::new();
    while at < bytes.len() {
        let length: [u8; 4] = bytes[at..at + 4].try_into().unwrap();
        at += ztransport_proto::limits::HEADER_BYTES + u32::from_le_bytes(length) as usize;
        ends.push(at);
    }
    ends
}

#[test]
fn a_tcp_fin_without_tls_close_notify_counts_as_connection_lost() {
    let certificates = certificates();
    let (mut sides, address) = listening(
        Some(certificates.server),
        Limits::default(),
        ConnectionLimits::default(),
    );
    let mut stream = connect(&address);
    let mut filter = handshake(&mut sides, &mut stream, &certificates.client);
    filter.seal(&dialer_bytes(&[])).unwrap();
    filter.write_to(&mut stream).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    counted(&mut sides, "connection_lost");
}

#[test]
fn when_a_peer_dies_the_calls_to_it_fail_and_it_is_redialled() {
    let certificates = certificates();
    let server = Side::new("server", Some(certificates.server.clone()));
    let (sides, peer) = connected(
        server,
        Side::new("client", Some(certificates.client)),
        "127.0.0.1:0",
    );
    let [server, mut client] = sides;
    let address = client.engine.peer_info(peer).unwrap().address;
    client
        .engine
        .request(peer, "echo", Body::Borrowed(b"x"), Some(LONG), &[], 7)
        .unwrap();
    client.engine.flush();
    drop(server);
    let mut alone = [client];
    drive(&mut alone, |sides| {
        let failed = |n: &&PeerEvent| matches!(n, PeerEvent::Failed { token: 7, error, .. } if *error.kind() == FailureKind::ConnectionLost);
        sides[0].peer_events().iter().any(failed)
    });
    let [mut client] = alone;
    client
        .engine
        .request(peer, "echo", Body::Borrowed(b"y"), Some(LONG), &[], 8)
        .unwrap();
    let mut restarted = Side::new("server", Some(certificates.server));
    restarted.engine.listen(restarted.node, &address).unwrap();
    let mut sides = [restarted, client];
    drive(&mut sides, |sides| {
        sides[0].echo();
        sides[1]
            .seen
            .iter()
            .any(|s| matches!(s, Observed::Event(_, Event::Reply { token: 8, .. }, _)))
    });
}

#[test]
fn replies_reach_a_peer_that_has_half_closed() {
    let (mut sides, address) = listening(None, Limits::default(), ConnectionLimits::default());
    let mut codec = dialer();
    let subject = codec.subject("echo").unwrap();
    for token in 0..3 {
        let body = Body::Borrowed(b"late");
        codec
            .request(
                ztransport_proto::Time::ZERO,
                subject,
                body,
                None,
                &[],
                token,
            )
            .unwrap();
    }
    let mut stream = connect(&address);
    send(&mut stream, &drain(&mut codec));
    stream.shutdown(Shutdown::Write).unwrap();
    drive(&mut sides, |sides| requests(&sides[0]) == 3);
    // Let the server read the peer's FIN well before it replies.
    for _ in 0..10 {
        sides[0].turn();
    }
    sides[0].echo();
    sides[0].engine.flush();
    let response = read_to_end(&mut sides, &mut stream);
    let replies = events(&mut codec, &response);
    assert_eq!(
        replies
            .iter()
            .filter(|e| matches!(e, Event::Reply { .. }))
            .count(),
        3
    );
}

fn requests(side: &Side) -> usize {
    let is_request =
        |seen: &&Observed| matches!(seen, Observed::Event(_, Event::Request { .. }, _));
    side.seen.iter().filter(is_request).count()
}

#[test]
fn a_peer_that_never_reads_is_closed_as_a_slow_consumer() {
    let connection_limits = ConnectionLimits {
        write_stall_ms: 50,
        ..ConnectionLimits::default()
    };
    let (mut sides, address) = listening(None, Limits::default(), connection_limits);
    let mut codec = dialer();
    let mut stream = connect(&address);
    let subject = codec.subject("echo").unwrap();
    let body = vec![b'x'; 16 * 1024];
    for token in 0..56 {
        codec
            .request(
                ztransport_proto::Time::ZERO,
                subject,
                Body::Borrowed(&body),
                None,
                &[],
                token,
            )
            .unwrap();
    }
    send(&mut stream, &drain(&mut codec));
    let mut replied = 0;
    let node = sides[0].node;
    drive(&mut sides, |sides| {
        for seen in std::mem::take(&mut sides[0].seen) {
            let Observed::Event(peer, Event::Request { id, .. }, _) = seen else {
                continue;
            };
            let huge = bytes::Bytes::from(vec![0; 4 << 20]);
            replied += 1;
            let _ = sides[0].engine.reply(peer, id, Body::Owned(huge));
        }
        for peer in sides[0].engine.peers(node) {
            let found = sides[0].engine.peer_statistics(peer).unwrap();
            assert!(found.queue_bytes >= found.protocol.output_bytes as usize);
        }
        let closed = sides[0].engine.node_statistics(node).unwrap().closed;
        closed.contains_key("slow_consumer")
    });
    assert!(replied > 0);
}
