//! Migrating a cluster from plaintext to TLS node by node: permissive listeners, which accept both,
//! and the restrictions on peers without a certificate.

use std::io::Write;
use std::sync::Arc;

use crate::pair::{Observed, Side, drive, leaf, new_ca, node_settings, raw};
use ztransport_engine::{
    Accept, DialOptions, Dialling, Engine, EngineSettings, Failure, FailureKind, NodeSettings,
    PeerEvent, PeerKey, Protocol, ZeebeSettings,
};
use ztransport_proto::event::{Body, Event};
use ztransport_tls as tls;

const IDENTITY: FailureKind = FailureKind::Tls(tls::ErrorKind::IdentityNotAllowed);

fn settings(name: &str, tls: Option<Arc<tls::Material>>) -> NodeSettings {
    NodeSettings {
        zeebe: ZeebeSettings {
            is_accepted: true,
            ..ZeebeSettings::default()
        },
        ..node_settings(name, tls)
    }
}

fn side(settings: NodeSettings) -> Side {
    let mut side = Side::new("unused", None);
    side.engine = Engine::new(EngineSettings::default()).unwrap();
    side.node = side.engine.open_node(settings).unwrap();
    side
}

struct Cluster {
    ca: (rcgen::Issuer<'static, rcgen::KeyPair>, String),
}

impl Cluster {
    fn new() -> Cluster {
        Cluster { ca: new_ca() }
    }

    fn options(&self, names: &[&str]) -> tls::Options {
        let (chain, key) = leaf(&self.ca, names);
        let trust = tls::Source::Bytes(self.ca.1.clone().into_bytes());
        tls::Options {
            certificate_chain: Some(tls::Source::Bytes(chain.into_bytes())),
            private_key: Some(tls::Source::Bytes(key.into_bytes())),
            trust: vec![tls::TrustSource::Source(trust)],
            client_auth: tls::ClientAuth::Optional,
            ..tls::Options::default()
        }
    }

    fn material(&self) -> Arc<tls::Material> {
        tls::Material::load(&self.options(&["127.0.0.1"])).unwrap()
    }

    fn permissive(&self) -> Side {
        side(NodeSettings {
            accept: Some(Accept::Permissive),
            ..settings("server", Some(self.material()))
        })
    }

    /// Returns a TLS client that trusts the cluster's CA but has no certificate of its own.
    fn anonymous(&self, name: &str) -> Side {
        let options = tls::Options {
            certificate_chain: None,
            private_key: None,
            ..self.options(&["127.0.0.1"])
        };
        side(settings(name, Some(tls::Material::load(&options).unwrap())))
    }

    fn member(&self, name: &str, dial: Dialling) -> Side {
        side(NodeSettings {
            dial: Some(dial),
            ..settings(name, Some(self.material()))
        })
    }
}

fn listen(side: &mut Side) -> String {
    side.engine.listen(side.node, "127.0.0.1:0").unwrap()
}

/// Dials `address` from side `who`, and returns the peer or the failure.
fn dial(
    sides: &mut [Side],
    who: usize,
    address: &str,
    protocol: Protocol,
) -> Result<PeerKey, Failure> {
    let node = sides[who].node;
    let options = DialOptions {
        protocol,
        ..DialOptions::default()
    };
    let dialled = sides[who].engine.connect(node, address, &options);
    let peer = dialled.unwrap();
    let mut failed = None;
    drive(sides, |sides| {
        failed = sides[who].seen.iter().find_map(|seen| match seen {
            Observed::PeerEvent(of, PeerEvent::ConnectFailed { error, .. }) if *of == peer => {
                Some(error.clone())
            }
            _ => None,
        });
        failed.is_some() || sides[who].engine.is_up(peer)
    });
    failed.map_or(Ok(peer), Err)
}

fn send_request(sides: &mut [Side], who: usize, peer: PeerKey) {
    let body = Body::Borrowed(b"hello");
    let request = sides[who].engine.request(peer, "echo", body, None, &[], 7);
    request.unwrap();
    drive(sides, |sides| {
        let others = sides[0].echo();
        sides[0].seen.extend(others);
        let reply = |seen: &Observed| matches!(seen, Observed::Event(_, Event::Reply { token: 7, .. }, bytes) if bytes == b"hello");
        let is_there = sides[who].seen.iter().any(reply);
        sides[who].seen.retain(|seen| !reply(seen));
        is_there
    });
}

fn plaintext(side: &Side) -> Vec<(String, usize)> {
    let statistics = side.engine.node_statistics(side.node).unwrap();
    statistics.plaintext_connections.into_iter().collect()
}

#[test]
fn a_permissive_listener_accepts_zt_and_zeebe_with_and_without_tls() {
    let cluster = Cluster::new();
    let mut sides = [
        cluster.permissive(),
        cluster.member("old", Dialling::Plaintext),
        cluster.member("new", Dialling::Tls),
    ];
    let address = listen(&mut sides[0]);
    for (who, protocol) in [
        (1, Protocol::Zt),
        (2, Protocol::Zt),
        (1, Protocol::Zeebe),
        (2, Protocol::Zeebe),
    ] {
        let peer = dial(&mut sides, who, &address, protocol).unwrap();
        send_request(&mut sides, who, peer);
        let info = sides[who].engine.peer_info(peer).unwrap();
        assert_eq!(info.tls.is_some(), who == 2);
    }
    let left = plaintext(&sides[0]);
    assert_eq!(left.len(), 2, "{left:?}");
    // A Zeebe peer has no node id: it is counted by its address.
    assert!(left[0].0.starts_with("127.0.0.1:") && left[0].1 == 1);
    assert_eq!(left[1], ("old".to_owned(), 1));
    assert_eq!(plaintext(&sides[2]), []);
    assert_eq!(
        plaintext(&sides[1])
            .iter()
            .map(|(_, count)| count)
            .sum::<usize>(),
        2
    );
}

#[test]
fn a_permissive_listener_detects_tls_from_bytes_that_arrive_singly() {
    let cluster = Cluster::new();
    let mut sides = [cluster.permissive(), cluster.member("x", Dialling::Tls)];
    let address = listen(&mut sides[0]);
    let mut stream = raw::connect(&address);
    for byte in raw::dialer_bytes(&[b"hi"]) {
        stream.write_all(&[byte]).unwrap();
        sides[0].turn();
    }
    drive(&mut sides[..1], |sides| {
        let request = |seen: &Observed| matches!(seen, Observed::Event(_, Event::Request { .. }, bytes) if bytes == b"hi");
        sides[0].seen.iter().any(request)
    });

    let material = cluster.material();
    let mut filter = tls::Filter::dial(&material, "127.0.0.1").unwrap();
    let mut hello = Vec::new();
    while filter.pending_bytes() > 0 {
        filter.write_to(&mut hello).unwrap();
    }
    let mut stream = raw::connect(&address);
    for byte in &hello[..3] {
        stream.write_all(&[*byte]).unwrap();
        sides[0].turn();
    }
    stream.write_all(&hello[3..]).unwrap();
    let mut plain = Vec::new();
    stream.set_nonblocking(true).unwrap();
    while filter.is_handshaking() {
        sides[0].turn();
        let mut chunk = [0; 4096];
        match std::io::Read::read(&mut stream, &mut chunk) {
            Ok(count) => filter.handle_input(&chunk[..count], &mut plain).unwrap(),
            Err(_) => std::thread::yield_now(),
        }
    }
}

/// One byte cannot distinguish TLS from plaintext, so the connection remains a pending handshake.
#[test]
fn a_lone_tls_record_byte_is_not_counted_as_a_plaintext_connection() {
    let cluster = Cluster::new();
    let mut sides = [cluster.permissive()];
    let address = listen(&mut sides[0]);
    let mut stream = raw::connect(&address);
    stream.write_all(&[0x16]).unwrap();
    drive(&mut sides, |sides| {
        let counted = sides[0].engine.node_statistics(sides[0].node).unwrap();
        counted.bytes_received == 1
    });
    let counted = sides[0].engine.node_statistics(sides[0].node).unwrap();
    assert_eq!((counted.handshaking, plaintext(&sides[0]).len()), (1, 0));
    drop(stream);
    raw::drive_until_closed(&mut sides, "connection_lost", 1);
}

#[test]
fn a_tls_dialer_never_falls_back_to_plaintext() {
    let cluster = Cluster::new();
    let mut sides = [
        side(settings("server", None)),
        cluster.member("new", Dialling::Tls),
    ];
    let address = listen(&mut sides[0]);
    for protocol in [Protocol::Zt, Protocol::Zeebe] {
        let error = dial(&mut sides, 1, &address, protocol).unwrap_err();
        assert_eq!(
            *error.kind(),
            FailureKind::Tls(tls::ErrorKind::PlaintextPeer)
        );
    }
    raw::drive_until_closed(&mut sides, "tls_peer", 2);
    let counted = sides[1].engine.node_statistics(sides[1].node).unwrap();
    assert_eq!((counted.dialled, counted.connections), (2, 0));
    let counted = sides[0].engine.node_statistics(sides[0].node).unwrap();
    assert_eq!(counted.accepted, 2);
}

#[test]
fn a_listener_admits_plaintext_dialers_tls_dialers_or_both_as_its_accept_mode_says() {
    let cluster = Cluster::new();
    let refused = |accept, dial: Option<Dialling>| {
        let server = NodeSettings {
            accept: Some(accept),
            ..settings("server", Some(cluster.material()))
        };
        let client = match dial {
            Some(dial) => cluster.member("client", dial),
            None => side(settings("client", None)),
        };
        let mut sides = [side(server), client];
        let address = listen(&mut sides[0]);
        dial_one(&mut sides, &address)
    };
    assert_eq!(refused(Accept::Plaintext, None), None);
    assert_eq!(refused(Accept::Plaintext, Some(Dialling::Plaintext)), None);
    let plaintext = FailureKind::Tls(tls::ErrorKind::PlaintextPeer);
    assert_eq!(
        refused(Accept::Plaintext, Some(Dialling::Tls)),
        Some(plaintext)
    );
    assert_eq!(refused(Accept::Permissive, None), None);
    assert_eq!(refused(Accept::Permissive, Some(Dialling::Tls)), None);
    assert_eq!(refused(Accept::Tls, None), Some(FailureKind::TlsPeer));
    assert_eq!(refused(Accept::Tls, Some(Dialling::Tls)), None);
}

fn dial_one(sides: &mut [Side], address: &str) -> Option<FailureKind> {
    let dialled = dial(sides, 1, address, Protocol::Zt);
    dialled.err().map(|error| error.kind().clone())
}

#[test]
fn tls_modes_without_tls_material_are_configuration_errors() {
    let cluster = Cluster::new();
    let mut engine = Engine::new(EngineSettings::default()).unwrap();
    for (accept, dial, word) in [
        (Some(Accept::Tls), None, "accept=\"tls\""),
        (Some(Accept::Permissive), None, "accept=\"permissive\""),
        (None, Some(Dialling::Tls), "dial=\"tls\""),
    ] {
        let contradiction = NodeSettings {
            accept,
            dial,
            ..settings("a", None)
        };
        let error = engine.open_node(contradiction).unwrap_err();
        assert_eq!(*error.kind(), FailureKind::Configuration);
        assert!(error.to_string().contains(word), "{error}");
    }
    let mut anonymous = cluster.anonymous("a");
    let error = anonymous.engine.listen(anonymous.node, "127.0.0.1:0");
    assert_eq!(*error.unwrap_err().kind(), FailureKind::Configuration);
}

#[test]
fn a_node_with_any_restriction_on_certificate_identities_refuses_plaintext_peers() {
    let cluster = Cluster::new();
    let entry = |id: &str, glob: &str| (id.to_owned(), glob.to_owned());
    let restricted = |allowed: &[&str], by_id: Vec<(String, String)>| {
        let options = tls::Options {
            allowed_identities: allowed.iter().map(ToString::to_string).collect(),
            node_identities: by_id,
            ..cluster.options(&["127.0.0.1"])
        };
        tls::Material::load(&options).unwrap()
    };
    for (material, expected) in [
        (restricted(&["**"], vec![]), Some(IDENTITY)),
        (restricted(&[], vec![entry("*", "**")]), Some(IDENTITY)),
        (restricted(&[], vec![entry("other", "**")]), Some(IDENTITY)),
        (restricted(&["!old"], vec![]), Some(IDENTITY)),
        (restricted(&["!older"], vec![]), Some(IDENTITY)),
        (restricted(&[], vec![]), None),
    ] {
        let server = NodeSettings {
            accept: Some(Accept::Permissive),
            ..settings("server", Some(material.clone()))
        };
        let mut sides = [side(server), side(settings("old", None))];
        let address = listen(&mut sides[0]);
        assert_eq!(dial_one(&mut sides, &address), expected);

        // A restriction on certificate identities also refuses the peers that the node itself dials
        // in plaintext.
        let client = NodeSettings {
            dial: Some(Dialling::Plaintext),
            ..settings("client", Some(material))
        };
        let mut sides = [side(settings("old", None)), side(client)];
        let address = listen(&mut sides[0]);
        assert_eq!(dial_one(&mut sides, &address), expected);
    }
}

#[test]
fn a_node_id_that_mismatches_the_certificate_is_reported_on_both_sides() {
    let cluster = Cluster::new();
    let with_node_identity = |id: &str, wanted: &str| {
        let options = tls::Options {
            node_identities: vec![("*".to_owned(), wanted.to_owned())],
            ..cluster.options(&[
                "127.0.0.1",
                "{node_id}.example".replace("{node_id}", id).as_str(),
            ])
        };
        tls::Material::load(&options).unwrap()
    };
    let wanted = "{node_id}.example";
    let verifier = || with_node_identity("verifier", wanted);
    for (by_dialer, name) in [(false, "a"), (true, "a"), (false, "b"), (true, "b")] {
        let verifier = side(settings("verifier", Some(verifier())));
        let shown = side(settings(name, Some(with_node_identity("a", "**"))));
        let mut sides = match by_dialer {
            true => [shown, verifier],
            false => [verifier, shown],
        };
        let address = listen(&mut sides[0]);
        let expected = (name == "b").then_some(IDENTITY);
        assert_eq!(
            dial_one(&mut sides, &address),
            expected,
            "{name} {by_dialer}"
        );
        if expected.is_some() {
            raw::drive_until_closed(&mut sides, "identity_not_allowed", 1);
            assert!(
                !sides[0]
                    .seen
                    .iter()
                    .any(|seen| matches!(seen, Observed::Event(..)))
            );
        }
    }
}

#[test]
fn the_roles_that_a_peer_claims_in_its_hello_must_match_its_certificate() {
    let cluster = Cluster::new();
    let role_checking_server = || {
        let by_role = ("*".to_owned(), "{role}-{node_id}.example".to_owned());
        let options = tls::Options {
            role_identities: vec![by_role],
            ..cluster.options(&["127.0.0.1"])
        };
        side(settings(
            "server",
            Some(tls::Material::load(&options).unwrap()),
        ))
    };
    for (roles, expected) in [
        (vec![], None),
        (vec!["broker"], None),
        (vec!["gateway"], Some(IDENTITY)),
        (vec!["broker", "gateway"], Some(IDENTITY)),
    ] {
        let options = cluster.options(&["127.0.0.1", "broker-a.example"]);
        let client = NodeSettings {
            roles: roles.iter().map(ToString::to_string).collect(),
            ..settings("a", Some(tls::Material::load(&options).unwrap()))
        };
        let mut sides = [role_checking_server(), side(client)];
        let address = listen(&mut sides[0]);
        assert_eq!(dial_one(&mut sides, &address), expected, "{roles:?}");
        let reported = sides[0].seen.iter().find_map(|seen| match seen {
            Observed::PeerEvent(peer, PeerEvent::Accepted) => sides[0].engine.peer_info(*peer),
            _ => None,
        });
        assert_eq!(
            reported.map(|info| info.roles),
            expected
                .is_none()
                .then_some(roles.iter().map(ToString::to_string).collect())
        );
    }
    let many = NodeSettings {
        roles: vec!["r".to_owned(); 17],
        ..settings("a", None)
    };
    let mut engine = Engine::new(EngineSettings::default()).unwrap();
    let error = engine.open_node(many).unwrap_err();
    assert_eq!(*error.kind(), FailureKind::Configuration);
}

/// The listening side has no call that could return the error of a refused dialer, so an event
/// carries the dialer's address, the cause and the remedy.
#[test]
fn a_listener_reports_refused_dialers_but_not_port_probes() {
    let cluster = Cluster::new();
    let mut sides = [
        cluster.member("server", Dialling::Tls),
        side(settings("old", None)),
    ];
    let address = listen(&mut sides[0]);
    let raised = dial(&mut sides, 1, &address, Protocol::Zt).unwrap_err();
    assert_eq!(*raised.kind(), FailureKind::TlsPeer);
    assert_eq!(raised.peer(), Some(address.as_str()));
    let mut reported = None;
    drive(&mut sides, |sides| {
        reported = sides[0].peer_events().iter().find_map(|event| match event {
            PeerEvent::Refused { error } => Some(error.clone()),
            _ => None,
        });
        reported.is_some()
    });
    let reported = reported.unwrap();
    assert_eq!(
        *reported.kind(),
        FailureKind::Tls(tls::ErrorKind::PlaintextPeer)
    );
    assert!(reported.peer().unwrap().starts_with("127.0.0.1:"));
    assert!(!reported.cause().is_empty() && !reported.remedy().is_empty());

    // A port probe, which connects and sends nothing, is not reported.
    sides[0].seen.clear();
    drop(raw::connect(&address));
    raw::drive_until_closed(&mut sides, "connection_lost", 1);
    assert!(sides[0].peer_events().is_empty());
}

#[test]
fn an_authenticated_node_id_cannot_be_claimed_without_a_certificate() {
    let cluster = Cluster::new();
    let mut sides = vec![
        cluster.permissive(),
        cluster.member("broker", Dialling::Tls),
        side(settings("broker", None)),
        side(settings("other", None)),
    ];
    let address = listen(&mut sides[0]);
    let authenticated = dial(&mut sides, 1, &address, Protocol::Zt).unwrap();
    let error = dial(&mut sides, 2, &address, Protocol::Zt).unwrap_err();
    assert_eq!(*error.kind(), IDENTITY);
    dial(&mut sides, 3, &address, Protocol::Zt).unwrap();
    // TLS without a client certificate is as unauthenticated as plaintext.
    sides.push(cluster.anonymous("broker"));
    let error = dial(&mut sides, 4, &address, Protocol::Zt).unwrap_err();
    assert_eq!(*error.kind(), IDENTITY);
    sides[1].engine.close_peer(authenticated);
    raw::drive_until_closed(&mut sides, "closed_in_order", 1);
    dial(&mut sides, 2, &address, Protocol::Zt).unwrap();
}

#[test]
fn an_authenticated_peer_displaces_a_plaintext_one_with_the_same_node_id() {
    let cluster = Cluster::new();
    let mut sides = [
        cluster.permissive(),
        side(settings("broker", None)),
        cluster.member("broker", Dialling::Tls),
    ];
    let address = listen(&mut sides[0]);
    let peer = dial(&mut sides, 1, &address, Protocol::Zt).unwrap();
    let body = Body::Borrowed(b"late");
    let request = sides[1].engine.request(peer, "echo", body, None, &[], 7);
    request.unwrap();
    dial(&mut sides, 2, &address, Protocol::Zt).unwrap();
    // The plaintext peer, whose node id an authenticated peer has now claimed, still gets the reply
    // to its earlier request. Then its connection closes.
    drive(&mut sides, |sides| {
        let others = sides[0].echo();
        sides[0].seen.extend(others);
        let reply =
            |seen: &Observed| matches!(seen, Observed::Event(_, Event::Reply { token: 7, .. }, _));
        sides[1].seen.iter().any(reply) && !sides[1].engine.is_up(peer)
    });
    drive(&mut sides, |sides| plaintext(&sides[0]).is_empty());
    let error = dial(&mut sides, 1, &address, Protocol::Zt).unwrap_err();
    assert_eq!(*error.kind(), IDENTITY);
}

/// During a migration, a node may already accept TLS while it still dials in plaintext.
#[test]
fn a_node_that_we_have_dialled_with_tls_may_still_connect_to_us_in_plaintext() {
    let cluster = Cluster::new();
    let mut sides = [cluster.permissive(), {
        side(NodeSettings {
            accept: Some(Accept::Permissive),
            dial: Some(Dialling::Plaintext),
            ..settings("b", Some(cluster.material()))
        })
    }];
    let (first, second) = (listen(&mut sides[0]), listen(&mut sides[1]));
    dial(&mut sides, 0, &second, Protocol::Zt).unwrap();
    dial(&mut sides, 1, &first, Protocol::Zt).unwrap();
}
