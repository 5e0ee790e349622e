//! Runs the deterministic simulation of the engine for a fixed set of random seeds. `make stress`
//! runs more seeds.

use ztransport_sim::transport::{Campaign, simulate};

use crate::IS_FULL_SCALE;

/// Number of simulation runs, each with its own seed. It is chosen so that the test takes less than
/// a minute.
const RUNS: u64 = if IS_FULL_SCALE { 24 } else { 1 };
/// Virtual seconds of faults in each run.
const SECONDS: u64 = if IS_FULL_SCALE { 20 } else { 2 };
/// The states and faults that the runs must reach, so that the invariants are really exercised.
const REQUIRED_COVERAGE: [&str; 36] = [
    "a call failed",
    "a call was answered",
    "a call was answered in Zeebe's protocol",
    "a call was forwarded",
    "a call was not started",
    "a caller gave up",
    "a certificate expired",
    "a deadline passed",
    "a handler was cancelled",
    "a node was drained",
    "a one-way message arrived",
    "a one-way message arrived in Zeebe's protocol",
    "a one-way message had to wait",
    "a one-way message was passed on",
    "a peer made a node hold much",
    "a peer was closed",
    "a stream was acknowledged",
    "an upload was closed",
    "a download was closed",
    "a two-way stream was closed",
    "a reader stalled",
    "a reader left",
    "a stream had to wait",
    "a stream was lost",
    "the core has answered",
    "an impostor was refused",
    "crash",
    "lose power",
    "freeze",
    "cut a connection",
    "silence a connection",
    "stall a connection",
    "part two places",
    "leave",
    "deploy anew",
    "move",
];

#[test]
fn random_faults_violate_no_invariant_and_cover_every_required_state() {
    let mut campaign = Campaign {
        next_seed: 1,
        ..Campaign::default()
    };
    campaign.run(SECONDS, |started| started < RUNS, |_, _, _| {});
    if let Some((seed, text)) = campaign.violations.first_key_value() {
        panic!("{}", Campaign::describe_violation(*seed, SECONDS, text));
    }
    let missing = REQUIRED_COVERAGE
        .iter()
        .filter(|cover| !campaign.coverage.contains_key(**cover));
    let missing: Vec<_> = missing.collect();
    assert!(
        missing.is_empty() || !IS_FULL_SCALE,
        "never reached: {missing:?}"
    );
}

#[test]
fn the_same_random_seed_reproduces_an_engine_simulation_and_another_does_not() {
    let (seeds, seconds) = if IS_FULL_SCALE { (5, 8) } else { (1, 1) };
    for seed in 1..=seeds {
        let traces = [simulate(seed, seconds).trace, simulate(seed, seconds).trace];
        assert_eq!(traces[0], traces[1], "seed {seed}");
    }
    assert_ne!(simulate(1, 1).trace, simulate(2, 1).trace);
}
