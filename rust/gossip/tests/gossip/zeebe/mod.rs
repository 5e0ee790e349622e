//! Zeebe's membership protocol in virtual time, under crashes, partitions and forged datagrams.

mod world;

use std::collections::BTreeMap;

use ztransport_gossip::kryo::{
    MemberState, Record, decode_boolean, decode_list, decode_record, encode_list, encode_pair,
    encode_record,
};
use ztransport_gossip::swim::EventKind;
use ztransport_gossip::zeebe::settings::RELAYS_MAX;
use ztransport_gossip::zeebe::{
    GOSSIP, Identity, Node, PROBE, PROBE_REQUEST, Refused, Response, SYNC, Settings,
};
use ztransport_gossip::{Misuse, Time};

use world::{CLUSTER, InFlight, SECOND, WALL_MS, World, datagram, host, identity, kinds};

#[test]
fn members_join_through_one_seed_address_and_converge() {
    let mut world = World::default();
    for port in 1..=5 {
        world.start(port, &[3]);
    }
    world.run(3 * SECOND);
    for port in 1..=5 {
        assert!(world.nodes[&port].is_converged(), "{port}");
        assert_eq!(world.known(port).len(), 4);
        let (_, event) = &world.events[&port][0];
        assert_eq!(event.kind, EventKind::Joined);
        let record = world.record(port, 1 + port % 5);
        assert_eq!(record.properties["port"], (1 + port % 5).to_string());
    }
    world.run(60 * SECOND);
    for port in 1..=5 {
        assert_eq!(world.nodes[&port].statistics().probes_failed, 0);
        assert_eq!(
            world.events[&port].len(),
            4,
            "nothing happens to a quiet cluster"
        );
    }
}

#[test]
fn a_lone_member_joins_once_a_member_starts_at_its_seed_address() {
    let mut world = World::default();
    world.start(1, &[1, 2]);
    assert!(
        !world.nodes[&1].is_converged(),
        "a contact point may be there"
    );
    world.run(20 * SECOND);
    assert!(world.known(1).is_empty());
    world.start(2, &[]);
    assert!(
        world.nodes[&2].is_converged(),
        "alone and without contact points"
    );
    world.run(2 * SECOND);
    assert!(world.nodes[&1].is_converged() && world.nodes[&2].is_converged());
    assert_eq!((world.known(1).len(), world.known(2).len()), (1, 1));
}

#[test]
fn fetching_full_member_lists_converges_the_cluster_when_all_datagrams_are_lost() {
    let mut world = World {
        datagrams_lost: true,
        ..World::default()
    };
    for port in 1..=4 {
        world.start(port, &[1]);
    }
    world.run(20 * SECOND);
    assert!((1..=4).all(|port| world.nodes[&port].is_converged()));
    let now = world.time();
    let node = world.nodes.get_mut(&4).unwrap();
    let properties = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
    node.update_properties(now, properties.clone()).unwrap();
    world.run(40 * SECOND);
    assert!((1..=3).all(|port| world.record(port, 4).properties == properties));
}

#[test]
fn a_property_update_spreads_in_the_next_gossip_round() {
    let mut world = World::of_three();
    let now = world.time();
    let node = world.nodes.get_mut(&3).unwrap();
    let before = node.own().incarnation;
    let properties = BTreeMap::from([("k".to_owned(), "v".to_owned())]);
    node.update_properties(now, properties.clone()).unwrap();
    node.update_properties(now, properties.clone()).unwrap();
    assert_eq!(
        node.own().incarnation,
        before + 1,
        "the same again is no change"
    );
    let many = (0..100).map(|n| (n.to_string(), String::new())).collect();
    assert!(matches!(
        node.update_properties(now, many),
        Err(Misuse::Properties(_))
    ));
    world.run(300);
    for port in [1, 2] {
        assert_eq!(world.record(port, 3).properties, properties);
        assert_eq!(kinds(&world.events_about(port, 3)), [EventKind::Updated]);
    }
}

#[test]
fn a_crashed_member_is_suspected_and_then_removed() {
    let mut world = World::of_three();
    let killed = world.now_ms;
    world.nodes.remove(&3);
    world.run(20 * SECOND);
    for port in [1, 2] {
        let events = world.events_about(port, 3);
        assert_eq!(kinds(&events), [EventKind::Suspected, EventKind::Failed]);
        // Each member probes at most three targets (two members and a seed address) in a
        // round-robin, one per second, so it probes the crashed one within about three seconds.
        assert!(events[0].0 - killed <= 3 * SECOND + 500, "{events:?}");
        assert!(events[1].0 - events[0].0 <= 10 * SECOND + 500, "{events:?}");
        let statistics = world.nodes[&port].statistics();
        assert_eq!((statistics.suspicions, statistics.deaths), (1, 1));
        assert_eq!(world.known(port).len(), 1);
    }
}

#[test]
fn indirect_probes_prevent_suspicion_when_one_path_is_blocked() {
    let mut world = World::of_three();
    world.blocked.extend([(1, 3)]);
    world.run(60 * SECOND);
    assert!(world.nodes[&1].statistics().probes_failed > 5);
    assert_eq!(world.events_about(1, 3), []);
    world.blocked.extend([(2, 3)]);
    world.run(6 * SECOND);
    assert_eq!(kinds(&world.events_about(1, 3))[0], EventKind::Suspected);
}

#[test]
fn a_false_suspicion_is_refuted_after_the_partition_heals() {
    let mut world = World::of_three();
    let before = world.record(1, 3).incarnation;
    for other in [1, 2] {
        world.blocked.extend([(3, other), (other, 3)]);
    }
    world.run(6 * SECOND);
    assert_eq!(world.known(1)["m3"], MemberState::Suspect);
    world.blocked.clear();
    world.run(6 * SECOND);
    assert_eq!(world.known(1)["m3"], MemberState::Alive);
    assert_eq!(
        kinds(&world.events_about(1, 3)),
        [EventKind::Suspected, EventKind::Updated]
    );
    assert!(world.record(1, 3).incarnation > before);
}

#[test]
fn a_restart_is_reported_as_failed_and_then_joined() {
    let mut world = World::of_three();
    world.nodes.remove(&3);
    world.run(5 * SECOND);
    assert_eq!(world.known(1)["m3"], MemberState::Suspect);
    world.start(3, &[1, 2]);
    world.run(5 * SECOND);
    for port in [1, 2] {
        let events = kinds(&world.events_about(port, 3));
        assert_eq!(
            events,
            [EventKind::Suspected, EventKind::Failed, EventKind::Joined]
        );
        assert_eq!(world.known(port)["m3"], MemberState::Alive);
    }
}

#[test]
fn a_member_rejoins_after_its_clock_stepped_back() {
    let mut world = World::of_three();
    world.nodes.remove(&3);
    let mut identity = identity(3, 0, &[1, 2]);
    identity.wall_ms -= 3_600_000;
    let node = Node::new(Settings::default(), identity, world.time()).unwrap();
    world.nodes.insert(3, node);
    world.drain(3);
    world.run(12 * SECOND);
    let own = world.nodes[&3].own().incarnation;
    assert!(
        own > WALL_MS,
        "the incarnation exceeds the one that the others remember"
    );
    assert_eq!(world.record(1, 3).incarnation, own);
    assert_eq!(world.known(1)["m3"], MemberState::Alive);
}

#[test]
fn a_leave_is_known_within_a_round_trip_and_is_final() {
    let mut world = World::of_three();
    world.datagrams_lost = true;
    world.nodes.get_mut(&3).unwrap().leave();
    world.drain(3);
    assert!(!world.nodes[&3].is_departed());
    world.run(3);
    for port in [1, 2] {
        assert_eq!(kinds(&world.events_about(port, 3)), [EventKind::Left]);
        assert_eq!(world.known(port).len(), 1);
    }
    let now = world.time();
    let node = world.nodes.get_mut(&3).unwrap();
    assert!(node.is_departed() && node.poll_timeout().is_none());
    assert_eq!(node.handle_request(now, SYNC, b""), Err(Refused::Departed));
    assert_eq!(
        node.update_properties(now, BTreeMap::new()),
        Err(Misuse::Departed)
    );
    world.datagrams_lost = false;
    world.run(60 * SECOND);
    assert_eq!(kinds(&world.events_about(1, 3)), [EventKind::Left]);
}

#[test]
fn a_leave_learned_from_a_third_member_is_verified_and_then_reported_as_left() {
    let mut world = World::of_three();
    // Block the path from the leaving member 3 to member 1, which must then learn of the leave from
    // member 2.
    world.blocked.extend([(3, 1)]);
    world.nodes.get_mut(&3).unwrap().leave();
    world.drain(3);
    let left = world.now_ms;
    world.run(SECOND);
    // Only the last event must be the leave: member 1's own probe may fail first and report a
    // suspicion.
    let events = world.events_about(1, 3);
    assert_eq!(events.last().unwrap().1, EventKind::Left);
    assert!(events.last().unwrap().0 - left <= 600, "{events:?}");
}

#[test]
fn a_late_rumour_does_not_revive_a_removed_member() {
    let mut world = World::of_three();
    let late = world.record(1, 3);
    world.nodes.remove(&3);
    world.run(20 * SECOND);
    world.events.clear();
    world.inject(1, std::slice::from_ref(&late));
    world.run(5 * SECOND);
    assert_eq!(
        (world.events_about(1, 3), world.events_about(2, 3)),
        (vec![], vec![])
    );
    let statistics = *world.nodes[&1].statistics();
    assert_eq!((statistics.stale, statistics.checked), (1, 1));
    // A record with a higher incarnation number means that the member has restarted, so its earlier
    // removal must not keep it out.
    let later = Record {
        incarnation: late.incarnation + 60_000,
        ..late
    };
    world.inject(1, &[later]);
    assert_eq!(kinds(&world.events_about(1, 3)), [EventKind::Joined]);
}

#[test]
fn a_removed_member_rejoins_after_the_partition_heals() {
    let mut world = World::of_three();
    let old = world.record(1, 3);
    for other in [1, 2] {
        world.blocked.extend([(3, other), (other, 3)]);
    }
    world.run(20 * SECOND);
    assert_eq!((world.known(1).len(), world.known(3).len()), (1, 0));
    world.blocked.clear();
    world.run(10 * SECOND);
    for port in 1..=3 {
        assert_eq!(world.known(port).len(), 2, "{port}");
        assert!(world.nodes[&port].is_converged(), "{port}");
    }
    assert!(world.record(1, 3).incarnation >= old.incarnation);
}

#[test]
fn a_forged_death_datagram_does_not_remove_a_live_member() {
    let mut world = World::of_three();
    let alive = world.record(1, 3);
    for ahead in [0, 1, 50] {
        let dead = Record {
            state: Some(MemberState::Dead),
            incarnation: alive.incarnation + ahead,
            ..alive.clone()
        };
        world.inject(1, &[dead]);
        world.run(SECOND);
    }
    assert_eq!(world.known(1)["m3"], MemberState::Alive);
    let events = kinds(&world.events_about(1, 3));
    assert!(
        !events.contains(&EventKind::Failed) && !events.contains(&EventKind::Left),
        "{events:?}"
    );
    assert_eq!(world.nodes[&1].statistics().checked, 3);
}

#[test]
fn a_member_refutes_gossip_that_accuses_it() {
    let mut world = World::of_three();
    let own = world.nodes[&1].own().clone();
    let claim = |state, ahead| Record {
        state: Some(state),
        incarnation: own.incarnation + ahead,
        ..own.clone()
    };
    world.inject(
        1,
        &[
            claim(MemberState::Alive, 0),
            claim(MemberState::Suspect, -1),
        ],
    );
    assert_eq!(world.nodes[&1].own().incarnation, own.incarnation);
    world.inject(1, &[claim(MemberState::Suspect, 0)]);
    assert_eq!(world.nodes[&1].own().incarnation, own.incarnation + 1);
    world.inject(1, &[claim(MemberState::Dead, 7)]);
    assert_eq!(world.nodes[&1].own().incarnation, own.incarnation + 8);
    world.run(300);
    assert_eq!(world.record(2, 1).incarnation, own.incarnation + 8);
    assert_eq!(world.nodes[&1].statistics().refutations, 2);
}

#[test]
fn far_future_and_negative_incarnations_are_refused() {
    let mut world = World::of_three();
    for of in [1, 3] {
        let mut record = world.record(2, of);
        record.state = Some(MemberState::Dead);
        for incarnation in [i64::MAX, WALL_MS + 25 * 3_600 * 1_000, -1] {
            record.incarnation = incarnation;
            world.inject(1, std::slice::from_ref(&record));
        }
    }
    assert_eq!(world.nodes[&1].statistics().refused, 6);
    assert_eq!(world.nodes[&1].statistics().checked, 0);
    assert!(world.nodes[&1].own().incarnation < WALL_MS + 1_000);
}

#[test]
fn a_crashed_member_is_removed_although_another_replies_at_its_address() {
    let mut world = World::of_three();
    world.nodes.remove(&3);
    let mut other = identity(3, world.now_ms, &[1, 2]);
    other.id = "other".into();
    let node = Node::new(Settings::default(), other, world.time()).unwrap();
    world.nodes.insert(3, node);
    world.drain(3);
    world.run(20 * SECOND);
    assert_eq!(world.known(1).keys().collect::<Vec<_>>(), ["m2", "other"]);
}

#[test]
fn member_records_beyond_the_member_limit_or_without_an_address_are_refused() {
    let mut world = World::default();
    let settings = Settings {
        members_max: 3,
        ..Settings::default()
    };
    world.start_with(1, &[], settings);
    let record = |n: usize| Record {
        id: format!("x{n}"),
        address: Some(host(7)),
        state: Some(MemberState::Alive),
        ..Record::default()
    };
    let many: Vec<Record> = (0..50).map(record).collect();
    world.inject(1, &many);
    assert_eq!(world.known(1).len(), 2);
    assert_eq!(world.nodes[&1].statistics().refused, 48);
    let without_address = Record {
        address: None,
        ..record(1)
    };
    world.inject(1, &[without_address]);
    assert_eq!(world.nodes[&1].statistics().refused, 49);
}

#[test]
fn datagrams_that_are_malformed_or_have_another_cluster_or_subject_are_dropped() {
    let mut world = World::default();
    world.start(1, &[]);
    let list = encode_list([Record::default()].iter());
    for bytes in [
        datagram("other", GOSSIP, encode_list([].iter())),
        datagram(CLUSTER, "something-else", encode_list([].iter())),
        datagram(CLUSTER, GOSSIP, list),
        vec![0; 3],
    ] {
        world.deliver(InFlight::Datagram(1, bytes));
    }
    let statistics = world.nodes[&1].statistics();
    assert_eq!(
        (statistics.datagrams_dropped, statistics.datagrams_taken),
        (4, 0)
    );
}

#[test]
fn a_sync_request_gets_the_member_list_and_a_probe_gets_the_members_own_record() {
    let mut world = World::of_three();
    let (now, requester) = (world.time(), world.nodes[&2].own().clone());
    let node = world.nodes.get_mut(&1).unwrap();
    let Ok(Response::Reply(list)) = node.handle_request(now, SYNC, &encode_record(&requester))
    else {
        panic!("a sync gets an immediate reply");
    };
    let ids: Vec<String> = decode_list(&list)
        .unwrap()
        .into_iter()
        .map(|r| r.id)
        .collect();
    assert_eq!(ids, ["m2", "m3", "m1"]);
    let suspected = Record {
        state: Some(MemberState::Suspect),
        ..node.own().clone()
    };
    let probe = encode_pair(&requester, &suspected);
    let Ok(Response::Reply(own)) = node.handle_request(now, PROBE, &probe) else {
        panic!("a probe gets an immediate reply");
    };
    let own = decode_record(&own).unwrap();
    assert_eq!(
        own.incarnation,
        suspected.incarnation + 1,
        "refuted in the reply"
    );
    for (subject, payload) in [(PROBE, &b"\x01"[..]), (SYNC, &probe), ("nobody", b"")] {
        let refused = node.handle_request(now, subject, payload);
        assert!(matches!(refused, Err(Refused::Malformed(_))), "{subject}");
    }
    assert_eq!(node.statistics().requests_malformed, 3);
}

#[test]
fn concurrent_probes_on_behalf_of_others_are_limited() {
    let mut world = World::of_three();
    let (now, target) = (world.time(), encode_record(world.nodes[&3].own()));
    let reply = encode_record(world.nodes[&3].own());
    let node = world.nodes.get_mut(&1).unwrap();
    let mut tokens = Vec::new();
    for _ in 0..RELAYS_MAX {
        match node.handle_request(now, PROBE_REQUEST, &target) {
            Ok(Response::After(request)) => tokens.push(request.token),
            other => panic!("{other:?}"),
        }
    }
    let full = node.handle_request(now, PROBE_REQUEST, &target);
    assert_eq!(full, Ok(Response::Reply(vec![5, 0])));
    let yes = node.handle_reply(now, tokens[0], Some(&reply)).unwrap();
    assert_eq!(decode_boolean(&yes), Ok(true));
    let no = node.handle_reply(now, tokens[1], None).unwrap();
    assert_eq!(decode_boolean(&no), Ok(false));
    assert_eq!(
        node.handle_reply(now, tokens[1], None),
        None,
        "ended already"
    );
    let again = node.handle_request(now, PROBE_REQUEST, &target);
    assert!(matches!(again, Ok(Response::After(_))));
}

#[test]
fn unread_events_of_one_member_are_coalesced() {
    let mut world = World::of_three();
    let (now, mut record) = (world.time(), world.record(1, 3));
    let node = world.nodes.get_mut(&1).unwrap();
    for step in 1..=100 {
        record.incarnation += 1;
        record.properties.insert("step".into(), step.to_string());
        let bytes = datagram(CLUSTER, GOSSIP, encode_list([record.clone()].iter()));
        node.handle_datagram(now, &bytes);
    }
    let event = node.poll_event().unwrap();
    assert_eq!(
        (event.kind, &event.record.properties["step"][..]),
        (EventKind::Updated, "100")
    );
    assert_eq!(node.poll_event(), None);
}

#[test]
fn an_invalid_id_or_too_many_contact_points_are_rejected() {
    let refused = |change: fn(&mut Identity)| {
        let mut identity = identity(1, 0, &[]);
        change(&mut identity);
        Node::new(Settings::default(), identity, Time::ZERO).err()
    };
    assert_eq!(refused(|_| {}), None);
    assert_eq!(
        refused(|i| i.id = String::new()),
        Some(Misuse::NameLength(0))
    );
    assert_eq!(
        refused(|i| i.id = "x".repeat(256)),
        Some(Misuse::NameLength(256))
    );
    assert_eq!(refused(|i| i.seeds = vec![host(1); 64]), None);
    assert!(refused(|i| i.seeds = vec![host(1); 65]).is_some());
}

#[test]
fn zeebe_membership_is_deterministic_for_a_fixed_seed() {
    let trace = || {
        let mut world = World::of_three();
        world.nodes.remove(&2);
        world.run(30 * SECOND);
        format!("{:?} {:?}", world.events, world.serial)
    };
    assert_eq!(trace(), trace());
}
