//! Hostile input: random, replayed, truncated and oversized datagrams, and a stolen name.

use crate::support::{FakeSender, Packet, TestCluster, address, identity, key, node, sent};
use ztransport_gossip::limits::DATAGRAM_BYTES_MIN;
use ztransport_gossip::random::Random;
use ztransport_gossip::wire::{Message, State};
use ztransport_gossip::{Drop, Node, Settings, Time};

/// The maximum UDP payload over IPv4.
const UDP_BYTES_MAX: usize = 65_507;

fn digests(cluster: &TestCluster) -> Vec<u64> {
    cluster
        .nodes
        .iter()
        .map(|node| node.view().digest())
        .collect()
}

fn is_hello(packet: &Packet) -> bool {
    packet.bytes[1] & 0x0F == 1
}

/// A joined cluster whose members forget a departed member after one second.
fn cluster_with_short_memory(count: u8) -> TestCluster {
    let settings = Settings {
        remember_ms: 1_000,
        ..Settings::default()
    };
    let member = |number| {
        let identity = identity(number, key(1));
        Node::new(settings.clone(), &identity, Time::ZERO).expect("settings in range")
    };
    let mut cluster = TestCluster::of((1..=count).map(member).collect());
    for node in &mut cluster.nodes[1..] {
        node.join(Time::ZERO, &[address(1)]).expect("one seed");
    }
    cluster.run(3_000);
    cluster
}

#[test]
fn g_1_random_datagrams_of_every_udp_length_get_no_reply() {
    let mut member = node(1);
    let mut random = Random::new(2);
    let mut bytes: Vec<u8> = (0..UDP_BYTES_MAX).map(|_| random.word() as u8).collect();
    let before = member.view().digest();
    for length in 0..=UDP_BYTES_MAX {
        let first = random.below((UDP_BYTES_MAX - length + 1) as u64) as usize;
        let datagram = &mut bytes[first..first + length];
        let result = member.handle_datagram(Time::ZERO, address(99), datagram);
        assert!(result.is_err(), "{length} bytes from {first}, seed 2");
    }
    assert!(sent(&mut member).is_empty());
    assert_eq!((member.view().digest(), member.view().len()), (before, 1));
}

#[test]
fn g_7_a_late_joiner_rejects_replayed_earlier_traffic() {
    let mut cluster = TestCluster::joined(3);
    let recorded = cluster.recorded.clone();
    let mut late = node(4);
    late.join(cluster.now, &[address(1)]).unwrap();
    cluster.nodes.push(late);
    cluster.run(3_000);
    let before = digests(&cluster);
    for packet in recorded.iter().filter(|packet| !is_hello(packet)) {
        let packet = Packet {
            to: address(4),
            ..packet.clone()
        };
        assert!(cluster.deliver(&packet).unwrap().is_err(), "{packet:x?}");
    }
    assert!(sent(&mut cluster.nodes[3]).is_empty());
    assert_eq!(digests(&cluster), before);
}

#[test]
fn g_9_replayed_datagrams_of_a_forgotten_member_are_dropped() {
    let mut cluster = cluster_with_short_memory(3);
    let now = cluster.now;
    cluster.nodes[2].leave(now);
    cluster.run(10_000);
    assert_eq!(cluster.nodes[0].view().len(), 2, "it was forgotten");
    let gone = cluster.nodes.pop().unwrap().profile().address;
    let before = digests(&cluster);
    let recorded = cluster.recorded.clone();
    let is_from_gone = |packet: &&Packet| packet.from == gone && !is_hello(packet);
    for packet in recorded.iter().filter(is_from_gone) {
        assert!(cluster.deliver(packet).unwrap().is_err(), "{packet:x?}");
    }
    assert!(cluster.nodes[0].statistics().dropped_for(Drop::Retired) > 0);
    assert_eq!(digests(&cluster), before);
    assert!(cluster.nodes.iter_mut().all(|node| sent(node).is_empty()));
}

#[test]
fn g_56_a_ping_request_does_not_amplify_traffic() {
    let mut cluster = TestCluster::joined(3);
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    let third = cluster.nodes[2].sid();
    for (target, to) in [(third, address(3)), (4_242, address(2))] {
        let request = Message::PingReq { seq: 1, target };
        let bytes = sender.seal(&cluster.nodes[0], &[request]);
        let packet = Packet {
            from: address(2),
            to: address(1),
            bytes,
        };
        cluster.deliver(&packet).unwrap().unwrap();
        let replies = sent(&mut cluster.nodes[0]);
        assert_eq!(replies.len(), 1, "one ping to a member, or one nack");
        assert_eq!(replies[0].to, to);
        assert!(replies[0].bytes.len() <= packet.bytes.len());
    }
}

#[test]
fn g_1_truncated_and_oversized_datagrams_are_dropped_and_counted() {
    let mut cluster = TestCluster::joined(2);
    let before = digests(&cluster);
    let digest = cluster.nodes[1].view().digest();
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    let valid = sender.seal(&cluster.nodes[0], &[Message::Ping { seq: 1, digest }]);
    let now = cluster.now;
    let mut deliver = |bytes: &[u8]| {
        let member = &mut cluster.nodes[0];
        member.handle_datagram(now, address(2), &mut bytes.to_vec())
    };
    for end in 0..valid.len() {
        assert!(deliver(&valid[..end]).is_err(), "cut to {end} bytes");
    }
    assert_eq!(deliver(&[0x5A; 8_953]), Err(Drop::Length));
    assert_eq!(deliver(&valid), Ok(()), "the counter is still unused");
    let dropped = cluster.nodes[0].statistics().dropped_for(Drop::Length);
    assert_eq!(
        dropped,
        34 + 1,
        "34 shorter than the envelope, and the oversized one"
    );
    assert_eq!(digests(&cluster), before);
}

#[test]
fn g_1_datagrams_stay_within_the_size_limit_with_large_properties() {
    let mut cluster = TestCluster::new(40);
    let now = cluster.now;
    for number in 1..40 {
        let node = &mut cluster.nodes[number];
        let long = [&[1, 0, 2, b'k'][..], &[7; 512]].concat();
        node.update_properties(now, &long).unwrap();
        node.join(now, &[address(1)]).unwrap();
    }
    cluster.run(4_000);
    assert!(cluster.nodes.iter().all(|node| node.view().present() == 40));
    let longest = cluster
        .recorded
        .iter()
        .map(|packet| packet.bytes.len())
        .max();
    let longest = longest.unwrap_or_default();
    assert!((1_000..=DATAGRAM_BYTES_MIN).contains(&longest), "{longest}");
}

#[test]
fn g_33_a_member_reclaims_its_name_from_a_forged_far_future_generation() {
    let mut cluster = TestCluster::joined(3);
    let name = cluster.nodes[0].profile().name.clone();
    let far = 1 << 60;
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    let stolen_name = Message::Alive(ztransport_gossip::wire::Description {
        sid: 666,
        generation: far,
        name: &name,
        ..cluster.nodes[1].profile().describe(0)
    });
    let bytes = sender.seal(&cluster.nodes[2], &[stolen_name]);
    let packet = Packet {
        from: address(2),
        to: address(3),
        bytes,
    };
    cluster.deliver(&packet).unwrap().unwrap();
    cluster.run(2_000);
    let owner = cluster.nodes[0].profile();
    assert_eq!(owner.generation, far + 1);
    let (sid, own_address) = (owner.sid, owner.address);
    for node in &cluster.nodes {
        let record = node
            .view()
            .get(node.view().find_name(&name).unwrap())
            .unwrap();
        assert_eq!((record.sid, record.state), (sid, State::Alive));
        assert_eq!(record.profile.address, own_address);
    }
}
