//! One member in a hundred receives nothing, flaps or loses nearly all packets, as in the
//! evaluation of Rapid (Suresh et al., USENIX ATC 2018). No other member may be declared dead.

use serde_json::{Value, json};
use ztransport_gossip::{EventKind, Settings};

use super::{Options, summary};
use crate::membership::{Protection, World};

/// One in this many members is faulty.
const FAULTY_ONE_IN: u32 = 100;
/// A flapping member is reachable for this long, then unreachable for as long, and so on.
const FLAP_SECONDS: u64 = 20;
/// The fraction of datagrams that a lossy member loses, in both directions.
const LOSS: f64 = 0.8;

pub(super) fn run(options: &Options) -> Result<Value, String> {
    let (mut healthy, mut faulty) = (Vec::new(), Vec::new());
    for seed in options.seeds() {
        let (removed, faulty_removed) = count_removals(options, seed)?;
        healthy.push(f64::from(removed));
        faulty.push(f64::from(faulty_removed));
    }
    Ok(json!({
        "healthy_members_removed": summary(healthy),
        "removals_of_faulty_members": summary(faulty),
    }))
}

/// Runs the simulation for one seed. Returns two counts of failure events at healthy members: those
/// about other healthy members, and those about faulty members.
fn count_removals(options: &Options, seed: u64) -> Result<(u32, u32), String> {
    let settings = Settings::default();
    let mut world = World::formed(options.nodes, seed, &settings, Protection::Modelled);
    let faulty = (options.nodes / FAULTY_ONE_IN).max(1);
    let (mut removed, mut faulty_removed) = (0, 0);
    for period in 0..options.seconds.div_ceil(FLAP_SECONDS) {
        inject_fault(&mut world, &options.arm, faulty, period)?;
        let end = world.now.after_millis(FLAP_SECONDS * 1_000);
        world.run(end, |_, observation| {
            if observation.event.kind == EventKind::Failed && observation.observer >= faulty {
                removed += u32::from(observation.member() >= faulty);
                faulty_removed += u32::from(observation.member() < faulty);
            }
        });
    }
    Ok((removed, faulty_removed))
}

fn inject_fault(world: &mut World, arm: &str, faulty: u32, period: u64) -> Result<(), String> {
    let count = world.nodes.len() as u32;
    match arm {
        "one-way" => {
            let inbound = (0..count).flat_map(|from| (0..faulty).map(move |to| (from, to)));
            world.network.cut = inbound.collect();
        }
        "flip-flop" => {
            let is_isolated = |index: u32| period % 2 == 1 && index < faulty;
            let side = |index| {
                if is_isolated(index) {
                    1 + index as u8
                } else {
                    0
                }
            };
            world.network.sides = (0..count).map(side).collect();
        }
        "lossy" => world.network.lossy = vec![LOSS; faulty as usize],
        _ => {
            return Err(format!(
                "there is no arm {arm}: choose one-way, flip-flop or lossy"
            ));
        }
    }
    Ok(())
}
