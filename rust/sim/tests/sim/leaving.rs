//! A leave ends, whatever happens to the other members meanwhile.

use ztransport_gossip::{Node, Settings};
use ztransport_sim::membership::{Protection, World};

fn formed(count: u32, seed: u64) -> World {
    World::formed(count, seed, &Settings::default(), Protection::Modelled)
}

fn run_for(world: &mut World, millis: u64) {
    world.run(world.now.after_millis(millis), |_, _| {});
}

#[test]
fn g_34_members_that_leave_together_all_depart_within_a_second() {
    for count in [2, 3, 5, 8] {
        for seed in 1..=40 {
            let mut world = formed(count, seed);
            world.network.loss = [0.0, 0.3][seed as usize % 2];
            for index in 0..count {
                let gap_ms = world.below(seed);
                run_for(&mut world, gap_ms);
                world.with(index, Node::leave);
            }
            run_for(&mut world, 1_000);
            let all_departed = world.nodes.iter().all(|node| node.member.is_departed());
            assert!(all_departed, "{count} members, seed {seed}");
        }
    }
}

#[test]
fn g_34_a_leave_ends_within_a_second_if_the_others_have_crashed_or_are_cut_off() {
    let crash: fn(&mut World) = |world| world.crash(1);
    let cut_off: fn(&mut World) = |world| world.network.sides = vec![1];
    for fault in [crash, cut_off] {
        // The leave begins at every stage of the failure's detection.
        let is_detected_after = |delay_ms: u64| {
            let mut world = formed(2, 1);
            fault(&mut world);
            run_for(&mut world, delay_ms);
            let is_detected = world.nodes[0].member.view().present() == 1;
            world.with(0, Node::leave);
            run_for(&mut world, 1_000);
            assert!(world.nodes[0].member.is_departed(), "after {delay_ms} ms");
            is_detected
        };
        assert!((0..60_000).step_by(100).any(is_detected_after));
    }
}
