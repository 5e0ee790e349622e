//! Formats the results of many simulation runs as Markdown: how often each invariant was exercised
//! and each fault injected.

use std::fmt::Write;

use super::campaign::Campaign;
use super::coverage::INVARIANTS;
use super::faults::fault_names;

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
