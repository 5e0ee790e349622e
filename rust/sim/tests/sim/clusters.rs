//! Simulated clusters in specific scenarios: key rotation, stalls, forgery, anti-entropy and
//! probing.

use ztransport_gossip::seal::{Cipher, Keyring, Label, Sealing};
use ztransport_gossip::wire::{Kind, Message, State};
use ztransport_gossip::{Drop, EventKind, Misuse, Settings, Time};
use ztransport_sim::membership::World;
use ztransport_sim::membership::{CLUSTER, Protection, SimulatedNode, address};

fn seconds(count: u64) -> Time {
    Time::ZERO.after_millis(count * 1_000)
}

/// Runs until second `end`, and returns the name of the failed member for each failure event that
/// any member reported.
fn failures(world: &mut World, end: u64) -> Vec<String> {
    let mut failed = Vec::new();
    world.run(seconds(end), |_, observation| {
        if observation.event.kind == EventKind::Failed {
            failed.push(observation.event.profile.name.to_string());
        }
    });
    failed
}

fn sealed(count: u32, seed: u64) -> World {
    World::formed(count, seed, &Settings::default(), Protection::Sealed)
}

#[test]
fn g_60_a_rotation_finishes_once_all_members_have_the_new_key() {
    let mut world = sealed(20, 3);
    world.network.loss = 0.05;
    world.run(seconds(2), |_, _| {});
    for index in 0..20 {
        let at = world.now.after_millis(700);
        world.run(at, |_, _| {});
        world
            .with(index, |node, now| node.install_key(now, 1, &[8; 32]))
            .unwrap();
        let again = world.with(index, |node, now| node.install_key(now, 2, &[9; 32]));
        assert_eq!(again, Err(Misuse::RotationInProgress));
    }
    assert!(failures(&mut world, 40).is_empty());
    for node in &world.nodes {
        let rotation = node.member.rotation();
        assert_eq!(
            (rotation.epoch, rotation.in_progress, rotation.ready),
            (1, false, 20)
        );
        assert_eq!(node.member.view().present(), 20);
    }
    let repeated = world.with(0, |node, now| node.install_key(now, 1, &[8; 32]));
    let too_late = world.with(0, |node, now| node.install_key(now, 1, &[9; 32]));
    assert_eq!((repeated, too_late), (Ok(()), Err(Misuse::Epoch(1))));
    assert!(!world.nodes[0].member.rotation().in_progress);
}

#[test]
fn g_61_a_member_without_the_new_key_is_reported_but_not_cut_off() {
    let mut world = sealed(10, 4);
    for index in 0..9 {
        world
            .with(index, |node, now| node.install_key(now, 1, &[8; 32]))
            .unwrap();
    }
    assert!(failures(&mut world, 60).is_empty());
    let rotation = world.nodes[0].member.rotation();
    assert!(rotation.in_progress && rotation.installed == 9 && rotation.ready == 0);
    assert_eq!(*rotation.laggards, ["member-00009".into()]);
    world
        .with(9, |node, now| node.install_key(now, 1, &[8; 32]))
        .unwrap();
    assert!(failures(&mut world, 90).is_empty());
    assert!(
        world
            .nodes
            .iter()
            .all(|node| !node.member.rotation().in_progress)
    );
}

/// The numbers (epochs) of a member's newest and oldest installed cluster key.
fn keys(world: &World, index: usize) -> (u8, u8) {
    let rotation = world.nodes[index].member.rotation();
    (
        rotation.epoch,
        rotation.epoch - u8::from(rotation.in_progress),
    )
}

/// Finds two members that have no cluster key in common, given the numbers of each one's newest and
/// oldest key.
fn without_common_key(keys: &[(u8, u8)]) -> Option<(usize, usize)> {
    let oldest = (0..keys.len()).max_by_key(|&index| keys[index].1)?;
    let newest = (0..keys.len()).min_by_key(|&index| keys[index].0)?;
    (keys[newest].0 < keys[oldest].1).then_some((newest, oldest))
}

#[test]
fn without_common_key_finds_two_members_that_share_no_cluster_key() {
    assert_eq!(without_common_key(&[(1, 0), (0, 0), (1, 0)]), None);
    assert_eq!(without_common_key(&[(1, 1), (1, 0), (0, 0)]), Some((2, 0)));
}

#[test]
fn g_60_any_two_members_share_a_key_throughout_a_rotation() {
    for seed in 1..=5 {
        let mut world = sealed(12, seed);
        world.network.loss = 0.1;
        let mut times: Vec<(Time, u32)> = (0..12)
            .map(|index| (seconds(1).after_millis(world.below(8_000)), index))
            .collect();
        times.sort();
        world.pause(times[3].1, seconds(7));
        for (at, index) in times.into_iter().chain([(seconds(60), 0)]) {
            while world.step(at, &mut |_, _| {}).is_some() {
                let keys: Vec<(u8, u8)> = (0..12).map(|index| keys(&world, index)).collect();
                assert_eq!(without_common_key(&keys), None, "seed {seed}: {keys:?}");
            }
            world.now = at;
            if at < seconds(60) {
                world
                    .with(index, |node, now| node.install_key(now, 1, &[8; 32]))
                    .unwrap();
            }
        }
        assert!(
            (0..12).all(|index| keys(&world, index) == (1, 1)),
            "seed {seed}"
        );
    }
}

/// The forged datagrams are well formed but encrypted with a wrong key, and use both real and
/// unknown sender ids.
#[test]
fn g_8_a_flood_of_forgeries_causes_no_membership_events() {
    let mut world = sealed(10, 8);
    let sids: Vec<u64> = world.nodes.iter().map(|node| node.member.sid()).collect();
    let forged = Sealing::ClusterKey {
        epoch: 0,
        key: [9; 32],
        cipher: Cipher::default(),
    };
    let mut failed = Vec::new();
    for milli in 1..5_000 {
        let claimed = [sids[milli as usize % 10], milli << 20];
        for (index, &receiver) in (0..).zip(&sids) {
            for sid in claimed.into_iter().filter(|&sid| sid != receiver) {
                let ring = Keyring::new(Label::of(CLUSTER), &forged, sid);
                let mut bytes = vec![0; 18 + 15];
                ring.seal(Kind::Sealed, 0, milli, receiver, &mut bytes);
                world.with(index, |node, now| {
                    node.handle_datagram(now, address(77), &mut bytes)
                        .unwrap_err()
                });
            }
        }
        world.run(Time::ZERO.after_millis(milli), |_, observation| {
            failed.push(observation.event.kind);
        });
    }
    assert!(failed.is_empty(), "{failed:?}");
    let forged = |node: &SimulatedNode| node.member.statistics().dropped_for(Drop::Forged);
    assert!(world.nodes.iter().all(|node| forged(node) > 4_000));
}

#[test]
fn g_32_a_forged_death_is_refuted_within_one_protocol_period() {
    let mut world = World::formed(20, 4, &Settings::default(), Protection::Sealed);
    let (victim, forger) = (world.nodes[5].member.sid(), world.nodes[6].member.sid());
    let ring = Keyring::new(Label::of(CLUSTER), &Protection::Sealed.sealing(), forger);
    world.run(seconds(2), |_, _| {});
    for index in (0..20).filter(|&index| index != 5 && index != 6) {
        let mut bytes = vec![0; 18];
        Message::Dead {
            sid: victim,
            incarnation: 0,
            reporter: forger,
        }
        .encode(&mut bytes);
        let receiver = world.nodes[index as usize].member.sid();
        ring.seal(Kind::Sealed, 0, 1 << 40, receiver, &mut bytes);
        world
            .with(index, |node, now| {
                node.handle_datagram(now, address(6), &mut bytes)
            })
            .unwrap();
    }
    assert_eq!(
        world.nodes[0].member.view().present(),
        19,
        "the forged death is accepted at first"
    );
    world.run(seconds(3), |_, _| {});
    let present = world.nodes.iter().map(|node| node.member.view().present());
    assert_eq!(present.collect::<Vec<u32>>(), vec![20; 20]);
}

#[test]
fn g_55_pausing_a_member_briefly_gets_no_member_declared_dead() {
    for seed in 1..10 {
        let mut world = sealed(20, seed);
        world.run(seconds(5), |_, _| {});
        // The pause is shorter than the suspicion timeout, so the paused member must survive too.
        world.pause(7, seconds(8));
        let failed = failures(&mut world, 40);
        assert!(failed.is_empty(), "seed {seed}: {failed:?}");
    }
}

#[test]
fn g_55_a_member_rejoins_after_a_long_stall_without_declaring_others_dead() {
    let mut world = sealed(20, 2);
    world.run(seconds(5), |_, _| {});
    world.pause(7, seconds(40));
    let failed = failures(&mut world, 90);
    assert!(
        failed.iter().all(|name| name == "member-00007"),
        "{failed:?}"
    );
    assert!(
        world
            .nodes
            .iter()
            .all(|node| node.member.view().present() == 20)
    );
}

#[test]
fn g_41_anti_entropy_transfers_only_the_differences() {
    let mut world = World::formed(200, 5, &Settings::default(), Protection::Modelled);
    // Isolate one member until gossip about a change has ended, so that only anti-entropy can
    // deliver it.
    world.network.sides = (0..200).map(|index| u8::from(index == 9)).collect();
    world
        .with(3, |node, now| node.update_properties(now, &[1, 0, 0, b'x']))
        .unwrap();
    world.run(seconds(3), |_, _| {});
    world.network.sides.clear();
    let before = world.nodes[9].member.statistics().bytes_received;
    world.run(seconds(12), |_, _| {});
    let node = &world.nodes[9].member;
    let changed = node.view().find(world.nodes[3].member.sid()).unwrap();
    assert_eq!(node.view().get(changed).unwrap().profile.version, 1);
    let bytes = node.statistics().bytes_received - before;
    assert!(
        bytes < 8_000,
        "{bytes} bytes, where all 200 descriptions have more"
    );
}

#[test]
fn g_56_a_member_that_receives_nothing_fails_every_probe_and_gets_the_worst_health_score() {
    let mut world = World::formed(30, 6, &Settings::default(), Protection::Modelled);
    // Node 0 receives no datagrams, so only its own probes can make it suspect others.
    world.network.cut = (1..30).map(|index| (index, 0)).collect();
    world.run(seconds(40), |_, _| {});
    let probes = world.nodes[0].member.statistics();
    assert_eq!(probes.probes, probes.probes_failed + 1);
    let suspected = (1..30).filter(|&index| {
        let sid = world.nodes[index].member.sid();
        let view = world.nodes[0].member.view();
        let slot = view.find(sid).unwrap();
        view.get(slot).unwrap().state != State::Alive
    });
    assert!(suspected.count() > 0 && world.nodes[0].member.health() == 8);
}

#[test]
fn every_member_reports_a_crash_exactly_once_and_accepts_the_restart() {
    let mut world = sealed(30, 9);
    world.run(seconds(3), |_, _| {});
    world.crash(4);
    let failed = failures(&mut world, 30);
    assert_eq!(failed, vec!["member-00004"; 29]);
    world.restart(4, &[address(0)]);
    world.run(seconds(35), |_, _| {});
    assert!(
        world
            .nodes
            .iter()
            .all(|node| node.member.view().present() == 30)
    );
}

#[test]
fn g_17_one_member_with_80_percent_loss_causes_no_false_deaths() {
    for seed in 1..=3 {
        let mut world = World::formed(60, seed, &Settings::default(), Protection::Modelled);
        world.network.lossy = vec![0.8];
        let failed = failures(&mut world, 90);
        assert!(failed.is_empty(), "seed {seed}: {failed:?}");
    }
}

#[test]
fn g_52_a_leave_spreads_quickly_while_other_rumours_circulate() {
    for seed in 1..=5 {
        let mut world = World::formed(100, seed, &Settings::default(), Protection::Modelled);
        world.run(seconds(3), |_, _| {});
        world.crash(9);
        world.run(seconds(6), |_, _| {});
        let begun = world.now;
        world.with(4, ztransport_gossip::Node::leave);
        let mut informed = 0;
        for (millis, least) in [(60, 96), (500, 98)] {
            world.run(begun.after_millis(millis), |_, observation| {
                informed += u32::from(observation.event.kind == EventKind::Left);
            });
            assert!(
                informed >= least,
                "seed {seed}: {informed} of 98 after {millis} ms"
            );
        }
    }
}
