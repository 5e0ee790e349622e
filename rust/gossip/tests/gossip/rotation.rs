//! Key rotation, as seen by members that have only the old or only the new key (G-62).

use crate::support::{FakeSender, TestCluster, address, identity, key};
use ztransport_gossip::seal::{Cipher, Sealing};
use ztransport_gossip::wire::{Kind, Message};
use ztransport_gossip::{Drop, EventKind, Node, Settings};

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
    cluster.exchange();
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
