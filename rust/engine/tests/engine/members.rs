//! Cluster membership among several engines, over UDP and over connections.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::pair::{Side, certificates, certificates_for, drive};
use ztransport_engine::{End, FailureKind, MembershipSettings, PeerEvent};
use ztransport_gossip::Settings;
use ztransport_gossip::seal::Sealing;
use ztransport_gossip::wire::{Properties, State};
use ztransport_tls::ClientAuth;

const KEY: [u8; 32] = [7; 32];

fn settings(seeds: &[&str], streams_only: bool) -> MembershipSettings {
    MembershipSettings {
        protocol: Settings {
            probe_interval_ms: 50,
            probe_timeout_ms_min: 10,
            probe_timeout_ms_max: 40,
            gossip_interval_ms: 10,
            sync_interval_ms: 100,
            ..Settings::default()
        },
        properties: Properties::encode(&BTreeMap::from([("zone", "a")])).unwrap(),
        sealing: Sealing::choose(Some((0, &KEY)), None).unwrap(),
        seeds: seeds.iter().map(|seed| (*seed).to_owned()).collect(),
        streams_only,
        advertised: Vec::new(),
    }
}

/// Each side's view of the cluster: the state and properties of each member, by name.
type Views = Vec<BTreeMap<String, (State, Vec<u8>)>>;

/// Applies each side's pending membership changes to its view.
fn update_views(sides: &mut [Side], views: &mut Views) {
    views.resize_with(sides.len(), BTreeMap::new);
    for (side, view) in sides.iter_mut().zip(views) {
        side.seen.clear();
        let Ok(member) = side.engine.member(side.node) else {
            continue;
        };
        for seen in member.take_changes().changes {
            let profile = &seen.profile;
            let properties = (seen.state, profile.properties.to_vec());
            view.insert(profile.name.to_string(), properties);
        }
    }
}

fn count(view: &BTreeMap<String, (State, Vec<u8>)>, state: State) -> usize {
    view.values().filter(|(found, _)| *found == state).count()
}

/// Starts a cluster on loopback, and waits until all members see each other as alive.
fn cluster(names: &[&str], streams_only: bool) -> (Vec<Side>, Views) {
    let material = streams_only.then(|| certificates().server);
    let mut sides: Vec<Side> = names
        .iter()
        .map(|name| Side::new(name, material.clone()))
        .collect();
    let mut seed = String::new();
    for side in &mut sides {
        let address = side.engine.listen(side.node, "127.0.0.1:0").unwrap();
        let seeds: &[&str] = if seed.is_empty() { &[] } else { &[&seed] };
        let opened = side
            .engine
            .open_membership(side.node, settings(seeds, streams_only));
        opened.unwrap();
        seed = address;
    }
    let mut views = Views::new();
    drive(&mut sides, |sides| {
        update_views(sides, &mut views);
        let is_whole = |view| count(view, State::Alive) == names.len();
        views.iter().all(is_whole)
    });
    (sides, views)
}

#[test]
fn updated_properties_reach_all_members() {
    let (mut sides, mut views) = cluster(&["a", "b", "c"], false);
    let properties = Properties::encode(&BTreeMap::from([("zone", "b")])).unwrap();
    let node = sides[0].node;
    let member = sides[0].engine.member(node).unwrap();
    member.update_properties(properties.clone()).unwrap();
    let refused = member.update_properties(vec![0xFF]).unwrap_err();
    assert_eq!(*refused.kind(), FailureKind::Configuration);
    drive(&mut sides, |sides| {
        update_views(sides, &mut views);
        views.iter().all(|view| view["a"].1.ends_with(&properties))
    });
    drive(&mut sides, |sides| {
        update_views(sides, &mut views);
        sides.iter_mut().all(|side| {
            let member = side.engine.member(side.node).unwrap();
            let (status, dialled) = member.status();
            status.converged && status.present == 3 && dialled == 0
        })
    });
}

#[test]
fn a_member_that_leaves_becomes_left_and_one_that_vanishes_becomes_dead() {
    let (mut sides, mut views) = cluster(&["a", "b", "c", "d"], false);
    let node = sides[3].node;
    sides[3].engine.member(node).unwrap().leave();
    let mut end = None;
    drive(&mut sides, |sides| {
        let member = sides[3].engine.member(node).unwrap();
        end = end.or(member.take_changes().end);
        update_views(sides, &mut views);
        end.is_some() && views[..3].iter().all(|view| view["d"].0 == State::Left)
    });
    assert_eq!(end, Some(End::Left));
    let node = sides[2].node;
    sides[2].engine.close_membership(node);
    let closed = sides[2].engine.member(node).map(|_| ()).unwrap_err();
    assert_eq!(*closed.kind(), FailureKind::Configuration);
    drive(&mut sides, |sides| {
        update_views(sides, &mut views);
        views[..2].iter().all(|view| view["c"].0 == State::Dead)
    });
    // The node is still open, so it may join again.
    let again = settings(&[], false);
    sides[2].engine.open_membership(node, again).unwrap();
}

#[test]
fn membership_works_over_tls_connections_without_udp() {
    let (mut sides, mut views) = cluster(&["a", "b"], true);
    let node = sides[1].node;
    let dialled = sides[1].engine.member(node).unwrap().status().1;
    assert_eq!(dialled, 1, "the seed");
    sides[1].engine.close_membership(node);
    drive(&mut sides, |sides| {
        update_views(sides, &mut views);
        views[0]["b"].0 == State::Dead
    });
}

#[test]
fn cluster_key_rotation_completes_on_all_members() {
    let (mut sides, mut views) = cluster(&["a", "b"], false);
    for side in &mut sides {
        let member = side.engine.member(side.node).unwrap();
        let short = member.install_key(&[1; 3]).unwrap_err();
        assert_eq!(*short.kind(), FailureKind::Configuration);
        assert_eq!(member.install_key(&[9; 32]).unwrap(), 1);
        let running = member.install_key(&[8; 32]).unwrap_err();
        assert_eq!(*running.kind(), FailureKind::Configuration);
    }
    drive(&mut sides, |sides| {
        update_views(sides, &mut views);
        sides.iter_mut().all(|side| {
            let (status, _) = side.engine.member(side.node).unwrap().status();
            status
                .rotation
                .is_some_and(|now| now.epoch == 1 && !now.in_progress)
        })
    });
}

/// In the TLS case, the seed's certificate contains its host name and not its IP address, so it
/// must be verified by that name.
#[test]
fn a_seed_may_be_a_host_name_that_the_event_loop_resolves() {
    let tls = certificates_for(&["seed.example"], ClientAuth::None).server;
    for (tls, streams_only) in [(None, false), (Some(tls), true)] {
        let mut sides = vec![Side::new("a", tls.clone()), Side::new("b", tls)];
        let listen = |side: &mut Side| side.engine.listen(side.node, "127.0.0.1:0").unwrap();
        let address: SocketAddr = listen(&mut sides[0]).parse().unwrap();
        listen(&mut sides[1]);
        let seed = format!("seed.example:{}", address.port());
        for (side, seeds) in sides.iter_mut().zip([vec![], vec![&seed[..]]]) {
            let opened = settings(&seeds, streams_only);
            side.engine.open_membership(side.node, opened).unwrap();
        }
        drive(&mut sides, |sides| {
            let is_resolve = |event: &&PeerEvent| matches!(event, PeerEvent::ResolveSeed { host, .. } if host == "seed.example");
            sides[1].peer_events().iter().any(is_resolve)
        });
        let node = sides[1].node;
        let other = "127.0.0.1:1".parse().unwrap();
        let engine = &mut sides[1].engine;
        engine.resolved_seed(node, "other.example", &[other]);
        engine.resolved_seed(node, "seed.example", &[address]);
        let mut views = Views::new();
        drive(&mut sides, |sides| {
            update_views(sides, &mut views);
            views.iter().all(|view| count(view, State::Alive) == 2)
        });
    }
}

#[test]
fn datagrams_that_cannot_be_sent_are_counted() {
    let mut side = Side::new("a", None);
    side.engine.listen(side.node, "127.0.0.1:0").unwrap();
    // An IPv4 socket cannot send to an IPv6 address.
    let opened = settings(&["[::1]:9"], false);
    side.engine.open_membership(side.node, opened).unwrap();
    drive(&mut [side], |sides| {
        let node = sides[0].node;
        sides[0].engine.member(node).unwrap().status().0.unsent > 0
    });
}

#[test]
fn joining_a_cluster_is_refused_for_a_node_that_does_not_listen_or_has_already_joined() {
    let mut side = Side::new("a", None);
    let refused = |side: &mut Side| {
        let opened = side.engine.open_membership(side.node, settings(&[], false));
        assert_eq!(*opened.unwrap_err().kind(), FailureKind::Configuration);
    };
    refused(&mut side);
    side.engine.listen(side.node, "127.0.0.1:0").unwrap();
    side.engine
        .open_membership(side.node, settings(&[], false))
        .unwrap();
    refused(&mut side);
}
