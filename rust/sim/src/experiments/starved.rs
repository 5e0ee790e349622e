//! Counts the live members that are declared dead when some members are CPU-starved. Such members
//! read datagrams late, so they suspect others and are suspected themselves.

use serde_json::{Value, json};
use ztransport_gossip::{EventKind, Settings};

use super::{Options, at_second, summary};
use crate::membership::{Protection, World};

/// The minimum and maximum delay with which a CPU-starved member reads a datagram.
const READ_DELAY_NANOS: (u64, u64) = (500_000_000, 2_500_000_000);

fn settings(arm: &str) -> Result<Settings, String> {
    let lifeguard = Settings::default();
    match arm {
        "default" => Ok(lifeguard),
        // SWIM without the Lifeguard extensions: a slow member does not lengthen its probe
        // timeouts, and every suspicion has the minimum timeout.
        "plain" => Ok(Settings {
            health_max: 0,
            confirmations: 0,
            suspicion_ceiling: 1,
            ..lifeguard
        }),
        _ => Err(format!("there is no arm {arm}: choose default or plain")),
    }
}

pub(super) fn run(options: &Options) -> Result<Value, String> {
    let settings = settings(&options.arm)?;
    let (mut deaths, mut bad_runs, mut healthy_deaths) = (Vec::new(), 0, 0);
    let mut suspicions = 0;
    for seed in options.seeds() {
        let mut world = World::formed(options.nodes, seed, &settings, Protection::Modelled);
        world.network.loss = options.loss / 100.0;
        let starved = f64::from(options.nodes) * options.starved / 100.0;
        let starved = (starved.round() as u32).max(1);
        for node in &mut world.nodes[..starved as usize] {
            node.starved = Some(READ_DELAY_NANOS);
        }
        let (mut died, mut healthy) = (0, 0);
        world.run(at_second(options.seconds), |_, observation| {
            if observation.event.kind == EventKind::Failed {
                died += 1;
                healthy += u32::from(observation.member() >= starved);
            }
        });
        suspicions += world
            .nodes
            .iter()
            .map(|node| node.member.statistics().suspicions)
            .sum::<u64>();
        bad_runs += u32::from(died > 0);
        healthy_deaths += healthy;
        deaths.push(f64::from(died));
    }
    Ok(json!({
        "runs_with_a_false_death": bad_runs,
        "false_death_events": summary(deaths),
        "of_members_that_read_in_time": healthy_deaths,
        "suspicions": suspicions,
    }))
}
