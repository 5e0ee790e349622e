//! Joining and leaving, including a leave that overlaps a join.

use ztransport_gossip::limits::LEAVE_WAIT_MS;
use ztransport_gossip::{EventKind, Node, Settings, Time};

use crate::support::{Packet, TestCluster, address, identity, identity_with_seed, key, node, sent};

/// Two members in the middle of a join: the seed knows the joiner, but the datagrams with the
/// seed's member table have not been delivered. Also returns those datagrams.
fn half_joined() -> (TestCluster, Vec<Packet>) {
    let mut cluster = TestCluster::new(2);
    let result = cluster.nodes[1].join(Time::ZERO, &[address(1)]);
    result.expect("one seed");
    for from in [1, 0, 1] {
        for packet in sent(&mut cluster.nodes[from]) {
            assert_eq!(cluster.deliver(&packet), Some(Ok(())));
        }
    }
    assert_eq!(cluster.nodes[0].view().present(), 2);
    assert_eq!(cluster.nodes[1].view().present(), 1);
    let responses = sent(&mut cluster.nodes[0]);
    (cluster, responses)
}

#[test]
fn g_34_a_leave_during_a_join_still_reaches_the_seed() {
    let (mut cluster, responses) = half_joined();
    let now = cluster.now;
    cluster.nodes[1].leave(now);
    assert!(!cluster.nodes[1].is_departed());
    for packet in responses {
        cluster.deliver(&packet).unwrap().unwrap();
    }
    cluster.nodes[1].handle_timeout(now);
    cluster.exchange();
    let events = std::iter::from_fn(|| cluster.nodes[0].poll_event());
    let kind: Vec<EventKind> = events.map(|event| event.kind).collect();
    assert_eq!(kind, [EventKind::Left], "join and leave are coalesced");
    cluster.run(3_000);
    assert!(cluster.nodes[1].is_departed());
}

/// A seed sends full member details only for hash buckets that are empty at the joiner. For one
/// pair of ids in 256, the joiner itself is in the seed's bucket, and the seed must send its own
/// details regardless. The test tries many ids to hit that case.
#[test]
fn g_41_a_joiner_always_adds_its_seed_to_its_member_table() {
    for seed in 0..1_500 {
        let identity = identity_with_seed(2, seed + 1_000);
        let newcomer = Node::new(Settings::default(), &identity, Time::ZERO).unwrap();
        let mut cluster = TestCluster::of(vec![node(1), newcomer]);
        cluster.nodes[1].join(Time::ZERO, &[address(1)]).unwrap();
        for from in [1, 0, 1, 0] {
            for packet in sent(&mut cluster.nodes[from]) {
                cluster.deliver(&packet);
            }
        }
        assert!(cluster.nodes[1].is_joined());
        assert_eq!(cluster.nodes[1].view().present(), 2, "seed {seed}");
    }
}

#[test]
fn membership_is_not_reported_as_converged_right_after_a_member_leaves() {
    let mut cluster = TestCluster::joined(3);
    cluster.run(3_000);
    assert!(cluster.nodes[0].is_converged(cluster.now));
    let leaver = &mut cluster.nodes[2];
    leaver.leave(cluster.now);
    leaver.handle_timeout(cluster.now);
    cluster.exchange();
    assert!(!cluster.nodes[0].is_converged(cluster.now));
    cluster.run(3_000);
    assert!(cluster.nodes[0].is_converged(cluster.now));
}

#[test]
fn g_34_a_leave_during_a_join_waits_at_most_two_seconds_for_the_seeds_member_table() {
    let (mut cluster, _) = half_joined();
    let leaver = &mut cluster.nodes[1];
    leaver.leave(Time::ZERO);
    leaver.handle_timeout(Time::from_nanos(LEAVE_WAIT_MS * 1_000_000 - 1));
    assert!(!leaver.is_departed());
    leaver.handle_timeout(Time::ZERO.after_millis(LEAVE_WAIT_MS));
    assert!(leaver.is_departed());
}

#[test]
fn g_34_a_member_that_reached_no_seed_finishes_leaving_immediately() {
    let mut member = node(2);
    member.join(Time::ZERO, &[address(1)]).unwrap();
    member.leave(Time::ZERO);
    assert!(member.is_departed());
}

#[test]
fn g_52_a_leave_reaches_twelve_members_within_60_ms() {
    let mut cluster = TestCluster::joined(12);
    cluster.run(3_000);
    cluster.nodes[5].leave(cluster.now);
    let left = |node: &Node| node.view().present() == 11;
    for _ in 0..6 {
        let now = cluster.now;
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| node.handle_timeout(now));
        cluster.exchange();
        cluster.now = now.after_millis(10);
    }
    assert!(cluster.nodes.iter().all(left), "within 60 ms");
}

#[test]
fn g_22_join_requests_to_a_silent_seed_back_off_exponentially() {
    let mut member = node(2);
    member.join(Time::ZERO, &[address(1)]).unwrap();
    let mut times = Vec::new();
    for millis in (0..=3_500).step_by(10) {
        member.handle_timeout(Time::ZERO.after_millis(millis));
        if !sent(&mut member).is_empty() {
            times.push(millis);
        }
    }
    assert_eq!(times, [0, 100, 300, 700, 1_500, 2_500, 3_500]);
}

#[test]
fn g_22_a_joiner_announces_itself_to_other_members() {
    let mut cluster = TestCluster::joined(12);
    cluster.run(3_000);
    let known = cluster.nodes.len();
    cluster.nodes.push(node(13));
    let now = cluster.now;
    cluster.nodes[known].join(now, &[address(1)]).unwrap();
    for from in [known, 0, known, 0] {
        for packet in sent(&mut cluster.nodes[from]) {
            cluster.deliver(&packet).unwrap().unwrap();
        }
    }
    let newcomer = &mut cluster.nodes[known];
    assert!(newcomer.is_joined());
    newcomer.handle_timeout(now);
    for packet in sent(newcomer) {
        cluster.deliver(&packet).unwrap().unwrap();
    }
    let informed = cluster
        .nodes
        .iter()
        .filter(|node| node.view().present() == 13);
    assert!(informed.count() >= 4, "itself, the seed and others");
}

#[test]
fn g_22_a_member_runs_three_more_anti_entropy_exchanges_after_joining() {
    let mut cluster = TestCluster::new(2);
    let result = cluster.nodes[1].join(Time::ZERO, &[address(1)]);
    result.unwrap();
    cluster.exchange();
    let initial_syncs = cluster.nodes[1].statistics().syncs;
    let mut times = Vec::new();
    for millis in (0..1_000).step_by(10) {
        let before = cluster.nodes[1].statistics().syncs;
        cluster.now = Time::ZERO.after_millis(millis);
        cluster.nodes[1].handle_timeout(cluster.now);
        if cluster.nodes[1].statistics().syncs > before {
            times.push(millis);
        }
        sent(&mut cluster.nodes[1]);
    }
    assert_eq!((initial_syncs, times), (1, vec![200, 400, 600]));
}

/// A seed, and a second member with the same name that has started to join through it.
fn with_duplicate_name(generation: u64) -> TestCluster {
    let mut duplicate = identity(2, key(1));
    duplicate.name = "member 1".to_owned();
    duplicate.generation = generation;
    let duplicate = Node::new(Settings::default(), &duplicate, Time::ZERO);
    let mut duplicate = duplicate.expect("a valid member");
    let result = duplicate.join(Time::ZERO, &[address(1)]);
    result.expect("one seed");
    TestCluster::of(vec![node(1), duplicate])
}

#[test]
fn g_35_a_joiner_with_the_same_name_as_its_seed_stops_immediately() {
    // The joiner's generation (its start time) is later than the seed's 100, or earlier because its
    // clock stepped back.
    for generation in [101, 99] {
        let mut cluster = with_duplicate_name(generation);
        let sid = cluster.nodes[0].sid();
        cluster.exchange();
        assert!(cluster.nodes[1].is_departed(), "{generation}");
        let event = cluster.nodes[1].poll_event().unwrap();
        assert_eq!(event.kind, EventKind::NameLost);
        assert_eq!(cluster.nodes[0].sid(), sid, "the seed keeps its id");
        assert_eq!(cluster.nodes[0].view().present(), 1);
    }
}

#[test]
fn g_22_every_member_gets_a_joined_event_for_every_other() {
    let mut cluster = TestCluster::joined(4);
    assert!(cluster.nodes[1..].iter().all(Node::is_joined));
    for node in &mut cluster.nodes {
        let events: Vec<EventKind> = std::iter::from_fn(|| node.poll_event())
            .map(|event| event.kind)
            .collect();
        assert_eq!(events, [EventKind::Joined; 3]);
    }
    cluster.run(5_000);
    let now = cluster.now;
    assert!(cluster.nodes.iter().all(|node| node.is_converged(now)));
}

#[test]
fn g_44_members_converge_although_their_table_hashes_never_match_because_of_updates() {
    let mut cluster = TestCluster::joined(3);
    let mut joiner = node(4);
    joiner.join(cluster.now, &[address(1)]).unwrap();
    cluster.nodes.push(joiner);
    for step in 0..500 {
        for node in &mut cluster.nodes {
            node.update_properties(cluster.now, &[1, 1, 0, b'n', step as u8])
                .unwrap();
        }
        cluster.run(10);
    }
    for node in &cluster.nodes {
        assert!(node.is_converged(cluster.now) && node.view().present() == 4);
    }
}

#[test]
fn g_22_a_joiner_knows_every_member_as_soon_as_the_seeds_table_has_arrived() {
    let mut cluster = TestCluster::joined(2);
    let (view, sid) = (cluster.nodes[0].view(), cluster.nodes[1].sid());
    let seeds = (1..10_000).map(|seed| identity_with_seed(3, seed));
    let mut joiners =
        seeds.map(|identity| Node::new(Settings::default(), &identity, cluster.now).unwrap());
    let joiner = joiners.find(|joiner| view.bucket_of(joiner.sid()) == view.bucket_of(sid));
    let mut joiner = joiner.expect("an id in the second member's bucket");
    joiner.join(cluster.now, &[address(1)]).unwrap();
    cluster.nodes.push(joiner);
    for index in [2, 0, 2, 0] {
        for packet in sent(&mut cluster.nodes[index]) {
            cluster.deliver(&packet);
        }
    }
    assert!(cluster.nodes[2].is_joined());
    assert_eq!(cluster.nodes[2].view().present(), 3);
}

#[test]
fn g_35_a_draining_member_departs_silently_for_its_replacement() {
    let mut cluster = TestCluster::joined(2);
    cluster.nodes[1].note_draining();
    cluster.run(10_000);
    assert_eq!(cluster.nodes[0].view().present(), 2);
    let mut identity = identity_with_seed(2, 77);
    identity.address = address(3);
    let mut replacement = Node::new(Settings::default(), &identity, cluster.now).unwrap();
    let sid = replacement.sid();
    (replacement.join(cluster.now, &[address(2), address(1)])).unwrap();
    cluster.nodes.push(replacement);
    cluster.run(10_000);
    assert!(cluster.nodes[1].is_departed() && cluster.nodes[1].is_replaced());
    let mut events = std::iter::from_fn(|| cluster.nodes[1].poll_event());
    assert!(events.all(|event| event.kind != EventKind::NameLost));
    assert_eq!(cluster.nodes[2].sid(), sid);
    assert_eq!(cluster.nodes[2].view().present(), 2);
}
