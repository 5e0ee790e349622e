//! Replay, reflection and forgery, and how members defend their names and generations.

use crate::support::{
    CLUSTER, FakeSender, Packet, TestCluster, address, identity, key, node, sent,
};
use ztransport_gossip::limits::{GENERATION_REFILL_MS, GENERATIONS_MAX, INCARNATION_MAX};
use ztransport_gossip::random::Random;
use ztransport_gossip::wire::{Description, Kind, Message, State};
use ztransport_gossip::{Drop, EventKind, Node, Settings, Time};

fn digests(cluster: &TestCluster) -> Vec<u64> {
    cluster
        .nodes
        .iter()
        .map(|node| node.view().digest())
        .collect()
}

fn deliver_to(node: &mut Node, now: Time, bytes: &[u8]) -> Result<(), Drop> {
    node.handle_datagram(now, address(99), &mut bytes.to_vec())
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
fn g_6_replayed_traffic_changes_no_members_view() {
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
fn g_20_a_hello_gets_one_reply_that_is_no_longer_than_itself() {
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
fn g_20_a_hello_shorter_than_its_reply_is_dropped() {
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
fn g_21_a_hello_reply_is_accepted_once_and_only_with_the_right_echo() {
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
fn g_22_every_member_gets_a_joined_event_for_every_other() {
    let mut cluster = TestCluster::joined(4);
    assert!(cluster.nodes[1..].iter().all(Node::is_joined));
    for node in &mut cluster.nodes {
        let events: Vec<EventKind> = std::iter::from_fn(|| node.poll_event())
            .map(|event| event.happened)
            .collect();
        assert_eq!(events, [EventKind::Joined; 3]);
    }
    cluster.run(5_000);
    let now = cluster.now;
    assert!(cluster.nodes.iter().all(|node| node.is_converged(now)));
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
fn g_32_an_accused_member_refutes_with_the_next_incarnation() {
    let mut cluster = TestCluster::joined(2);
    let sid = cluster.nodes[0].sid();
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    for (state, expected) in [(State::Suspect, 1), (State::Dead, 2)] {
        let incarnation = cluster.nodes[0].incarnation();
        let message = match state {
            State::Suspect => Message::Suspect {
                sid,
                incarnation,
                accuser: sender.sid,
                health: 0,
            },
            _ => Message::Dead {
                sid,
                incarnation,
                reporter: sender.sid,
            },
        };
        let bytes = sender.seal(&cluster.nodes[0], &[message]);
        deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).unwrap();
        assert_eq!(cluster.nodes[0].incarnation(), expected);
        assert!(
            !sent_after_tick(&mut cluster).is_empty(),
            "the refutation is sent"
        );
    }
    assert_eq!(cluster.nodes[0].statistics().refutations, 2);
}

fn sent_after_tick(cluster: &mut TestCluster) -> Vec<Packet> {
    cluster.now = cluster.now.after_millis(200);
    let now = cluster.now;
    cluster.nodes[0].handle_timeout(now);
    sent(&mut cluster.nodes[0])
}

#[test]
fn g_36_an_irrefutable_claim_starts_a_new_generation() {
    let last = |sid, by| Message::Dead {
        sid,
        incarnation: INCARNATION_MAX,
        reporter: by,
    };
    let left = |sid, _| Message::Left {
        sid,
        incarnation: 0,
    };
    for forgery in [last as fn(u64, u64) -> Message<'static>, left] {
        let mut cluster = TestCluster::joined(2);
        let (sid, generation) = (
            cluster.nodes[0].sid(),
            cluster.nodes[0].profile().generation,
        );
        let mut sender = FakeSender::new(4_242, &key(1));
        let bytes = sender.seal(&cluster.nodes[0], &[forgery(sid, sender.sid)]);
        deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).unwrap();
        assert_ne!(cluster.nodes[0].sid(), sid);
        assert_eq!(cluster.nodes[0].profile().generation, generation + 1);
        cluster.run(5_000);
        let digests = digests(&cluster);
        assert_eq!(digests[0], digests[1], "the new generation is known");
    }
}

fn alive<'a>(of: &'a Node, sid: u64, generation: u64) -> Message<'a> {
    Message::Alive(Description {
        sid,
        generation,
        ..of.profile().describe(0)
    })
}

#[test]
fn g_33_a_member_moves_above_a_later_generation_of_its_own_name() {
    let mut cluster = TestCluster::joined(2);
    let duplicate = node(1);
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    let bytes = sender.seal(&cluster.nodes[0], &[alive(&duplicate, 5, 7_000)]);
    deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).unwrap();
    assert_eq!(cluster.nodes[0].profile().generation, 7_001);
    let bytes = sender.seal(&cluster.nodes[0], &[alive(&duplicate, 6, 7_000)]);
    deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).unwrap();
    assert_eq!(
        cluster.nodes[0].profile().generation,
        7_001,
        "an earlier one changes nothing"
    );
}

#[test]
fn g_33_a_member_rejoins_after_its_clock_stepped_back() {
    let mut cluster = TestCluster::joined(3);
    let mut restarted = crate::support::identity_with_seed(3, 99);
    restarted.generation = 4;
    cluster.nodes[2] = Node::new(Settings::default(), &restarted, cluster.now).unwrap();
    let now = cluster.now;
    cluster.nodes[2].join(now, &[address(1)]).unwrap();
    cluster.run(3_000);
    assert_eq!(cluster.nodes[2].profile().generation, 101);
    let digests = digests(&cluster);
    assert_eq!((digests[0], digests[1]), (digests[2], digests[2]));
    assert_eq!(cluster.nodes[0].view().present(), 3);
}

#[test]
fn g_35_a_member_gives_up_its_name_after_repeated_conflicts() {
    let mut cluster = TestCluster::joined(2);
    let duplicate = node(1);
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    for round in 0..u64::from(GENERATIONS_MAX) {
        assert!(!cluster.nodes[0].is_departed(), "round {round}");
        let conflict = alive(&duplicate, 50 + round, 10_000 + 10 * round);
        let bytes = sender.seal(&cluster.nodes[0], &[conflict]);
        deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).unwrap();
    }
    assert!(cluster.nodes[0].is_departed());
    let happened: Vec<EventKind> = std::iter::from_fn(|| cluster.nodes[0].poll_event())
        .map(|event| event.happened)
        .collect();
    assert!(happened.contains(&EventKind::NameLost), "{happened:?}");
    assert!(sent(&mut cluster.nodes[0]).is_empty());
}

#[test]
fn g_35_ten_quiet_minutes_allow_one_more_generation() {
    // The sixteenth conflict exceeds the limit, unless a quiet period has restored one generation.
    for (millis, lost) in [
        (GENERATION_REFILL_MS - 1, true),
        (GENERATION_REFILL_MS, false),
    ] {
        let mut member = node(1);
        let duplicate = node(1);
        let mut sender = FakeSender::new(4_242, &key(1));
        let mut now = Time::ZERO;
        for round in 0..u64::from(GENERATIONS_MAX) {
            assert!(!member.is_departed(), "round {round}");
            now = now.after_millis(if round == 3 { millis } else { 0 });
            let conflict = alive(&duplicate, 50 + round, 10_000 + 10 * round);
            let bytes = sender.seal(&member, &[conflict]);
            deliver_to(&mut member, now, &bytes).unwrap();
        }
        assert_eq!(member.is_departed(), lost, "after {millis} ms");
    }
}

#[test]
fn g_34_a_leave_spreads_immediately_and_cannot_be_refuted() {
    let mut cluster = TestCluster::joined(3);
    let now = cluster.now;
    let sid = cluster.nodes[2].sid();
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| while node.poll_event().is_some() {});
    cluster.nodes[2].leave(now);
    cluster.nodes[2].handle_timeout(now);
    cluster.exchange();
    cluster.nodes[..2].iter_mut().for_each(|node| {
        let last = std::iter::from_fn(|| node.poll_event()).last().unwrap();
        assert_eq!((last.happened, last.profile.sid), (EventKind::Left, sid));
    });
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    let refute = Message::Refute {
        sid,
        incarnation: 50,
        version: 0,
    };
    let bytes = sender.seal(&cluster.nodes[0], &[refute]);
    deliver_to(&mut cluster.nodes[0], now, &bytes).unwrap();
    assert_eq!(cluster.nodes[0].view().present(), 2);
    cluster.run(3_000);
    assert!(cluster.nodes[2].is_departed() && cluster.nodes[2].poll_timeout().is_none());
}

#[test]
fn g_57_a_full_view_refuses_new_members() {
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
fn g_42_a_death_learned_through_anti_entropy_is_only_a_suspicion() {
    let mut cluster = TestCluster::joined(3);
    let sid = cluster.nodes[2].sid();
    let dead = Message::Dead {
        sid,
        incarnation: 0,
        reporter: 1,
    };
    let part = Message::Part {
        last: false,
        more: false,
    };
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    let bytes = sender.seal(&cluster.nodes[0], &[part, dead]);
    deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).unwrap();
    let state = |node: &Node| {
        let slot = node.view().find(sid).unwrap();
        node.view().get(slot).unwrap().state
    };
    assert_eq!(state(&cluster.nodes[0]), State::Suspect);
    let bytes = sender.seal(&cluster.nodes[0], &[dead]);
    deliver_to(&mut cluster.nodes[0], cluster.now, &bytes).unwrap();
    assert_eq!(state(&cluster.nodes[0]), State::Dead);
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
    assert!(cluster.nodes.iter().all(|node| !node.rotation().runs));
    let before = digests(&cluster);
    for packet in cluster.recorded.clone() {
        if packet.bytes[2] == 0 {
            assert_eq!(cluster.deliver(&packet), Some(Err(Drop::Epoch)));
        }
    }
    assert_eq!(digests(&cluster), before);
}
