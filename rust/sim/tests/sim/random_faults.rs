//! Simulated clusters under random faults. A failure prints the seed that replays it.

use std::process::Command;

use ztransport_gossip::{Settings, Time};
use ztransport_sim::experiments::{Options, run};
use ztransport_sim::membership::invariants::InvariantChecker;
use ztransport_sim::membership::{Protection, World, address};
use ztransport_sim::membership::{check_converged, replay, simulate};

fn run_checked(world: &mut World, checker: &mut InvariantChecker, end: Time) {
    while let Some(index) = world.step(end, &mut |_, _| {}) {
        checker
            .check(world, index)
            .unwrap_or_else(|violation| panic!("{violation}"));
    }
    world.now = end;
}

fn seconds(count: u64) -> Time {
    Time::ZERO.after_millis(count * 1_000)
}

#[test]
fn members_join_through_one_seed_and_converge_despite_loss() {
    for seed in 1..20 {
        let mut world = World::unjoined(12, seed, &Settings::default(), Protection::Sealed);
        world.network.loss = 0.05;
        for index in 1..12 {
            world
                .with(index, |node, now| node.join(now, &[address(0)]))
                .unwrap();
        }
        let mut checker = InvariantChecker::default();
        checker.register_nodes(&world);
        run_checked(&mut world, &mut checker, seconds(10));
        check_converged(&world).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}

#[test]
fn g_40_all_member_tables_converge_after_random_faults() {
    let seeds = if crate::IS_FULL_SCALE { 20 } else { 2 };
    for seed in 1..=seeds {
        simulate(10, seed, 60).unwrap_or_else(|violation| panic!("{violation}"));
    }
}

#[test]
fn the_same_random_seed_reproduces_a_membership_simulation_and_another_does_not() {
    let trace = |seed| {
        simulate(6, seed, 20)
            .expect("no invariant is violated")
            .trace()
    };
    assert_eq!(trace(5), trace(5));
    assert_ne!(trace(5), trace(6));
}

#[test]
fn the_printed_replay_command_reproduces_the_same_datagram_deliveries() {
    let command = replay(6, 5, 20);
    let (name, arguments) = command.split_once(' ').expect("a name and arguments");
    assert_eq!(name, "ztransport-sim");
    let called = Command::new(env!("CARGO_BIN_EXE_ztransport-sim"))
        .args(arguments.split(' '))
        .output()
        .expect("the simulator starts");
    let printed: serde_json::Value =
        serde_json::from_slice(&called.stdout).expect("a record on the standard output");
    let world = simulate(6, 5, 20).expect("no invariant is violated");
    assert_eq!(printed["results"]["arrivals"], world.arrivals());
    assert_eq!(
        printed["results"]["trace"],
        format!("{:016x}", world.trace())
    );
}

/// The expected hash of all datagram deliveries in one small simulation. Any change to the
/// protocol's behaviour changes it. `make compare NAME=sim` compares the hash between optimised and unoptimised
/// builds.
const TRACE: &str = "daff037fcd8eb556";

#[test]
fn a_simulation_with_a_fixed_seed_delivers_the_same_datagrams_in_every_build() {
    let options = Options {
        nodes: 100,
        seed: 7,
        loss: 5.0,
        seconds: 20,
        ..Options::default()
    };
    let record = run("trace", &options).expect("an experiment");
    assert_eq!(record["results"]["trace"], TRACE);
}
