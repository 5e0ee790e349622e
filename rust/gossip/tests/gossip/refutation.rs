//! How a member responds to wrong reports about itself, and to another member with its name (G-32
//! to G-36, G-42).

use ztransport_gossip::limits::{GENERATION_REFILL_MS, GENERATIONS_MAX, INCARNATION_MAX};
use ztransport_gossip::wire::{Description, Message, State};
use ztransport_gossip::{EventKind, Node, Settings, Time};

use crate::support::{
    FakeSender, Packet, TestCluster, address, deliver_to, digests, key, node, sent,
};

#[test]
fn g_32_a_member_reported_as_suspect_or_dead_refutes_by_raising_its_incarnation() {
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
fn g_36_a_member_takes_a_new_id_if_it_cannot_refute_a_report_of_its_death_or_leave() {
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
fn g_33_a_member_raises_its_generation_above_that_of_a_later_member_with_the_same_name() {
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
    let kind: Vec<EventKind> = std::iter::from_fn(|| cluster.nodes[0].poll_event())
        .map(|event| event.kind)
        .collect();
    assert!(kind.contains(&EventKind::NameLost), "{kind:?}");
    assert!(sent(&mut cluster.nodes[0]).is_empty());
}

#[test]
fn g_35_ten_minutes_without_a_name_conflict_let_a_member_survive_one_more_conflict() {
    // Each name conflict makes the member take a new id. The sixteenth exceeds the limit, unless a
    // long enough pause has lowered the count by one.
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
        assert_eq!((last.kind, last.profile.sid), (EventKind::Left, sid));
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
fn g_33_a_member_reclaims_its_name_after_a_forged_restart_dated_far_in_the_future() {
    let mut cluster = TestCluster::joined(3);
    let name = cluster.nodes[0].profile().name.clone();
    let far = 1 << 60;
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    let stolen_name = Message::Alive(Description {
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
