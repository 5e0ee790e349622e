//! Prints a record as Markdown: how often each invariant and each fault was exercised.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::campaign::Campaign;
use super::storm::faults;

/// The rules, and the marks that count what each was checked against.
pub(super) const RULES: [(&str, &[&str]); 9] = [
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

/// How often an invariant was exercised.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Tally {
    /// Storms in which it was.
    pub seeds: u64,
    /// What it was checked against in them.
    pub events: u64,
    /// Their virtual time.
    pub seconds: f64,
}

impl Tally {
    /// Adds a storm with so many events.
    pub(super) fn add(&mut self, events: u64, seconds: f64) {
        if events > 0 {
            self.seeds += 1;
            self.events += events;
            self.seconds += seconds;
        }
    }
}

impl Campaign {
    /// The rules and the faults, as two tables.
    #[must_use]
    pub fn table(&self) -> String {
        let mut text =
            "| rule | seeds | events | simulated hours | seeds that broke it |\n".to_owned();
        text += "|---|---:|---:|---:|---:|\n";
        for (rule, _) in RULES {
            let tally = self.rules.get(rule).copied().unwrap_or_default();
            let is_own = |text: &&String| text.starts_with(&format!("{rule}:"));
            let broken = self.broken.values().filter(is_own).count();
            let (seeds, events, hours) = (tally.seeds, tally.events, tally.seconds / 3_600.0);
            let _ = writeln!(
                text,
                "| {rule} | {seeds} | {events} | {hours:.1} | {broken} |"
            );
        }
        text += "\n| fault | times |\n|---|---:|\n";
        for fault in faults() {
            let times = self.marks.get(fault).copied().unwrap_or_default();
            let _ = writeln!(text, "| {fault} | {times} |");
        }
        text
    }
}

/// What the marks of one storm count for each rule.
pub(super) fn events(marks: &BTreeMap<&'static str, u64>) -> [(&'static str, u64); RULES.len()] {
    RULES.map(|(rule, names)| {
        let counts = names.iter().filter_map(|name| marks.get(name));
        (rule, counts.sum())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_counts_the_storms_that_tested_a_rule() {
        let mut campaign = Campaign {
            next_seed: 1,
            ..Campaign::default()
        };
        campaign.go_on(1, |begun| begun < 1, |_, _, _| {});
        campaign
            .broken
            .insert(7, "streams: at 1 s one is lost".to_owned());
        let table = campaign.table();
        let row = |rule: &str| {
            let row = table
                .lines()
                .find(|line| line.starts_with(&format!("| {rule} |")));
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
