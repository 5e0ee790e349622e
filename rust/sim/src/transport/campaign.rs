//! Runs many seeds, with a resumable record.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;

use serde_json::{Value, json};

use super::storm::{Report, replay, storm};
use super::table::{Tally, events};

/// The accumulated results of many runs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Campaign {
    /// The seed after the last.
    pub next_seed: u64,
    /// Storms that were lived through.
    pub storms: u64,
    /// Their virtual time.
    pub virtual_seconds: f64,
    /// How often each state and each fault was reached.
    pub marks: BTreeMap<String, u64>,
    /// How often each rule was put to the test.
    pub rules: BTreeMap<String, Tally>,
    /// Seeds that broke a rule, and which.
    pub broken: BTreeMap<u64, String>,
}

impl Campaign {
    /// Lives through the next storms, one on each core, for as long as `may_begin` says so of how
    /// many have begun. `ended` hears of each, with its seed.
    pub fn go_on(
        &mut self,
        seconds: u64,
        may_begin: impl Fn(u64) -> bool + Sync,
        mut ended: impl FnMut(&Campaign, u64, &Report),
    ) {
        let (first, begun) = (self.next_seed, AtomicU64::new(0));
        let (sender, reports) = mpsc::channel();
        let live = |sender: mpsc::Sender<_>| {
            let numbers = std::iter::repeat_with(|| begun.fetch_add(1, Ordering::Relaxed));
            for seed in numbers.take_while(|number| may_begin(*number)) {
                let seed = first + seed;
                let _ = sender.send((seed, storm(seed, seconds)));
            }
        };
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
                let sender = sender.clone();
                scope.spawn(|| live(sender));
            }
            drop(sender);
            for (seed, report) in reports {
                self.add(seed, &report);
                ended(self, seed, &report);
            }
        });
    }

    fn add(&mut self, seed: u64, report: &Report) {
        self.next_seed = self.next_seed.max(seed + 1);
        self.storms += 1;
        let seconds = report.nanos as f64 / 1e9;
        self.virtual_seconds += seconds;
        for (rule, count) in events(&report.checker.marks) {
            let tally = self.rules.entry(rule.to_owned()).or_default();
            tally.add(count, seconds);
        }
        for (mark, count) in &report.checker.marks {
            *self.marks.entry((*mark).to_owned()).or_default() += count;
        }
        if let Some(text) = &report.checker.broken {
            self.broken.insert(seed, text.clone());
        }
    }

    /// The rule that a seed broke, and how to see it again.
    #[must_use]
    pub fn accusation(seed: u64, seconds: u64, text: &str) -> String {
        format!(
            "seed {seed}: {text}\nreplay with: {}",
            replay(seed, seconds)
        )
    }

    /// The record as JSON.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let rules = self.rules.iter();
        let rules = rules.map(|(rule, tally)| {
            let Tally {
                seeds,
                events,
                seconds,
            } = tally;
            (rule.clone(), json!([seeds, events, seconds]))
        });
        json!({
            "next_seed": self.next_seed,
            "storms": self.storms,
            "virtual_seconds": self.virtual_seconds,
            "marks": self.marks,
            "rules": rules.collect::<serde_json::Map<_, _>>(),
            "broken": self.broken,
        })
    }

    /// Reads a record; one that does not exist yet is empty.
    ///
    /// # Errors
    /// The file cannot be read, or is no record.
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

    /// Writes the record.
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
    let marks = map("marks")?.iter();
    // Older records have none.
    let rules = map("rules").into_iter().flatten();
    let broken = map("broken")?.iter();
    Some(Campaign {
        next_seed: value.get("next_seed")?.as_u64()?,
        storms: value.get("storms")?.as_u64()?,
        virtual_seconds: value.get("virtual_seconds")?.as_f64()?,
        marks: marks
            .map(|(mark, count)| Some((mark.clone(), count.as_u64()?)))
            .collect::<Option<_>>()?,
        rules: rules
            .map(|(rule, tally)| Some((rule.clone(), tally_of(tally)?)))
            .collect::<Option<_>>()?,
        broken: broken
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
    fn a_record_is_read_as_it_was_written() {
        let mut campaign = Campaign::default();
        campaign.go_on(1, |begun| begun < 2, |_, _, _| {});
        assert_eq!((campaign.next_seed, campaign.storms), (2, 2));
        campaign.broken.insert(7, "answers: none".to_owned());
        assert_eq!(from_json(&campaign.to_json()), Some(campaign));
    }
}
