//! Experiments with crashes, packet loss, joins and partitions.

use serde_json::{Value, json};
use ztransport_gossip::member::Table;
use ztransport_gossip::{EventKind, Settings, Time};

use super::load::memory_peak_bytes;
use super::{Options, at_second, seconds_between, summary};
use crate::membership::invariants::{Snapshot, check_same_views};
use crate::membership::{Protection, World, address};

/// Virtual seconds for which a cluster runs before a member is killed.
const WARM_UP_SECONDS: u64 = 5;

/// The times that members took to detect a killed member, and the traffic that this caused,
/// accumulated over all runs.
#[derive(Default)]
struct Kills {
    first: Vec<f64>,
    all: Vec<f64>,
    each: Vec<f64>,
    spread: Vec<f64>,
    datagrams: Vec<f64>,
    false_deaths: u32,
    unnoticed: usize,
}

/// Measures how long the other members take to detect a killed member, in a new cluster per run.
pub(super) fn detection(options: &Options) -> Result<Value, String> {
    let mut kills = Kills::default();
    for seed in options.seeds() {
        kills.kill(options, seed);
    }
    Ok(json!({
        "seconds_to_first": summary(kills.first),
        "seconds_to_each": summary(kills.each),
        "seconds_to_all": summary(kills.all),
        "seconds_from_first_to_all": summary(kills.spread),
        "datagrams_per_member_besides_probes": summary(kills.datagrams),
        "false_deaths": kills.false_deaths,
        "members_that_never_noticed": kills.unnoticed,
    }))
}

impl Kills {
    fn kill(&mut self, options: &Options, seed: u64) {
        let settings = Settings::default();
        let mut world = World::formed(options.nodes, seed, &settings, Protection::Modelled);
        world.network.loss = options.loss / 100.0;
        let wait = world.below(u64::from(settings.probe_interval_ms) * 1_000_000);
        world.run(at_second(WARM_UP_SECONDS).after_nanos(wait), |_, _| {});
        let victim = world.below(u64::from(options.nodes)) as u32;
        let before = gossip_sent(&world);
        let killed = world.now;
        world.crash(victim);
        let (mut times, mut false_deaths) = (Vec::new(), 0);
        world.run(
            killed.after_millis(options.seconds * 1_000),
            |at, observation| match (observation.event.kind, observation.member() == victim) {
                (EventKind::Failed, true) => times.push(seconds_between(killed, at)),
                (EventKind::Failed, false) => false_deaths += 1,
                _ => {}
            },
        );
        let others = f64::from(options.nodes - 1);
        self.datagrams
            .push((gossip_sent(&world) - before) as f64 / others);
        self.false_deaths += false_deaths;
        self.unnoticed += options.nodes as usize - 1 - times.len();
        self.record_detections(times);
    }

    fn record_detections(&mut self, mut times: Vec<f64>) {
        times.sort_by(f64::total_cmp);
        if let (Some(&early), Some(&late)) = (times.first(), times.last()) {
            self.first.push(early);
            self.all.push(late);
            self.spread.push(late - early);
        }
        self.each.extend(times);
    }
}

/// Estimates the datagrams sent for gossip: all that were sent, minus one ping and one ack per
/// probe. This assumes no loss.
fn gossip_sent(world: &World) -> i64 {
    let own = world.nodes.iter().map(|node| {
        let statistics = node.member.statistics();
        statistics.datagrams_sent as i64 - 2 * statistics.probes as i64
    });
    own.sum()
}

/// The probability that a probe of a live member fails at this loss rate: the direct ping and all
/// `helpers` indirect probes are lost (SWIM paper, section 3).
fn probe_failure_probability(loss: f64, helpers: i32) -> f64 {
    let passes = 1.0 - loss;
    (1.0 - passes.powi(2)) * (1.0 - passes.powi(4)).powi(helpers)
}

/// Compares the number of failed probes under packet loss with the prediction of
/// `probe_failure_probability`. Probes over TCP connections and Lifeguard's adaptive timeouts are
/// off, as that formula assumes.
pub(super) fn suspicions(options: &Options) -> Result<Value, String> {
    let settings = Settings {
        stream_probes: false,
        health_max: 0,
        ..Settings::default()
    };
    let (mut probes, mut failed, mut deaths) = (0, 0, 0);
    for seed in options.seeds() {
        let mut world = World::formed(options.nodes, seed, &settings, Protection::Modelled);
        world.network.loss = options.loss / 100.0;
        world.run(at_second(options.seconds), |_, observation| {
            deaths += u32::from(observation.event.kind == EventKind::Failed);
        });
        for node in &world.nodes {
            // Leave out each member's last probe, which may still be in progress.
            probes += node.member.statistics().probes.saturating_sub(1);
            failed += node.member.statistics().probes_failed;
        }
    }
    let probability = probe_failure_probability(options.loss / 100.0, settings.helpers as i32);
    let expected = probes as f64 * probability;
    let deviation = (expected * (1.0 - probability)).sqrt();
    let off = (failed as f64 - expected).abs();
    Ok(json!({
        "probes": probes,
        "failed": failed,
        "expected": expected,
        "standard_deviation": deviation,
        "within_bound": off <= (0.1 * expected).max(3.0 * deviation),
        "false_deaths": deaths,
    }))
}

/// Members join one at a time under packet loss, with a probe every two seconds and one indirect
/// probe after a failure, as in figure 4 of the SWIM paper. Reports the smallest number of live
/// members that any member knows at the end.
pub(super) fn joins(options: &Options) -> Result<Value, String> {
    let settings = Settings {
        probe_interval_ms: 2_000,
        helpers: 1,
        ..Settings::default()
    };
    let mut stable = Vec::new();
    for seed in options.seeds() {
        let mut world = World::unjoined(options.nodes, seed, &settings, Protection::Sealed);
        world.network.loss = options.loss / 100.0;
        for index in 1..options.nodes {
            world.run(at_second(2 * u64::from(index)), |_, _| {});
            world
                .with(index, |node, now| node.join(now, &[address(0)]))
                .expect("one seed");
        }
        let end = 2 * u64::from(options.nodes) + options.seconds;
        world.run(at_second(end), |_, _| {});
        let seen_by_all = world
            .nodes
            .iter()
            .map(|node| node.member.view().present())
            .min();
        stable.push(f64::from(seen_by_all.unwrap_or(0)));
    }
    Ok(json!({ "members_present_everywhere": summary(stable) }))
}

/// Measures how long a cluster takes to form when all members join at once through two seeds.
pub(super) fn wave(options: &Options) -> Result<Value, String> {
    let settings = Settings::default();
    let (mut times, mut unfinished) = (Vec::new(), 0);
    for seed in options.seeds() {
        let mut world = World::unjoined(options.nodes, seed, &settings, Protection::Sealed);
        world.network.loss = options.loss / 100.0;
        for index in 1..options.nodes {
            world
                .with(index, |node, now| node.join(now, &[address(0), address(1)]))
                .expect("few seeds");
        }
        let all = |_: &World, view: &Table| view.present() == options.nodes;
        match settle(&mut world, options.seconds, 50, all) {
            Some(time) => times.push(seconds_between(Time::ZERO, time)),
            None => unfinished += 1,
        }
    }
    Ok(json!({ "seconds_to_all_see_all": summary(times), "unfinished": unfinished }))
}

/// Runs in steps of `step_ms` until every member's table satisfies `is_settled`. Returns that time,
/// or `None` if it is not reached within `seconds`.
fn settle(
    world: &mut World,
    seconds: u64,
    step_ms: u64,
    is_settled: impl Fn(&World, &Table) -> bool,
) -> Option<Time> {
    let end = world.now.after_millis(seconds * 1_000);
    while world.now < end {
        world.run(world.now.after_millis(step_ms), |_, _| {});
        let mut views = world.nodes.iter().map(|node| node.member.view());
        if views.all(|view| is_settled(world, view)) {
            return Some(world.now);
        }
    }
    None
}

/// Partitions the cluster into halves, and measures how long the views take to converge after it
/// heals.
pub(super) fn partition(options: &Options) -> Result<Value, String> {
    let settings = Settings::default();
    let (mut healed, mut unhealed, mut present_during) = (Vec::new(), 0, Vec::new());
    for seed in options.seeds() {
        let mut world = World::formed(options.nodes, seed, &settings, Protection::Modelled);
        world.network.loss = options.loss / 100.0;
        world.run(at_second(5), |_, _| {});
        world.network.sides = (0..options.nodes).map(|index| (index % 2) as u8).collect();
        world.run(at_second(5 + options.seconds), |_, _| {});
        present_during.push(f64::from(world.nodes[0].member.view().present()));
        world.network.sides.clear();
        let begin = world.now;
        let all = |world: &World, view: &Table| {
            let first = world.nodes[0].member.view();
            view.present() == options.nodes && view.digest() == first.digest()
        };
        match settle(&mut world, 120, 100, all) {
            Some(time) => healed.push(seconds_between(begin, time)),
            None => unhealed += 1,
        }
        let ends: Vec<Snapshot> = [0, options.nodes - 1]
            .map(|index| Snapshot::of(&world.nodes[index as usize].member))
            .into();
        check_same_views(&ends).map_err(|violation| {
            let (nodes, loss, seconds) = (options.nodes, options.loss, options.seconds);
            let world = format!("--nodes={nodes} --loss={loss} --seconds={seconds} --seed={seed}");
            format!(
                "seed {seed}: {violation}\nreplay with: ztransport-sim partition {world} --runs=1"
            )
        })?;
    }
    Ok(json!({
        "present_while_parted": summary(present_during),
        "seconds_to_agree": summary(healed),
        "unhealed": unhealed,
        "memory_peak_bytes": memory_peak_bytes()?,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_failure_probability_matches_reference_values() {
        for (loss, probability) in [
            (0.01, 1.2e-6),
            (0.03, 8.9e-5),
            (0.05, 6.2e-4),
            (0.1, 7.7e-3),
        ] {
            let found = probe_failure_probability(loss, 3);
            assert!((found / probability - 1.0).abs() < 0.03, "{loss}: {found}");
        }
    }
}
