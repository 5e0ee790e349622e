//! Connections that are replaced or closed while their nodes keep running: by revocation, maximum
//! age or certificate expiry.

use std::sync::Arc;

use crate::pair::{
    Ca, Observed, Side, certificates, connected, new_ca, replied_tokens, send_request,
};
use crate::pair::{FixedClock, drive, leaf, material};
use ztransport_engine::{ConnectionLimits, DialOptions, FailureKind, PeerEvent, PeerKey};
use ztransport_proto::Limits;
use ztransport_proto::event::{Body, Event};
use ztransport_tls as tls;

fn bytes(pem: String) -> tls::Source {
    tls::Source::Bytes(pem.into_bytes())
}

/// Returns a listener's TLS material, with a CRL of the `revoked` serial numbers.
fn verifier(ca: &Ca, own: &(String, String), revoked: &[u64]) -> Arc<tls::Material> {
    let day = rcgen::date_time_ymd;
    let listed = |serial: &u64| rcgen::RevokedCertParams {
        serial_number: rcgen::SerialNumber::from(*serial),
        revocation_time: day(2001, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: day(2001, 1, 1),
        next_update: day(3000, 1, 1),
        crl_number: rcgen::SerialNumber::from(1 + revoked.len() as u64),
        issuing_distribution_point: None,
        revoked_certs: revoked.iter().map(listed).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&ca.0).unwrap().pem().unwrap();
    let options = tls::Options {
        certificate_chain: Some(bytes(own.0.clone())),
        private_key: Some(bytes(own.1.clone())),
        trust: vec![tls::TrustSource::Source(bytes(ca.1.clone()))],
        client_auth: tls::ClientAuth::Required,
        revocation_lists: vec![bytes(list)],
        ..tls::Options::default()
    };
    tls::Material::load(&options).unwrap()
}

fn numbered(ca: &Ca, serial: u64) -> (String, String) {
    let mut params = rcgen::CertificateParams::new(vec!["client".to_owned()]).unwrap();
    params.serial_number = Some(rcgen::SerialNumber::from(serial));
    let key = rcgen::KeyPair::generate().unwrap();
    let signed = params.signed_by(&key, &ca.0).unwrap();
    (signed.pem(), key.serialize_pem())
}

fn revoked(event: &&PeerEvent) -> bool {
    let kind = FailureKind::Tls(tls::ErrorKind::CertificateRevoked);
    matches!(event, PeerEvent::Down { error: Some(error), gone: Some(_), .. } if *error.kind() == kind)
}

#[test]
fn a_reloaded_crl_closes_only_connections_with_revoked_certificates() {
    let ca = new_ca();
    let own = leaf(&ca, &["127.0.0.1"]);
    let client = |serial| {
        let shown = numbered(&ca, serial);
        Some(material(shown, &ca.1, tls::ClientAuth::None))
    };
    let server = Side::new("server", Some(verifier(&ca, &own, &[])));
    let (sides, peer) = connected(server, Side::new("bad", client(7)), "127.0.0.1:0");
    let [server, bad] = sides;
    let address = bad.engine.peer_info(peer).unwrap().address;
    let mut good = Side::new("good", client(8));
    let node = good.node;
    let kept = good
        .engine
        .connect(node, &address, &DialOptions::POOLED)
        .unwrap();
    let mut sides = [server, bad, good];
    drive(&mut sides, |sides| {
        sides[2].engine.is_up(kept) && !sides[0].seen.is_empty()
    });
    let node = sides[0].node;
    let ended = sides[0].engine.reload_tls(node, verifier(&ca, &own, &[7]));
    assert_eq!(ended.unwrap(), 1);
    drive(&mut sides, |sides| {
        let is_down = |n: &&PeerEvent| matches!(n, PeerEvent::Down { error: Some(_), .. });
        sides[0].peer_events().iter().any(revoked) && sides[1].peer_events().iter().any(is_down)
    });
    let statistics = sides[0].engine.node_statistics(node).unwrap();
    assert_eq!(statistics.closed["certificate_revoked"], 1);
    assert_eq!(statistics.tls_reloads, 1);
    send_request(&mut sides[2], kept, 1);
    drive(&mut sides, |sides| {
        sides[0].echo();
        replied_tokens(&sides[2]) == [1]
    });
}

/// A handshake that began before the reload must not escape the new revocation list.
#[test]
fn a_reloaded_crl_applies_to_handshakes_in_progress() {
    let ca = new_ca();
    let own = leaf(&ca, &["127.0.0.1"]);
    let mut server = Side::new("server", Some(verifier(&ca, &own, &[])));
    let shown = material(numbered(&ca, 7), &ca.1, tls::ClientAuth::None);
    let mut client = Side::new("client", Some(shown));
    let (node, dialing) = (server.node, client.node);
    let address = server.engine.listen(node, "127.0.0.1:0").unwrap();
    client
        .engine
        .connect(dialing, &address, &DialOptions::default())
        .unwrap();
    let mut sides = [server, client];
    drive(&mut sides, |sides| {
        let statistics = sides[0].engine.node_statistics(node).unwrap();
        statistics.handshaking == 1
    });
    let ended = sides[0].engine.reload_tls(node, verifier(&ca, &own, &[7]));
    assert_eq!(ended.unwrap(), 0);
    drive(&mut sides, |sides| {
        let statistics = sides[0].engine.node_statistics(node).unwrap();
        statistics.closed.contains_key("certificate_revoked")
    });
    assert!(
        !sides[0]
            .peer_events()
            .iter()
            .any(|n| matches!(n, PeerEvent::Accepted))
    );
}

#[test]
fn reload_tls_refuses_a_plaintext_node_and_a_listener_without_a_certificate() {
    let mut plain = Side::new("plain", None);
    let (server, client) = (certificates().server, dialer_only());
    let node = plain.node;
    let error = plain.engine.reload_tls(node, server.clone()).unwrap_err();
    assert_eq!(*error.kind(), FailureKind::Configuration);
    let mut listening = Side::new("listening", Some(server));
    let node = listening.node;
    listening.engine.listen(node, "127.0.0.1:0").unwrap();
    let error = listening.engine.reload_tls(node, client).unwrap_err();
    assert_eq!(*error.kind(), FailureKind::Configuration);
    assert_eq!(
        listening.engine.node_statistics(node).unwrap().tls_reloads,
        0
    );
}

fn dialer_only() -> Arc<tls::Material> {
    let options = tls::Options {
        trust: vec![tls::TrustSource::Source(bytes(new_ca().1))],
        ..tls::Options::default()
    };
    tls::Material::load(&options).unwrap()
}

fn aged(age_ms: u64) -> ConnectionLimits {
    ConnectionLimits {
        connection_age_max_ms: age_ms,
        redial_base_ms: 1,
        redial_cap_ms: 1,
        ..ConnectionLimits::default()
    }
}

/// Sends requests one after another, numbered from `token`, until the client has seen three
/// connections come up.
fn call_across_three_connections(sides: &mut [Side], peer: PeerKey, mut token: u64) {
    send_request(&mut sides[1], peer, token);
    drive(sides, |sides| {
        sides[0].echo();
        if replied_tokens(&sides[1]).contains(&token) {
            token += 1;
            send_request(&mut sides[1], peer, token);
        }
        let is_up = |event: &&&PeerEvent| matches!(event, PeerEvent::Up);
        sides[1].peer_events().iter().filter(is_up).count() >= 3
    });
}

/// Checks that no call fails across three connection replacements, including a call that stays open
/// on the first connection throughout.
fn replaced_without_a_failure(server: Side, client: Side) -> [Side; 2] {
    let (mut sides, peer) = connected(server, client, "127.0.0.1:0");
    send_request(&mut sides[1], peer, 0);
    let mut first = None;
    drive(&mut sides, |sides| {
        let is_request =
            |seen: &Observed| matches!(seen, Observed::Event(_, Event::Request { .. }, _));
        let request = sides[0].seen.iter().position(is_request);
        first = request.map(|index| sides[0].seen.remove(index));
        first.is_some()
    });
    call_across_three_connections(&mut sides, peer, 1);
    let Some(Observed::Event(caller, Event::Request { id, .. }, _)) = first else {
        panic!("the first to arrive was {first:?}");
    };
    let late = Body::Borrowed(b"late");
    sides[0].engine.reply(caller, id, late).unwrap();
    drive(&mut sides, |sides| {
        sides[0].echo();
        replied_tokens(&sides[1]).contains(&0)
    });
    let failed = |n: &&&PeerEvent| matches!(n, PeerEvent::Failed { .. });
    assert_eq!(
        sides[1]
            .peer_events()
            .iter()
            .find(failed)
            .map(|n| format!("{n:?}")),
        None
    );
    sides
}

#[test]
fn a_dialer_replaces_old_connections_without_failing_a_call() {
    let client = Side::with("client", None, Limits::default(), aged(20));
    replaced_without_a_failure(Side::new("server", None), client);
}

#[test]
fn an_acceptors_maximum_age_replaces_connections_without_failing_a_call() {
    let certificates = certificates();
    let server = Some(certificates.server);
    let server = Side::with("server", server, Limits::default(), aged(20));
    let client = Side::with(
        "client",
        Some(certificates.client),
        Limits::default(),
        aged(0),
    );
    let [server, _] = replaced_without_a_failure(server, client);
    let statistics = server.engine.node_statistics(server.node).unwrap();
    assert!(
        statistics.closed.values().sum::<u64>() >= 1,
        "{statistics:?}"
    );
}

/// The server refuses the replacement at `connections_max`, so the old connection must stay in use.
#[test]
fn a_connection_past_its_maximum_age_stays_in_use_until_its_replacement_connects() {
    let client = Side::with("client", None, Limits::default(), aged(20));
    let server = Side::with(
        "server",
        None,
        Limits::default(),
        ConnectionLimits {
            connections_max: 1,
            ..ConnectionLimits::default()
        },
    );
    let (mut sides, peer) = connected(server, client, "127.0.0.1:0");
    let node = sides[0].node;
    let mut token = 0;
    send_request(&mut sides[1], peer, token);
    drive(&mut sides, |sides| {
        sides[0].echo();
        if replied_tokens(&sides[1]).contains(&token) {
            token += 1;
            send_request(&mut sides[1], peer, token);
        }
        let statistics = sides[0].engine.node_statistics(node).unwrap();
        statistics.closed.get("connections_max") >= Some(&3)
    });
    let down = |n: &&PeerEvent| matches!(n, PeerEvent::Down { .. } | PeerEvent::Failed { .. });
    assert!(!sides[1].peer_events().iter().any(down));
}

fn expiring_materials(is_closed: bool) -> (Arc<tls::Material>, Arc<tls::Material>) {
    let ca = new_ca();
    let end = rcgen::date_time_ymd(2030, 1, 1);
    let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.not_after = end;
    let key = rcgen::KeyPair::generate().unwrap();
    let shown = params.signed_by(&key, &ca.0).unwrap();
    let server = material(
        (shown.pem(), key.serialize_pem()),
        &ca.1,
        tls::ClientAuth::None,
    );
    let options = tls::Options {
        trust: vec![tls::TrustSource::Source(bytes(ca.1))],
        clock: Arc::new(FixedClock(end.unix_timestamp() as u64)),
        close_at_expiry: is_closed,
        ..tls::Options::default()
    };
    (server, tls::Material::load(&options).unwrap())
}

#[test]
fn certificate_expiry_replaces_a_connection_without_failing_a_call() {
    let (server, client) = expiring_materials(true);
    let server = Side::new("server", Some(server));
    let client = Side::with("client", Some(client), Limits::default(), aged(0));
    let [_, client] = replaced_without_a_failure(server, client);
    let statistics = client.engine.node_statistics(client.node).unwrap();
    assert!(statistics.closed["certificate_expired"] >= 1);
}

#[test]
fn a_connection_outlives_the_peers_certificate_without_close_at_expiry() {
    let (server, client) = expiring_materials(false);
    let server = Side::new("server", Some(server));
    let (mut sides, peer) = connected(server, Side::new("client", Some(client)), "127.0.0.1:0");
    send_request(&mut sides[1], peer, 1);
    drive(&mut sides, |sides| {
        sides[0].echo();
        replied_tokens(&sides[1]) == [1]
    });
    assert!(sides[1].peer_events().is_empty());
}

/// The client's drain never ends, and its GOAWAY does not keep it from calling.
#[test]
fn a_draining_dialer_is_moved_to_a_new_connection_at_the_acceptors_maximum_age() {
    let server = Side::with("server", None, Limits::default(), aged(100));
    let mut sides = [server, Side::new("client", None)];
    let address = sides[0].engine.listen(sides[0].node, "127.0.0.1:0");
    let (node, engine) = (sides[1].node, &mut sides[1].engine);
    engine.hold_drain(node, true);
    engine.drain_node(node);
    let peer = engine.connect(node, &address.unwrap(), &DialOptions::POOLED);
    call_across_three_connections(&mut sides, peer.unwrap(), 0);
    let failed = |event: &&PeerEvent| matches!(event, PeerEvent::Failed { .. });
    assert!(!sides[1].peer_events().iter().any(failed));
}

/// The old server's drain never ends, so only the client can close their connection.
#[test]
fn a_draining_acceptor_does_not_outlast_the_dialers_maximum_age() {
    let connection_limits = ConnectionLimits {
        retire_timeout_ms: 20,
        ..aged(200)
    };
    let client = Side::with("client", None, Limits::default(), connection_limits);
    let ([mut old, client], peer) = connected(Side::new("old", None), client, "127.0.0.1:0");
    let address = client.engine.peer_info(peer).unwrap().address;
    old.engine.hold_drain(old.node, true);
    old.engine.drain_node(old.node);
    let mut new = Side::new("new", None);
    new.engine.listen(new.node, &address).unwrap();
    drive(&mut [old, client, new], |sides| {
        sides[0].engine.connections(sides[0].node).is_empty()
    });
}

/// The server never replies, so only `retire_timeout_ms` ends the replaced connection.
#[test]
fn calls_still_running_on_a_replaced_connection_fail_after_retire_timeout_ms() {
    let connection_limits = ConnectionLimits {
        retire_timeout_ms: 50,
        ..aged(20)
    };
    let client = Side::with("client", None, Limits::default(), connection_limits);
    let (mut sides, peer) = connected(Side::new("server", None), client, "127.0.0.1:0");
    send_request(&mut sides[1], peer, 1);
    drive(&mut sides, |sides| {
        let failed = |n: &&PeerEvent| matches!(n, PeerEvent::Failed { token: 1, error, .. } if *error.kind() == FailureKind::ConnectionLost);
        sides[1].peer_events().iter().any(failed)
    });
}
