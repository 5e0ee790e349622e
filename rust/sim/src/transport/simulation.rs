//! One simulation run, in three phases. First, random faults hit all processes. Then the first four
//! (the core) must recover while the others keep failing. Finally the workload stops, and nothing
//! may have leaked.

use std::rc::Rc;

use super::checker::Checker;
use super::faults::{
    FAULTS, InjectFault, crash, inject_random_fault, leave, lose_power, mark_affected, pid_at,
};
use super::plan::{Plan, one_of};
use super::process::{Activity, Stage, Task};
use super::world::{CORE, World};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLI;
/// The duration for which requests are sent to check that the processes spared from further faults
/// have recovered.
const RECOVERY_NANOS: u64 = 10 * SECOND;

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// A hash of all deliveries and scheduling decisions in order. Equal hashes show that a run was
    /// reproduced.
    pub trace: u64,
    /// The virtual duration of the run in nanoseconds.
    pub nanos: u64,
    /// The invariant checker, with the run's event log, its counts of faults and states reached,
    /// and its first violation.
    pub checker: Checker,
}

/// Runs the simulation for one random seed: `seconds` of faults, then a check that the cluster
/// recovers, and a check for leaks.
#[must_use]
pub fn simulate(seed: u64, seconds: u64) -> Report {
    let mut world = World::new(seed, Plan::new(seed, FAULTS.len()));
    let plan = Rc::clone(&world.plan);
    world.log(&format!("{:?} {:?}", plan.network, plan.workload));
    world.log(&format!("{:?} {:?}", plan.limits, plan.connection_limits));
    let phases: [fn(&mut World, u64); 3] = [fault_phase, recovery_phase, quiescence_phase];
    for phase in phases {
        if world.checker.violation.is_none() {
            phase(&mut world, seconds);
        }
    }
    let kernel = world.kernel.borrow();
    Report {
        trace: kernel.trace,
        nanos: kernel.now,
        checker: std::mem::take(&mut world.checker),
    }
}

/// The command line that replays a run and prints its trace.
#[must_use]
pub fn replay(seed: u64, seconds: u64) -> String {
    format!("ztransport-storm --seed={seed} --seconds={seconds} --diary")
}

fn fault_phase(world: &mut World, seconds: u64) {
    let end = seconds * SECOND;
    while world.now() < end && world.checker.violation.is_none() {
        let pause = world.random.below(world.plan.fault_interval * 2);
        world.run((world.now() + pause).min(end));
        let slot = world.random.below(world.slots.len() as u64) as u32;
        inject_random_fault(world, slot);
    }
}

/// Stops the faults of the first four processes (the core), and checks that calls between them
/// succeed while the other processes keep failing.
fn recovery_phase(world: &mut World, _: u64) {
    world.log("the core is healed");
    world.kernel.borrow_mut().heal();
    // Among the four processes that must recover, kill any that is still shutting down gracefully.
    // Otherwise its successor would start too late.
    for slot in 0..CORE {
        let pid = pid_at(world, slot);
        let process = pid.and_then(|pid| world.processes.get(&pid));
        if process.is_some_and(|process| process.stage != Stage::Working) {
            crash(world, slot);
        }
    }
    for slot in 0..world.slots.len() {
        let entry = &mut world.slots[slot];
        if entry.pid.is_none() && entry.restart_at.is_some() {
            entry.restart_at = Some(0);
        }
    }
    world.activity = Activity::Light;
    for process in world.processes.values_mut() {
        process.activity = Activity::Light;
    }
    break_permanently(world);
    let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
    // Wait until dead connections have timed out and the longest redial backoff has passed.
    world.run(world.now() + liveness + 15 * SECOND);
    world.log("every call of the core must succeed");
    let (end, mut probes) = (world.now() + RECOVERY_NANOS, 0);
    while world.now() < end && world.checker.violation.is_none() {
        probes += 1;
        probe_core(world, probes);
        world.run(world.now() + 100 * MILLI);
        let others = world.slots.len() as u64 - u64::from(CORE);
        if others > 0 && probes % 10 == 0 {
            let slot = CORE + world.random.below(others) as u32;
            let inject = one_of(
                &mut world.random,
                &[crash as InjectFault, leave, lose_power],
            );
            if !world.slots[slot as usize].is_broken {
                world.log(&format!("slot {slot} of the others breaks down"));
                inject(world, slot);
            }
        }
    }
}

/// Kills or freezes up to two processes for the rest of the recovery phase. The first four
/// processes, which must recover regardless, are spared.
fn break_permanently(world: &mut World) {
    let others = CORE..world.slots.len() as u32;
    let mut chosen = others.collect::<Vec<_>>();
    for _ in 0..2.min(chosen.len()) {
        let drawn = world.random.below(chosen.len() as u64) as usize;
        let slot = chosen.swap_remove(drawn);
        let Some(pid) = pid_at(world, slot) else {
            continue;
        };
        mark_affected(world, slot, u64::MAX / 2);
        world.log(&format!("slot {slot} is broken permanently"));
        match world.random.below(2) {
            0 => world.kernel.borrow_mut().freeze(pid, u64::MAX),
            _ => world.end_process(pid),
        }
        world.slots[slot as usize].is_broken = true;
    }
}

fn probe_core(world: &mut World, probes: u32) {
    let client = 2 + probes % 2;
    let now = world.now();
    let pid = world.slots[client as usize].pid;
    if let Some(process) = pid.and_then(|pid| world.processes.get_mut(&pid)) {
        process.schedule(now, 0, Task::ProbeRecovery);
        let pid = process.pid;
        world.kernel.borrow_mut().run_at(pid, now);
    }
}

/// Restarts the processes that were left dead or frozen, and stops the workload. Then checks that
/// no work or memory is left.
fn quiescence_phase(world: &mut World, _: u64) {
    world.log("all is quiet");
    for slot in CORE..world.slots.len() as u32 {
        if std::mem::take(&mut world.slots[slot as usize].is_broken) {
            // `crash` ends a frozen process and records a fault for it. That excuses the loss of
            // one-way messages that a gateway may still hold for the process.
            crash(world, slot);
            world.slots[slot as usize].restart_at = Some(world.now());
        }
    }
    world.checker.now = world.now();
    world.activity = Activity::Idle;
    for process in world.processes.values_mut() {
        process.stop_workload(&mut world.checker);
        world.kernel.borrow_mut().run_at(process.pid, 0);
    }
    let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
    world.run(world.now() + 2 * liveness + 5 * SECOND);
    for _ in 0..10 {
        world.run(world.now() + SECOND / 2);
        world.check_certificates();
    }
    if world.checker.violation.is_some() {
        return;
    }
    world.checker.now = world.now();
    world.checker.check_quiet();
    for process in world.processes.values() {
        process.check_quiet(&mut world.checker);
    }
}
