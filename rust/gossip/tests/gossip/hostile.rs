//! Hostile input: random, forged, replayed, truncated and oversized datagrams, and amplification.

use ztransport_gossip::limits::DATAGRAM_BYTES_MIN;
use ztransport_gossip::random::Random;
use ztransport_gossip::wire::{Description, Kind, Message};
use ztransport_gossip::{Drop, Node, Settings, Time};

use crate::support::{
    CLUSTER, FakeSender, Packet, TestCluster, address, deliver_to, digests, identity, key, node,
    sent,
};

/// The maximum UDP payload over IPv4.
const UDP_BYTES_MAX: usize = 65_507;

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
fn g_1_random_bytes_are_dropped_even_behind_a_valid_header() {
    let mut member = node(1);
    let mut random = Random::new(1);
    for length in (0..1_300).chain([8_951, 8_952, 8_953, 65_507]) {
        let mut bytes: Vec<u8> = (0..length).map(|_| random.word() as u8).collect();
        assert!(deliver_to(&mut member, Time::ZERO, &bytes).is_err());
        if let Some(head) = bytes.get_mut(..4) {
            head.copy_from_slice(&[0x5A, 0x10, 0, 0]);
            assert!(deliver_to(&mut member, Time::ZERO, &bytes).is_err());
        }
    }
    assert!(sent(&mut member).is_empty());
    assert!(member.statistics().dropped_for(Drop::Length) > 0);
}

#[test]
fn g_6_a_forged_datagram_changes_nothing_and_gets_no_reply() {
    let mut cluster = TestCluster::joined(2);
    let before = digests(&cluster);
    let sid = cluster.nodes[1].sid();
    let mut forger = FakeSender::new(sid, &key(2));
    let accusation = Message::Dead {
        sid,
        incarnation: 5,
        reporter: sid,
    };
    for kind in [Kind::Sealed, Kind::Hello, Kind::HelloReply] {
        let bytes = forger.seal_as(kind, cluster.nodes[0].sid(), &[accusation]);
        assert!(deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).is_err());
    }
    assert!(sent(&mut cluster.nodes[0]).is_empty());
    assert_eq!(digests(&cluster), before);
}

#[test]
fn g_6_replayed_datagrams_change_no_member_table() {
    let mut cluster = TestCluster::joined(3);
    let recorded = cluster.recorded.clone();
    let before = digests(&cluster);
    let fresh = node(9);
    let restarted = Node::new(
        Settings::default(),
        &crate::support::identity_with_seed(2, 4_711),
        cluster.now,
    )
    .unwrap();
    for mut other in [fresh, restarted] {
        for packet in &recorded {
            let is_hello = packet.bytes[1] & 0x0F == 1;
            let result = deliver_to(&mut other, cluster.now, &packet.bytes);
            assert!(is_hello || result.is_err(), "{packet:x?}");
        }
        assert_eq!(other.view().present(), 1);
    }
    for to in 1..=3 {
        for packet in &recorded {
            let to = address(to);
            let is_hello = packet.bytes[1] & 0x0F == 1;
            let result = cluster
                .deliver(&Packet {
                    to,
                    ..packet.clone()
                })
                .unwrap();
            assert!(is_hello || result.is_err(), "{packet:x?}");
        }
    }
    assert_eq!(digests(&cluster), before);
    let replies: Vec<Packet> = cluster.nodes.iter_mut().flat_map(sent).collect();
    assert!(
        replies.iter().all(|reply| reply.bytes[1] & 0x0F == 2),
        "only hellos get a reply"
    );
    assert!(replies.len() <= 3 * recorded.iter().filter(|f| f.bytes[1] & 0x0F == 1).count());
}

#[test]
fn g_20_a_join_request_gets_one_reply_that_is_no_longer_than_the_request() {
    let mut member = node(1);
    let hello = Message::Hello {
        generation: 1,
        name: "x",
    };
    let mut sender = FakeSender::new(77, &key(1));
    let hello_datagram = sender.seal_as(Kind::Hello, 0, &[hello]);
    let view = member.view().digest();
    for _ in 0..2_000 {
        deliver_to(&mut member, Time::ZERO, &hello_datagram).unwrap();
        let replies = sent(&mut member);
        assert_eq!(replies.len(), 1);
        assert!(replies[0].bytes.len() <= hello_datagram.len());
    }
    assert_eq!((member.view().digest(), member.view().len()), (view, 1));
}

#[test]
fn g_20_a_join_request_shorter_than_its_reply_is_dropped_to_prevent_amplification() {
    let mut member = node(1);
    let ring = FakeSender::new(77, &key(1)).keyring;
    let mut short = vec![0; 18];
    short.extend_from_slice(&[14, 10, 1, 0, 0, 0, 0, 0, 0, 0, 1, b'x']);
    let mut long = short.clone();
    long.extend_from_slice(&[200, 5, 0, 0, 0, 0, 0]);
    ring.seal(Kind::Hello, 0, 1, 0, &mut short);
    ring.seal(Kind::Hello, 0, 2, 0, &mut long);
    assert_eq!(
        deliver_to(&mut member, Time::ZERO, &short),
        Err(Drop::Malformed)
    );
    assert!(sent(&mut member).is_empty());
    assert_eq!(deliver_to(&mut member, Time::ZERO, &long), Ok(()));
    assert_eq!(sent(&mut member)[0].bytes.len(), long.len());
}

#[test]
fn g_21_a_join_reply_is_accepted_once_and_only_if_it_echoes_the_requests_counter() {
    let mut cluster = TestCluster::new(2);
    let seed = address(1);
    cluster.nodes[1].join(Time::ZERO, &[seed]).unwrap();
    let hello_datagram = sent(&mut cluster.nodes[1]).remove(0);
    cluster.deliver(&hello_datagram).unwrap().unwrap();
    let reply = sent(&mut cluster.nodes[0]).remove(0);
    let mut sender = FakeSender::of(&cluster.nodes[0]);
    let forgery = Message::HelloReply {
        echo: 999,
        status: 1,
        generation: 5_000,
    };
    let forgery = sender.seal_as(Kind::HelloReply, cluster.nodes[1].sid(), &[forgery]);
    let sid = cluster.nodes[1].sid();
    assert_eq!(
        deliver_to(&mut cluster.nodes[1], Time::ZERO, &forgery),
        Err(Drop::Replay)
    );
    assert_eq!(cluster.deliver(&reply), Some(Ok(())));
    assert!(
        cluster.deliver(&reply).unwrap().is_err(),
        "a replayed reply"
    );
    assert_eq!(cluster.nodes[1].sid(), sid);
}

#[test]
fn g_15_valid_messages_in_a_malformed_body_have_no_effect() {
    let mut cluster = TestCluster::joined(2);
    let before = digests(&cluster);
    let sid = cluster.nodes[0].sid();
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    let accusation = Message::Suspect {
        sid,
        incarnation: 0,
        accuser: sender.sid,
        health: 0,
    };
    let broken = Message::Left {
        sid: 0,
        incarnation: 0,
    };
    let bytes = sender.seal(&cluster.nodes[0], &[accusation, broken]);
    assert_eq!(
        deliver_to(&mut cluster.nodes[0], cluster.now, &bytes),
        Err(Drop::Malformed)
    );
    assert_eq!(digests(&cluster), before);
}

#[test]
fn g_57_a_full_member_table_refuses_new_members() {
    let settings = Settings {
        members_max: 4,
        ..Settings::default()
    };
    let first = Node::new(settings, &identity(1, key(1)), Time::ZERO).unwrap();
    let mut cluster = TestCluster::of(vec![first, node(2)]);
    cluster.nodes[1].join(Time::ZERO, &[address(1)]).unwrap();
    cluster.run(100);
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    for sid in 1..=20 {
        let name = format!("invented {sid}");
        let described = cluster.nodes[1].profile().describe(0);
        let invented = Message::Alive(Description {
            sid,
            name: &name,
            ..described
        });
        let bytes = sender.seal(&cluster.nodes[0], &[invented]);
        deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).unwrap();
    }
    assert_eq!(cluster.nodes[0].view().len(), 4);
    assert_eq!(cluster.nodes[0].statistics().members_refused, 18);
}

#[test]
fn a_datagram_from_another_cluster_fails_authentication() {
    let mut other = identity(1, key(1));
    other.cluster = format!("{CLUSTER}!");
    let mut other = Node::new(Settings::default(), &other, Time::ZERO).unwrap();
    let mut member = node(2);
    member.join(Time::ZERO, &[address(1)]).unwrap();
    let hello_datagram = sent(&mut member).remove(0);
    assert_eq!(
        deliver_to(&mut other, Time::ZERO, &hello_datagram.bytes),
        Err(Drop::Forged)
    );
}

#[test]
fn g_60_datagrams_recorded_before_a_key_rotation_are_rejected() {
    let mut cluster = TestCluster::joined(3);
    let now = cluster.now;
    for node in &mut cluster.nodes {
        node.install_key(now, 1, &[2; 32]).unwrap();
    }
    cluster.run(10_000);
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| !node.rotation().in_progress)
    );
    let before = digests(&cluster);
    for packet in cluster.recorded.clone() {
        if packet.bytes[2] == 0 {
            assert_eq!(cluster.deliver(&packet), Some(Err(Drop::Epoch)));
        }
    }
    assert_eq!(digests(&cluster), before);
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
fn g_9_replayed_datagrams_of_a_member_that_left_and_was_removed_are_dropped() {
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
