//! Prints a record as Markdown: how often each invariant and each fault was exercised.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::campaign::Campaign;
use super::storm::fault_names;

/// Each invariant, with the coverage labels that count how often it was exercised.
pub(super) const INVARIANTS: [(&str, &[&str]); 9] = [
    (
        "answers",
        &[
            "a call was answered",
            "a call failed",
            "a call was not started",
            "a deadline passed",
            "a caller gave up",
        ],
    ),
    ("callers that are gone", &["a handler was cancelled"]),
    ("one-way messages", &["a one-way message arrived"]),
    (
        "streams",
        &[
            "an upload was closed",
            "a download was closed",
            "a two-way stream was closed",
            "a reader stalled",
            "a reader left",
            "a stream was lost",
        ],
    ),
    ("recovery", &["the core has answered"]),
    (
        "identity",
        &["an impostor was refused", "a certificate expired"],
    ),
    ("others", &["no fault touched a call"]),
    ("credit", &["a peer was looked at after quiet"]),
    ("memory", &["a connection was weighed"]),
];

/// The coverage of one invariant over many runs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Tally {
    /// Number of runs that exercised the invariant.
    pub seeds: u64,
    /// Number of events that the invariant was checked against.
    pub events: u64,
    /// The total virtual time of those runs.
    pub seconds: f64,
}

impl Tally {
    /// Adds a run, unless it had no events for this invariant.
    pub(super) fn add(&mut self, events: u64, seconds: f64) {
        if events > 0 {
            self.seeds += 1;
            self.events += events;
            self.seconds += seconds;
        }
    }
}

impl Campaign {
    /// Formats the coverage of invariants and of faults as two Markdown tables.
    #[must_use]
    pub fn table(&self) -> String {
        let mut text =
            "| rule | seeds | events | simulated hours | seeds that broke it |\n".to_owned();
        text += "|---|---:|---:|---:|---:|\n";
        for (invariant, _) in INVARIANTS {
            let tally = self.invariants.get(invariant).copied().unwrap_or_default();
            let is_own = |text: &&String| text.starts_with(&format!("{invariant}:"));
            let violations = self.violations.values().filter(is_own).count();
            let (seeds, events, hours) = (tally.seeds, tally.events, tally.seconds / 3_600.0);
            let _ = writeln!(
                text,
                "| {invariant} | {seeds} | {events} | {hours:.1} | {violations} |"
            );
        }
        text += "\n| fault | times |\n|---|---:|\n";
        for fault in fault_names() {
            let times = self.coverage.get(fault).copied().unwrap_or_default();
            let _ = writeln!(text, "| {fault} | {times} |");
        }
        text
    }
}

/// Sums one run's coverage counters into a number of events per invariant.
pub(super) fn events(
    coverage: &BTreeMap<&'static str, u64>,
) -> [(&'static str, u64); INVARIANTS.len()] {
    INVARIANTS.map(|(invariant, names)| {
        let counts = names.iter().filter_map(|name| coverage.get(name));
        (invariant, counts.sum())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_coverage_table_counts_runs_and_violations_per_invariant() {
        let mut campaign = Campaign {
            next_seed: 1,
            ..Campaign::default()
        };
        campaign.run(1, |started| started < 1, |_, _, _| {});
        campaign
            .violations
            .insert(7, "streams: at 1 s one is lost".to_owned());
        let table = campaign.table();
        let row = |invariant: &str| {
            let row = table
                .lines()
                .find(|line| line.starts_with(&format!("| {invariant} |")));
            let cells = row.unwrap().split('|').map(|cell| cell.trim().to_owned());
            cells.skip(2).collect::<Vec<_>>()
        };
        assert_eq!(
            (row("answers")[0].as_str(), row("answers")[3].as_str()),
            ("1", "0")
        );
        assert_eq!(row("streams")[3], "1");
        assert_ne!(row("memory")[1], "0");
        assert!(table.contains("| lose power |"));
    }
}
