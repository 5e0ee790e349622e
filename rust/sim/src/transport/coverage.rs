//! Counts how often each invariant was exercised.

use std::collections::BTreeMap;

/// The name of each invariant, with the labels of the events that exercise it. A run counts those
/// events through `Checker::cover`.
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
    /// The total virtual time of the runs that exercised the invariant.
    pub seconds: f64,
}

impl Tally {
    /// Adds a run that exercised the invariant `events` times in `seconds` of virtual time. A run
    /// that never exercised it is not counted.
    pub(super) fn add(&mut self, events: u64, seconds: f64) {
        if events > 0 {
            self.seeds += 1;
            self.events += events;
            self.seconds += seconds;
        }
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
