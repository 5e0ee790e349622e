//! The experiments by name. Each result is one JSON object that includes its parameters.

mod codec;
mod dissemination;
mod faults;
mod load;
mod rapid;
mod starved;

use serde_json::{Value, json};
use ztransport_gossip::Time;

use crate::membership::simulate;

/// The parameters of an experiment. Each experiment ignores those that it does not need.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of members in the cluster.
    pub nodes: u32,
    /// Probability that a datagram is lost, in percent.
    pub loss: f64,
    /// Number of repetitions, each with its own seed.
    pub runs: u32,
    /// The seed of the first repetition; the others count up from it.
    pub seed: u64,
    /// The duration of a run in virtual seconds.
    pub seconds: u64,
    /// Percentage of members that are CPU-starved.
    pub starved: f64,
    /// The experiment's arm: the variant of settings or faults to run.
    pub arm: String,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            nodes: 100,
            loss: 0.0,
            runs: 10,
            seed: 1,
            seconds: 60,
            starved: 0.0,
            arm: "default".to_owned(),
        }
    }
}

impl Options {
    /// Iterates over the seeds of all repetitions.
    fn seeds(&self) -> impl Iterator<Item = u64> {
        (self.seed..).take(self.runs as usize)
    }
}

type Experiment = fn(&Options) -> Result<Value, String>;

/// The name, function and description of every experiment.
pub const ALL: [(&str, Experiment, &str); 13] = [
    (
        "dissemination",
        dissemination::run,
        "dissemination time of a rumour",
    ),
    (
        "detection",
        faults::detection,
        "detection time of a killed member",
    ),
    (
        "suspicions",
        faults::suspicions,
        "suspicions from packet loss, compared with the closed form",
    ),
    (
        "starved",
        starved::run,
        "false deaths among CPU-starved members",
    ),
    ("joins", faults::joins, "sequential joins under packet loss"),
    ("wave", faults::wave, "simultaneous joins"),
    (
        "partition",
        faults::partition,
        "convergence time after a partition",
    ),
    (
        "rapid",
        rapid::run,
        "healthy members alongside one-way, flapping or lossy ones",
    ),
    (
        "storm",
        random_faults,
        "random faults, with invariant checks",
    ),
    ("idle", load::idle, "traffic of an idle cluster"),
    (
        "codec",
        codec::run,
        "CPU cost of encoding, sealing and receiving",
    ),
    (
        "speed",
        load::speed,
        "cost and trace of the simulator itself",
    ),
    ("trace", load::trace, "the trace of one small world"),
];

/// Runs the experiment `name`, and returns its parameters and results as JSON.
///
/// # Errors
/// The name or the arm is unknown, or a run violated an invariant.
pub fn run(name: &str, options: &Options) -> Result<Value, String> {
    let found = ALL.iter().find(|(known, ..)| *known == name);
    let names: Vec<&str> = ALL.iter().map(|(name, ..)| *name).collect();
    let missing = || format!("there is no experiment {name}: choose {}", names.join(", "));
    let (_, experiment, _) = found.ok_or_else(missing)?;
    let results = experiment(options)?;
    Ok(json!({
        "experiment": name,
        "nodes": options.nodes,
        "loss_percent": options.loss,
        "runs": options.runs,
        "seed": options.seed,
        "seconds": options.seconds,
        "starved_percent": options.starved,
        "arm": options.arm,
        "results": results,
    }))
}

/// Runs random-fault simulations, and stops at the first invariant violation with the seed that
/// reproduces it.
fn random_faults(options: &Options) -> Result<Value, String> {
    let (mut arrivals, mut trace) = (0, 0);
    for seed in options.seeds() {
        let world = simulate(options.nodes, seed, options.seconds)?;
        arrivals += world.arrivals();
        trace ^= world.trace();
    }
    Ok(json!({
        "histories_without_a_fault": options.runs,
        "arrivals": arrivals,
        "trace": format!("{trace:016x}"),
    }))
}

/// The nearest-rank quantile of `values`, which it sorts; `None` if there are none.
#[must_use]
pub fn quantile(values: &mut [f64], share: f64) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let rank = (share * values.len() as f64).ceil() as usize;
    values.get(rank.clamp(1, values.len().max(1)) - 1).copied()
}

pub(crate) fn at_second(seconds: u64) -> Time {
    Time::ZERO.after_millis(seconds * 1_000)
}

pub(crate) fn seconds_between(from: Time, to: Time) -> f64 {
    to.saturating_since(from) as f64 / 1e9
}

/// Summarises a sample by its size, minimum, median, 90th and 99th percentile, and maximum.
pub(crate) fn summary(mut values: Vec<f64>) -> Value {
    let values = values.as_mut_slice();
    json!({
        "count": values.len(),
        "min": quantile(values, 0.0),
        "p50": quantile(values, 0.5),
        "p90": quantile(values, 0.9),
        "p99": quantile(values, 0.99),
        "max": quantile(values, 1.0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_use_the_nearest_rank() {
        let mut values: Vec<f64> = (1..=100).rev().map(f64::from).collect();
        let found = [0.0, 0.5, 0.99, 1.0].map(|share| quantile(&mut values, share));
        assert_eq!(found, [Some(1.0), Some(50.0), Some(99.0), Some(100.0)]);
        assert_eq!(quantile(&mut [], 0.5), None);
    }

    #[test]
    fn the_error_for_an_unknown_experiment_lists_the_known_ones() {
        let error = run("nothing", &Options::default()).unwrap_err();
        assert!(error.contains("dissemination"), "{error}");
    }
}
