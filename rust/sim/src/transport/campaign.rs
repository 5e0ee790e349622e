//! Runs the simulation for many random seeds, and accumulates the results in a JSON file (the
//! record) from which a later invocation can continue.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;

use serde_json::{Value, json};

use super::coverage::{Tally, events};
use super::simulation::{Report, replay, simulate};

/// The accumulated results of many runs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Campaign {
    /// The first seed that has not been run.
    pub next_seed: u64,
    /// Number of completed runs.
    pub runs: u64,
    /// The total virtual time of all runs.
    pub virtual_seconds: f64,
    /// How often each fault was injected and each state of interest, such as a cancelled handler,
    /// was reached, by label.
    pub coverage: BTreeMap<String, u64>,
    /// How much each invariant was exercised, by the invariant's name.
    pub invariants: BTreeMap<String, Tally>,
    /// The description of the violated invariant, for each random seed whose run failed.
    pub violations: BTreeMap<u64, String>,
}

impl Campaign {
    /// Runs the simulation for further seeds in parallel, one per core. Before each run,
    /// `may_begin` gets the number of runs started so far, and can stop by returning false. Each
    /// finished run is added to the results and passed to `on_report` with its seed.
    pub fn run(
        &mut self,
        seconds: u64,
        may_begin: impl Fn(u64) -> bool + Sync,
        mut on_report: impl FnMut(&Campaign, u64, &Report),
    ) {
        let (first, started) = (self.next_seed, AtomicU64::new(0));
        let (sender, reports) = mpsc::channel();
        let worker = |sender: mpsc::Sender<_>| {
            let numbers = std::iter::repeat_with(|| started.fetch_add(1, Ordering::Relaxed));
            for seed in numbers.take_while(|number| may_begin(*number)) {
                let seed = first + seed;
                let _ = sender.send((seed, simulate(seed, seconds)));
            }
        };
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
                let sender = sender.clone();
                scope.spawn(|| worker(sender));
            }
            drop(sender);
            for (seed, report) in reports {
                self.add(seed, &report);
                on_report(self, seed, &report);
            }
        });
    }

    fn add(&mut self, seed: u64, report: &Report) {
        self.next_seed = self.next_seed.max(seed + 1);
        self.runs += 1;
        let seconds = report.nanos as f64 / 1e9;
        self.virtual_seconds += seconds;
        for (invariant, count) in events(&report.checker.coverage) {
            let tally = self.invariants.entry(invariant.to_owned()).or_default();
            tally.add(count, seconds);
        }
        for (cover, count) in &report.checker.coverage {
            *self.coverage.entry((*cover).to_owned()).or_default() += count;
        }
        if let Some(text) = &report.checker.violation {
            self.violations.insert(seed, text.clone());
        }
    }

    /// Formats a seed's invariant violation, with the command that replays it.
    #[must_use]
    pub fn describe_violation(seed: u64, seconds: u64, text: &str) -> String {
        format!(
            "seed {seed}: {text}\nreplay with: {}",
            replay(seed, seconds)
        )
    }

    /// Serialises the results as a JSON record.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let invariants = self.invariants.iter();
        let invariants = invariants.map(|(invariant, tally)| {
            let Tally {
                seeds,
                events,
                seconds,
            } = tally;
            (invariant.clone(), json!([seeds, events, seconds]))
        });
        json!({
            "next_seed": self.next_seed,
            "storms": self.runs,
            "virtual_seconds": self.virtual_seconds,
            "marks": self.coverage,
            "rules": invariants.collect::<serde_json::Map<_, _>>(),
            "broken": self.violations,
        })
    }

    /// Reads a record from a file. A missing file gives an empty campaign.
    ///
    /// # Errors
    /// The file cannot be read, or is not a simulation record.
    pub fn read(path: &Path) -> Result<Campaign, String> {
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Campaign::default());
            }
            Err(error) => return Err(format!("{}: {error}", path.display())),
        };
        let found = serde_json::from_str(&text)
            .ok()
            .and_then(|value| from_json(&value));
        found.ok_or_else(|| format!("{} is not a simulation record", path.display()))
    }

    /// Writes the results to a file as a JSON record.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, path: &Path) -> Result<(), String> {
        let written = std::fs::write(path, format!("{:#}\n", self.to_json()));
        written.map_err(|error| format!("{}: {error}", path.display()))
    }
}

fn from_json(value: &Value) -> Option<Campaign> {
    let map = |name: &str| value.get(name)?.as_object();
    let coverage = map("marks")?.iter();
    let invariants = map("rules")?.iter();
    let violations = map("broken")?.iter();
    Some(Campaign {
        next_seed: value.get("next_seed")?.as_u64()?,
        runs: value.get("storms")?.as_u64()?,
        virtual_seconds: value.get("virtual_seconds")?.as_f64()?,
        coverage: coverage
            .map(|(cover, count)| Some((cover.clone(), count.as_u64()?)))
            .collect::<Option<_>>()?,
        invariants: invariants
            .map(|(invariant, tally)| Some((invariant.clone(), tally_of(tally)?)))
            .collect::<Option<_>>()?,
        violations: violations
            .map(|(seed, text)| Some((seed.parse().ok()?, text.as_str()?.to_owned())))
            .collect::<Option<_>>()?,
    })
}

fn tally_of(value: &Value) -> Option<Tally> {
    Some(Tally {
        seeds: value.get(0)?.as_u64()?,
        events: value.get(1)?.as_u64()?,
        seconds: value.get(2)?.as_f64()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_campaign_round_trips_through_json() {
        let mut campaign = Campaign::default();
        campaign.run(1, |started| started < 2, |_, _, _| {});
        assert_eq!((campaign.next_seed, campaign.runs), (2, 2));
        campaign.violations.insert(7, "answers: none".to_owned());
        assert_eq!(from_json(&campaign.to_json()), Some(campaign));
    }
}
