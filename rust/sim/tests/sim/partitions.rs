//! Partitions that last so long that each side declares the other's members dead and removes them
//! from its tables (G-58).

use ztransport_gossip::{EventKind, Settings, Time};
use ztransport_sim::membership::invariants::{InvariantChecker, Snapshot, check_same_views};
use ztransport_sim::membership::{Protection, World, address};

fn seconds(count: u64) -> Time {
    Time::ZERO.after_millis(count * 1_000)
}

/// Dead members are forgotten after a minute here, instead of the default of a day.
const REMEMBERED_MS: u32 = 60_000;
const PARTITION_MS: u64 = 150_000;

/// Forms a cluster in which each node joins through the seeds that `seeds_of` returns for it.
fn joined(count: u32, seed: u64, seeds_of: impl Fn(u32) -> Vec<u32>) -> World {
    let settings = Settings {
        remember_ms: REMEMBERED_MS,
        ..Settings::default()
    };
    let mut world = World::unjoined(count, seed, &settings, Protection::Sealed);
    for index in 0..count {
        let seeds: Vec<_> = seeds_of(index).into_iter().map(address).collect();
        world
            .with(index, |node, now| node.join(now, &seeds))
            .expect("few seeds");
    }
    world.run(seconds(10), |_, _| {});
    assert_eq!(counts(&world), vec![count; count as usize]);
    world
}

fn counts(world: &World) -> Vec<u32> {
    let views = world.nodes.iter().map(|node| node.member.view());
    views
        .map(ztransport_gossip::member::Table::present)
        .collect()
}

/// Partitions odd from even nodes, until each side has removed the other's members from its tables.
fn partition(world: &mut World) {
    let count = world.nodes.len();
    world.network.sides = (0..count).map(|index| (index % 2) as u8).collect();
    let end = world.now.after_millis(PARTITION_MS);
    world.run(end, |_, _| {});
    let known: Vec<u32> = world
        .nodes
        .iter()
        .map(|node| node.member.view().len())
        .collect();
    assert_eq!(
        known,
        vec![count as u32 / 2; count],
        "each side has forgotten"
    );
}

/// Heals the partition, runs for `limit` seconds while checking the invariants, and returns all
/// events.
fn heal(world: &mut World, limit: u64) -> Vec<EventKind> {
    world.network.sides.clear();
    let mut checker = InvariantChecker::default();
    checker.register_nodes(world);
    let mut events = Vec::new();
    let end = world.now.after_millis(limit * 1_000);
    while let Some(index) = world.step(end, &mut |_, observation| {
        events.push(observation.event.kind);
    }) {
        checker
            .check(world, index)
            .unwrap_or_else(|violation| panic!("{violation}"));
    }
    world.now = end;
    events
}

#[test]
fn g_58_the_sides_of_a_long_partition_merge_again_through_their_seed_addresses() {
    type Seeds = fn(u32) -> Vec<u32>;
    let cases: [(u64, Seeds); 3] = [
        (1, |index| if index == 0 { vec![] } else { vec![0] }),
        (2, |_| vec![0, 1, 2]),
        // In this case, only node 3 has a seed address on the other side of the partition.
        (3, |index| match index {
            0 => vec![],
            3 => vec![0],
            index if index % 2 == 1 => vec![3],
            _ => vec![0],
        }),
    ];
    for (seed, seeds_of) in cases {
        let mut world = joined(8, seed, seeds_of);
        partition(&mut world);
        let events = heal(&mut world, 60);
        assert_eq!(counts(&world), vec![8; 8], "seed {seed}");
        let views: Vec<Snapshot> = world
            .nodes
            .iter()
            .map(|node| Snapshot::of(&node.member))
            .collect();
        check_same_views(&views).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        let ended = |kind: &&EventKind| matches!(kind, EventKind::Failed | EventKind::Left);
        assert_eq!(
            events.iter().filter(ended).count(),
            0,
            "healing removes no member"
        );
        let joined = events.iter().filter(|kind| **kind == EventKind::Joined);
        assert_eq!(
            joined.count(),
            8 * 4,
            "each member reports each member of the other side once"
        );
    }
}

#[test]
fn g_58_the_sides_of_a_long_partition_stay_apart_without_a_seed_address_on_the_other_side() {
    let mut world = joined(6, 4, |index| if index == 0 { vec![] } else { vec![0] });
    partition(&mut world);
    // Clear the seed lists, so that no member contacts the other side.
    for index in 1..6 {
        world
            .with(index, |node, now| node.join(now, &[]))
            .expect("no seeds");
    }
    heal(&mut world, 60);
    assert_eq!(counts(&world), vec![3; 6]);
}

#[test]
fn g_58_retrying_an_unreachable_seed_adds_little_traffic() {
    let mut world = joined(4, 5, |index| if index == 0 { vec![] } else { vec![0] });
    world.crash(0);
    let until = world.now.after_millis(PARTITION_MS);
    world.run(until, |_, _| {});
    let sent = |world: &World| world.nodes[1].member.statistics().bytes_sent;
    let (before, end) = (sent(&world), world.now.after_millis(600_000));
    world.run(end, |_, _| {});
    let alone = (sent(&world) - before) as f64 / 600.0;
    assert!((90.0..=115.0).contains(&alone), "{alone} bytes a second");
}
