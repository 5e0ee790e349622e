//! Key rotation, as seen by members with only the old, only the new or a wrong key (G-62 to G-65).

use crate::support::{
    FakeSender, TestCluster, address, deliver_to, identity, identity_with_seed, key, node, sent,
};
use ztransport_gossip::member::OBSERVER_PROPERTY;
use ztransport_gossip::seal::{Cipher, Sealing};
use ztransport_gossip::wire::{Description, Kind, Message, Properties, State};
use ztransport_gossip::{Drop, EventKind, Node, Settings, Time};

/// The new cluster key (number 1), for a member that starts without the old one.
fn next_key() -> Sealing {
    Sealing::ClusterKey {
        epoch: 1,
        key: [2; 32],
        cipher: Cipher::default(),
    }
}

fn start_joining(cluster: &mut TestCluster, number: u8, sealing: Sealing) {
    let identity = identity(number, sealing);
    let mut node = Node::new(Settings::default(), &identity, cluster.now).expect("a member");
    node.join(cluster.now, &[address(1)]).expect("one seed");
    cluster.nodes.push(node);
}

fn install(cluster: &mut TestCluster, count: usize) {
    let now = cluster.now;
    for node in &mut cluster.nodes[..count] {
        node.install_key(now, 1, &[2; 32]).expect("the next key");
    }
}

/// Two members in a rotation. The first is ready to discard the old key, but still has it.
fn ready() -> TestCluster {
    let mut cluster = TestCluster::joined(2);
    install(&mut cluster, 2);
    while cluster.nodes[0].profile().ready != 1 {
        cluster.run(10);
    }
    assert!(cluster.nodes[0].rotation().in_progress);
    cluster
}

fn event_kinds(node: &mut Node) -> Vec<EventKind> {
    std::iter::from_fn(|| node.poll_event())
        .map(|event| event.kind)
        .collect()
}

#[test]
fn g_62_a_joiner_with_only_the_old_key_stops_if_that_key_is_about_to_be_discarded() {
    let mut cluster = ready();
    start_joining(&mut cluster, 3, key(1));
    cluster.run(1_010);
    assert!(cluster.nodes[2].is_departed());
    assert_eq!(event_kinds(&mut cluster.nodes[2]), [EventKind::KeyRetired]);
    cluster.run(5_000);
    for node in &cluster.nodes[..2] {
        assert_eq!(
            (node.view().present(), node.rotation().in_progress),
            (2, false)
        );
    }
}

#[test]
fn g_62_a_member_that_joins_early_in_a_rotation_delays_it_until_it_gets_the_new_key() {
    let mut cluster = TestCluster::joined(2);
    install(&mut cluster, 2);
    start_joining(&mut cluster, 3, key(1));
    cluster.run(10_000);
    let rotation = cluster.nodes[0].rotation();
    assert_eq!(
        (rotation.in_progress, rotation.present, rotation.ready),
        (true, 3, 0)
    );
    let now = cluster.now;
    let result = cluster.nodes[2].install_key(now, 1, &[2; 32]);
    result.expect("the next key");
    cluster.run(10_000);
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| !node.rotation().in_progress && node.view().present() == 3)
    );
}

#[test]
fn g_62_once_all_members_have_the_new_key_only_known_members_may_use_the_old_one() {
    let mut cluster = ready();
    let mut sender = FakeSender::new(4_242, &key(1));
    let ping = Message::Ping { seq: 1, digest: 2 };
    let mut bytes = sender.seal(&cluster.nodes[0], &[ping]);
    let now = cluster.now;
    let result = cluster.nodes[0].handle_datagram(now, address(9), &mut bytes);
    assert_eq!(result, Err(Drop::Epoch));
    let mut member = FakeSender::of(&cluster.nodes[1]);
    let mut bytes = member.seal(&cluster.nodes[0], &[ping]);
    let result = cluster.nodes[0].handle_datagram(now, address(2), &mut bytes);
    assert_eq!(result, Ok(()), "a known member may still use the old key");
}

#[test]
fn g_62_a_joined_member_ignores_an_unsolicited_reply_that_its_key_is_outdated() {
    let mut cluster = TestCluster::joined(2);
    let mut sender = FakeSender::new(4_242, &key(1));
    let refusal = Message::HelloReply {
        echo: 1,
        status: 2,
        generation: 0,
    };
    let mut bytes = sender.seal_as(Kind::HelloReply, cluster.nodes[1].sid(), &[refusal]);
    let now = cluster.now;
    let _ = cluster.nodes[1].handle_datagram(now, address(9), &mut bytes);
    assert!(!cluster.nodes[1].is_departed());
}

#[test]
fn g_62_a_joiner_with_only_the_new_key_is_unknown_to_a_member_until_it_installs_that_key() {
    let mut cluster = TestCluster::joined(2);
    install(&mut cluster, 1);
    cluster.run(2_000);
    start_joining(&mut cluster, 3, next_key());
    cluster.run(30_000);
    let present = |cluster: &TestCluster| -> Vec<u32> {
        cluster
            .nodes
            .iter()
            .map(|node| node.view().present())
            .collect()
    };
    assert_eq!(
        present(&cluster),
        [3, 2, 2],
        "the laggard and the joiner do not know each other"
    );
    let suspicions = |node: &Node| node.statistics().suspicions;
    assert_eq!(cluster.nodes.iter().map(suspicions).sum::<u64>(), 0);
    let now = cluster.now;
    let result = cluster.nodes[1].install_key(now, 1, &[2; 32]);
    result.expect("the next key");
    cluster.run(10_000);
    assert_eq!(present(&cluster), [3, 3, 3]);
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| !node.rotation().in_progress)
    );
}

#[test]
fn g_62_a_join_request_encrypted_with_a_discarded_key_gets_no_reply() {
    let mut cluster = ready();
    cluster.run(10_000);
    start_joining(&mut cluster, 3, key(1));
    cluster.exchange();
    assert!(!cluster.nodes[2].is_departed());
    let dropped = cluster.nodes[0].statistics().dropped_for(Drop::Epoch);
    assert_eq!(dropped, 1, "the joiner's hello");
}

const RIGHT: [u8; 32] = [2; 32];
const WRONG: [u8; 32] = [3; 32];

/// Gives each member its key for epoch 1, in order.
fn give(cluster: &mut TestCluster, keys: &[[u8; 32]]) {
    for (node, key) in cluster.nodes.iter_mut().zip(keys) {
        node.install_key(cluster.now, 1, key).expect("a key");
    }
}

/// Asserts that all members have finished with the same key, and that none was ever suspected.
fn assert_rotated(cluster: &TestCluster) {
    let count = cluster.nodes.len() as u32;
    for node in &cluster.nodes {
        let rotation = node.rotation();
        assert!(!rotation.in_progress, "{rotation:?}");
        assert_eq!((rotation.ready, node.view().present()), (count, count));
        assert_eq!(node.statistics().suspicions, 0);
    }
}

/// Forms a cluster through its first member.
fn formed(nodes: Vec<Node>) -> TestCluster {
    let mut cluster = TestCluster::of(nodes);
    for node in &mut cluster.nodes {
        node.join(cluster.now, &[address(1)]).expect("one seed");
    }
    cluster.run(3_000);
    cluster
}

fn observer(number: u8) -> Node {
    let mut identity = identity(number, key(1));
    identity.properties = Properties::encode([(OBSERVER_PROPERTY, "")]).expect("one property");
    Node::new(Settings::default(), &identity, Time::ZERO).expect("a member")
}

#[test]
fn g_63_a_wrong_key_is_reported_and_the_old_one_stays_until_it_is_corrected() {
    let mut cluster = TestCluster::joined(3);
    give(&mut cluster, &[RIGHT, RIGHT, WRONG]);
    cluster.run(30_000);
    let rotation = cluster.nodes[0].rotation();
    assert_eq!((rotation.in_progress, rotation.installed), (true, 2));
    assert_eq!(*rotation.mismatched, ["member 3".into()]);
    assert_eq!(rotation.laggards, rotation.mismatched);
    assert!(cluster.nodes[2].rotation().is_correctable);
    give(&mut cluster, &[RIGHT; 3]);
    cluster.run(10_000);
    assert_rotated(&cluster);
}

#[test]
fn g_63_members_that_exchange_their_keys_at_once_can_still_be_corrected() {
    let mut cluster = TestCluster::joined(2);
    for keys in [[RIGHT, WRONG], [WRONG, RIGHT]] {
        give(&mut cluster, &keys);
        cluster.run(10_000);
        assert!(
            cluster
                .nodes
                .iter()
                .all(|node| node.rotation().is_correctable)
        );
    }
    give(&mut cluster, &[RIGHT; 2]);
    cluster.run(10_000);
    assert_rotated(&cluster);
}

#[test]
fn g_63_a_member_that_is_cut_off_with_a_wrong_key_returns_once_that_is_corrected() {
    for keys in [&[RIGHT, RIGHT, WRONG][..], &[RIGHT, WRONG]] {
        let count = keys.len();
        let mut cluster = TestCluster::joined(count as u8);
        give(&mut cluster, keys);
        cluster.run(1_000);
        let mut apart = TestCluster::of(cluster.nodes.split_off(count - 1));
        apart.now = cluster.now;
        cluster.run(120_000);
        apart.run(120_000);
        let has_finished = !cluster.nodes[0].rotation().in_progress;
        assert_eq!(has_finished, count == 3, "only a majority finishes");
        assert!(apart.nodes[0].rotation().is_correctable);
        cluster.nodes.append(&mut apart.nodes);
        give(&mut cluster, &[RIGHT; 3]);
        cluster.run(60_000);
        let is_ready = |node: &Node| node.rotation().ready as usize == count;
        assert!(cluster.nodes.iter().all(is_ready));
    }
}

#[test]
fn g_63_a_wrong_key_stays_correctable_while_the_majority_restarts_with_the_right_one() {
    let mut cluster = TestCluster::joined(3);
    give(&mut cluster, &[RIGHT, RIGHT, WRONG]);
    cluster.run(1_000);
    for index in 0..2 {
        cluster.nodes[index].leave(cluster.now);
        cluster.run(5_000);
        let mut restarted = identity_with_seed(index as u8 + 1, 77 + index as u64);
        restarted.sealing = next_key();
        let mut node = Node::new(Settings::default(), &restarted, cluster.now).unwrap();
        node.join(cluster.now, &[address(1), address(2)]).unwrap();
        cluster.nodes[index] = node;
        cluster.run(5_000);
    }
    assert!(cluster.nodes[2].rotation().is_correctable);
    give(&mut cluster, &[RIGHT; 3]);
    cluster.run(60_000);
    assert!(cluster.nodes.iter().all(|node| node.rotation().ready == 3));
}

#[test]
fn g_63_a_rotation_finishes_when_the_member_with_another_key_leaves() {
    let mut cluster = TestCluster::joined(2);
    give(&mut cluster, &[RIGHT, WRONG]);
    cluster.run(1_000);
    cluster.nodes[1].leave(cluster.now);
    cluster.run(5_000);
    assert!(!cluster.nodes[0].rotation().in_progress);
}

#[test]
fn g_63_a_fingerprint_that_was_dropped_on_the_way_is_requested_from_its_member() {
    let mut cluster = TestCluster::joined(3);
    give(&mut cluster, &[RIGHT, RIGHT, WRONG]);
    // The third member's announcement is lost, and the others hear of it without the fingerprint.
    while cluster.nodes[2].rumours() > 0 {
        cluster.now = cluster.now.after_millis(10);
        cluster.nodes[2].handle_timeout(cluster.now);
        sent(&mut cluster.nodes[2]);
    }
    let third = &cluster.nodes[2];
    let described = third.profile().describe(third.incarnation());
    let relayed = Message::Alive(Description {
        fingerprint: None,
        ..described
    });
    let mut relay = FakeSender::new(4_242, &key(1));
    let datagrams = [0, 1].map(|index| relay.seal(&cluster.nodes[index], &[relayed]));
    for (node, bytes) in cluster.nodes.iter_mut().zip(datagrams) {
        deliver_to(node, cluster.now, &bytes).expect("an authentic datagram");
    }
    assert!(cluster.nodes[0].rotation().mismatched.is_empty());
    cluster.run(5_000);
    let rotation = cluster.nodes[0].rotation();
    assert_eq!(
        (rotation.ready, &*rotation.mismatched),
        (0, &["member 3".into()][..])
    );
}

#[test]
fn g_60_a_member_finishes_a_rotation_although_another_has_begun_the_next() {
    let mut cluster = TestCluster::joined(3);
    give(&mut cluster, &[RIGHT; 3]);
    for _ in 0..2_000 {
        cluster.run(10);
        for node in &mut cluster.nodes {
            let _ = node.install_key(cluster.now, 2, &[4; 32]);
        }
    }
    assert_rotated(&cluster);
    assert_eq!(cluster.nodes[0].rotation().epoch, 2);
}

#[test]
fn g_64_a_member_that_rotates_while_joining_is_admitted_at_any_stage_of_the_rotation() {
    let mut finished = ready();
    finished.run(10_000);
    for mut cluster in [TestCluster::joined(2), ready(), finished] {
        let mut joiner = Node::new(Settings::default(), &identity(3, key(1)), cluster.now).unwrap();
        joiner.join(cluster.now, &[address(1)]).unwrap();
        joiner.install_key(cluster.now, 1, &RIGHT).unwrap();
        cluster.nodes.push(joiner);
        cluster.run(5_000);
        assert_eq!(cluster.nodes[0].view().present(), 3);
        give(&mut cluster, &[RIGHT; 3]);
        cluster.run(10_000);
        assert_rotated(&cluster);
    }
}

#[test]
fn g_64_a_joiner_keeps_the_old_key_until_its_seed_replies() {
    let mut cluster = TestCluster::of(vec![node(2)]);
    cluster.nodes[0].join(cluster.now, &[address(1)]).unwrap();
    give(&mut cluster, &[RIGHT]);
    cluster.run(10_000);
    cluster
        .nodes
        .push(Node::new(Settings::default(), &identity(1, key(1)), cluster.now).unwrap());
    cluster.run(3_000);
    let rotation = cluster.nodes[0].rotation();
    assert!(rotation.in_progress, "the provisional rotation resumes");
    assert_eq!(*rotation.laggards, ["member 1".into()]);
    give(&mut cluster, &[RIGHT; 2]);
    for _ in 0..1_000 {
        cluster.run(10);
        let joiner = &cluster.nodes[0];
        assert_eq!(joiner.rotation().in_progress, joiner.is_rotating());
    }
    assert!(!cluster.nodes[0].is_rotating());
}

/// Installs keys in turn on the last member, each when its previous rotation has finished.
fn catch_up(cluster: &mut TestCluster, keys: &[(u8, [u8; 32])]) {
    let last = cluster.nodes.len() - 1;
    for (epoch, key) in keys {
        let result = cluster.nodes[last].install_key(cluster.now, *epoch, key);
        result.expect("the next key");
        assert!(cluster.nodes[last].rotation().in_progress);
        let has_finished = (0..500).any(|_| {
            cluster.run(10);
            !cluster.nodes[last].rotation().in_progress
        });
        assert!(has_finished, "the rotation to epoch {epoch} ends");
    }
}

const LATER_KEYS: [(u8, [u8; 32]); 3] = [(1, RIGHT), (2, [4; 32]), (3, [5; 32])];

/// A member that starts with `LATER_KEYS[index]`.
fn ahead(number: u8, index: usize, now: Time) -> Node {
    let (epoch, key) = LATER_KEYS[index];
    let cipher = Cipher::default();
    let identity = identity(number, Sealing::ClusterKey { epoch, key, cipher });
    Node::new(Settings::default(), &identity, now).expect("a member")
}

#[test]
fn g_64_a_joiner_catches_up_on_several_rotations() {
    let mut cluster = formed(vec![ahead(1, 2, Time::ZERO), ahead(2, 2, Time::ZERO)]);
    start_joining(&mut cluster, 3, key(1));
    catch_up(&mut cluster, &LATER_KEYS);
    assert!(cluster.nodes[2].is_joined() && !cluster.nodes[2].is_rotating());
    assert_rotated(&cluster);
}

#[test]
fn g_64_a_joiner_catches_up_although_its_seed_refuses_a_key_on_the_way() {
    let mut cluster = formed(vec![ahead(1, 0, Time::ZERO)]);
    let (epoch, next) = LATER_KEYS[1];
    let result = cluster.nodes[0].install_key(cluster.now, epoch, &next);
    result.expect("the next key");
    start_joining(&mut cluster, 2, key(1));
    catch_up(&mut cluster, &LATER_KEYS[..2]);
    cluster.run(5_000);
    assert_rotated(&cluster);
}

#[test]
fn g_64_a_provisional_rotation_stays_finished_if_the_seed_has_the_new_key() {
    let mut cluster = TestCluster::of(vec![]);
    start_joining(&mut cluster, 2, key(1));
    catch_up(&mut cluster, &LATER_KEYS[..1]);
    cluster.nodes.push(ahead(1, 0, cluster.now));
    for _ in 0..500 {
        cluster.run(10);
        assert!(!cluster.nodes[0].rotation().in_progress);
    }
    assert!(cluster.nodes[0].is_joined() && !cluster.nodes[0].is_rotating());
}

#[test]
fn g_64_a_joiner_that_is_two_keys_ahead_is_admitted_as_its_seed_follows() {
    let mut cluster = TestCluster::of(vec![]);
    start_joining(&mut cluster, 2, key(1));
    catch_up(&mut cluster, &LATER_KEYS[..2]);
    let mut seed = Node::new(Settings::default(), &identity(1, key(1)), cluster.now).unwrap();
    seed.join(cluster.now, &[]).unwrap();
    cluster.nodes.push(seed);
    catch_up(&mut cluster, &LATER_KEYS[..2]);
    cluster.run(5_000);
    assert_rotated(&cluster);
}

#[test]
fn g_64_a_joiner_whose_key_was_refused_continues_if_it_gets_the_next_in_time() {
    let mut cluster = ready();
    start_joining(&mut cluster, 3, key(1));
    cluster.run(500);
    give(&mut cluster, &[RIGHT; 3]);
    cluster.run(10_000);
    assert_rotated(&cluster);
}

#[test]
fn g_65_an_observer_does_not_end_the_join_of_the_member_that_it_watches() {
    let mut cluster = TestCluster::of(vec![node(2), observer(3)]);
    cluster.nodes[0].join(cluster.now, &[address(1)]).unwrap();
    give(&mut cluster, &[RIGHT]);
    cluster.run(1_000);
    cluster.nodes[1].join(cluster.now, &[address(2)]).unwrap();
    cluster.run(10_000);
    assert!(cluster.nodes[1].is_joined() && !cluster.nodes[0].is_joined());
    cluster
        .nodes
        .push(Node::new(Settings::default(), &identity(1, key(1)), cluster.now).unwrap());
    cluster.run(3_000);
    assert!(cluster.nodes[0].is_joined());
    assert_eq!(*cluster.nodes[0].rotation().laggards, ["member 1".into()]);
}

#[test]
fn g_65_a_rotation_passes_over_an_observer_which_then_leaves_and_reports_why() {
    let mut cluster = formed(vec![node(1), node(2), observer(3)]);
    give(&mut cluster, &[RIGHT]);
    cluster.run(5_000);
    assert!(!cluster.nodes[2].is_departed(), "its key is still in use");
    give(&mut cluster, &[RIGHT; 2]);
    cluster.run(10_000);
    let mut observer = cluster.nodes.remove(2);
    assert!(event_kinds(&mut observer).contains(&EventKind::KeyRetired));
    assert_rotated(&cluster);
    let view = cluster.nodes[0].view();
    let record = view.find(observer.sid()).and_then(|slot| view.get(slot));
    assert_eq!(record.map(|record| record.state), Some(State::Left));
}

/// A member that has the key `RIGHT`, under the given epoch.
fn numbered(number: u8, epoch: u8) -> Node {
    let (key, cipher) = (RIGHT, Cipher::default());
    let identity = identity(number, Sealing::ClusterKey { epoch, key, cipher });
    Node::new(Settings::default(), &identity, Time::ZERO).expect("a member")
}

fn assert_one_cluster(cluster: &TestCluster, epoch: u8) {
    for node in &cluster.nodes {
        let found = (node.view().present() as usize, node.rotation().epoch);
        assert_eq!(found, (cluster.nodes.len(), epoch), "{node:?}");
    }
}

#[test]
fn g_67_a_joiner_adopts_the_epoch_of_its_seed() {
    for given in [0, 2, 4, 255] {
        let cluster = formed(vec![numbered(1, 3), numbered(2, 3), numbered(3, given)]);
        assert_one_cluster(&cluster, 3);
        assert_rotated(&cluster);
    }
}

#[test]
fn g_67_joiners_that_are_each_others_seeds_agree_on_the_higher_epoch() {
    for seeds in [[2, 1], [2, 9], [9, 1]] {
        let mut cluster = TestCluster::of(vec![numbered(1, 0), numbered(2, 5)]);
        for (node, seed) in cluster.nodes.iter_mut().zip(seeds) {
            node.join(cluster.now, &[address(seed)]).unwrap();
        }
        cluster.run(3_000);
        assert_one_cluster(&cluster, 5);
    }
}

#[test]
fn g_67_parts_that_have_formed_merge_under_the_higher_epoch_and_can_rotate() {
    for (first, second) in [(0, 1), (1, 0), (7, 200)] {
        let mut cluster = formed((1..=5).map(|number| numbered(number, first)).collect());
        for number in 6..=10 {
            let mut node = numbered(number, second);
            node.join(cluster.now, &[address(6)]).unwrap();
            cluster.nodes.push(node);
        }
        cluster.run(3_000);
        // Only one member has a seed in the other part.
        cluster.nodes[9].reseed(&[address(1)]).unwrap();
        cluster.run(40_000);
        let epoch = first.max(second);
        assert_one_cluster(&cluster, epoch);
        for node in &mut cluster.nodes {
            node.install_key(cluster.now, epoch + 1, &[4; 32]).unwrap();
        }
        cluster.run(15_000);
        assert_one_cluster(&cluster, epoch + 1);
        assert!(!cluster.nodes.iter().any(Node::is_rotating));
    }
}

#[test]
fn g_67_a_joiner_adopts_the_epoch_while_it_or_the_cluster_rotates() {
    let mut cluster = formed(vec![numbered(1, 3), numbered(2, 3)]);
    start_joining(&mut cluster, 3, key(1));
    cluster.nodes[2]
        .install_key(cluster.now, 1, &RIGHT)
        .unwrap();
    cluster.run(10_000);
    assert_one_cluster(&cluster, 3);
    assert_rotated(&cluster);

    let mut cluster = TestCluster::joined(2);
    install(&mut cluster, 1);
    start_joining(&mut cluster, 3, key(2));
    cluster.run(3_000);
    assert_eq!(cluster.nodes[2].rotation().epoch, 1);
    install(&mut cluster, 2);
    cluster.run(10_000);
    assert_one_cluster(&cluster, 1);
}

#[test]
fn g_67_replayed_datagrams_change_neither_an_epoch_nor_a_view() {
    let earlier = formed(vec![numbered(1, 9), numbered(2, 9), numbered(3, 9)]);
    // These have the same ids as before, so that the recorded datagrams are authentic.
    let mut cluster = formed(vec![numbered(1, 0), numbered(2, 0)]);
    let mut joiner = numbered(4, 0);
    joiner.join(cluster.now, &[address(8)]).unwrap();
    for packet in earlier.recorded.iter().filter(|it| it.from == address(3)) {
        cluster.deliver(packet);
        let _ = deliver_to(&mut joiner, cluster.now, &packet.bytes);
    }
    cluster.run(3_000);
    assert_one_cluster(&cluster, 0);
    assert_eq!((joiner.view().present(), joiner.rotation().epoch), (1, 0));
}
