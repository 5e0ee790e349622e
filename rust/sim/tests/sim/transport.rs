//! A fixed share of the storms over the real engine. `make storm` lives through more.

use ztransport_sim::transport::{Campaign, storm};

/// So many that the whole test takes less than a minute.
const STORMS: u64 = 24;
/// Virtual seconds of faults in each.
const SECONDS: u64 = 20;
/// What storms must reach, or they prove nothing.
const MARKS: [&str; 36] = [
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
fn storms_break_no_rule_and_reach_every_state() {
    let mut campaign = Campaign {
        next_seed: 1,
        ..Campaign::default()
    };
    campaign.go_on(SECONDS, |begun| begun < STORMS, |_, _, _| {});
    if let Some((seed, text)) = campaign.broken.first_key_value() {
        panic!("{}", Campaign::accusation(*seed, SECONDS, text));
    }
    let missing = MARKS
        .iter()
        .filter(|mark| !campaign.marks.contains_key(**mark));
    let missing: Vec<_> = missing.collect();
    assert!(missing.is_empty(), "never reached: {missing:?}");
}

#[test]
fn the_same_seed_is_the_same_storm() {
    for seed in 1..=5 {
        let traces = [storm(seed, 8).trace, storm(seed, 8).trace];
        assert_eq!(traces[0], traces[1], "seed {seed}");
    }
    assert_ne!(storm(1, 1).trace, storm(2, 1).trace);
}
