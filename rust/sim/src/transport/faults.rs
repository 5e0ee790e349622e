//! The faults that a run injects into processes and their connections.

use std::rc::Rc;

use super::identity::ProcessKind;
use super::process::Process;
use super::world::World;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLI;

pub(super) type InjectFault = fn(&mut World, slot: u32);

/// The faults that can be injected. Their names are keys in the JSON file of results, so they must
/// not change.
pub(super) const FAULTS: [(&str, InjectFault); 10] = [
    ("crash", crash),
    ("lose power", lose_power),
    ("freeze", freeze),
    ("cut a connection", cut),
    ("silence a connection", silence),
    ("stall a connection", stall),
    ("part two places", partition),
    ("leave", leave),
    ("deploy anew", deploy),
    ("move", relocate),
];

/// The names of all faults.
pub(super) fn fault_names() -> impl Iterator<Item = &'static str> {
    FAULTS.iter().map(|(name, _)| *name)
}

/// Injects one random fault into the process at the cluster position `slot`. The run's plan gives
/// each kind of fault its probability.
pub(super) fn inject_random_fault(world: &mut World, slot: u32) {
    let plan = Rc::clone(&world.plan);
    let sum: u64 = plan.weights.iter().sum();
    if sum == 0 {
        return;
    }
    let mut drawn = world.random.below(sum);
    for ((name, inject), weight) in FAULTS.iter().zip(&plan.weights) {
        if drawn < *weight {
            world.log(&format!("{name}: slot {slot}"));
            world.checker.cover(name);
            return inject(world, slot);
        }
        drawn -= weight;
    }
}

pub(super) fn pid_at(world: &World, slot: u32) -> Option<u32> {
    world.slots[slot as usize].pid
}

/// Draws a duration up to `bound`, with short ones more likely.
fn time_below(world: &mut World, bound: u64) -> u64 {
    let share = world.random.below(1_000) + 1;
    bound / 1_000 * share * share / 1_000
}

pub(super) fn mark_affected(world: &mut World, slot: u32, nanos: u64) {
    let until = world.now() + nanos;
    world.checker.mark_fault(slot, until);
}

pub(super) fn crash(world: &mut World, slot: u32) {
    if let Some(pid) = pid_at(world, slot) {
        // Peers need a moment to detect the crash, and may lose messages meanwhile.
        mark_affected(world, slot, SECOND);
        world.end_process(pid);
    }
}

/// Powers a process's machine off, so that its connections go silent instead of closing.
pub(super) fn lose_power(world: &mut World, slot: u32) {
    if let Some(pid) = pid_at(world, slot) {
        let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
        mark_affected(world, slot, 2 * liveness);
        let ip = world.ip_of(slot);
        world.kernel.borrow_mut().power_off(ip);
        world.end_process(pid);
        world.slots[slot as usize].machine += 1;
    }
}

fn freeze(world: &mut World, slot: u32) {
    let Some(pid) = pid_at(world, slot) else {
        return;
    };
    let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
    let nanos = time_below(world, 2 * liveness);
    mark_affected(world, slot, nanos);
    let until = world.now() + nanos;
    world.kernel.borrow_mut().freeze(pid, until);
}

/// Picks a random open connection of the process at the cluster position `slot`.
fn connection(world: &mut World, slot: u32) -> Option<u32> {
    let pid = pid_at(world, slot)?;
    world.kernel.borrow_mut().any_connection(pid)
}

fn cut(world: &mut World, slot: u32) {
    if let Some(end) = connection(world, slot) {
        mark_affected(world, slot, SECOND);
        world.kernel.borrow_mut().cut(end);
    }
}

fn silence(world: &mut World, slot: u32) {
    if let Some(end) = connection(world, slot) {
        let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
        mark_affected(world, slot, 2 * liveness);
        world.kernel.borrow_mut().stall(end, u64::MAX);
    }
}

fn stall(world: &mut World, slot: u32) {
    if let Some(end) = connection(world, slot) {
        let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
        let nanos = time_below(world, 2 * liveness);
        mark_affected(world, slot, nanos);
        let until = world.now() + nanos;
        world.kernel.borrow_mut().stall(end, until);
    }
}

fn partition(world: &mut World, slot: u32) {
    let other = world.random.below(world.slots.len() as u64) as u32;
    let nanos = time_below(world, 10 * SECOND);
    mark_affected(world, slot, nanos);
    mark_affected(world, other, nanos);
    let (a, b) = (world.ip_of(slot), world.ip_of(other));
    let until = world.now() + nanos;
    world.kernel.borrow_mut().partition(a, b, until);
}

pub(super) fn leave(world: &mut World, slot: u32) {
    let now = world.now();
    let Some(pid) = pid_at(world, slot) else {
        return;
    };
    if let Some(process) = world.processes.get_mut(&pid) {
        world.checker.restarting_until.insert(slot, u64::MAX);
        process.leave(now);
        world.kernel.borrow_mut().run_at(pid, now);
    }
}

/// Simulates a rolling deployment: a new process takes over the service address of the one in
/// `slot`, which then shuts down gracefully.
fn deploy(world: &mut World, slot: u32) {
    let old = pid_at(world, slot);
    let kind = world.slots[slot as usize].kind;
    if old.is_none() || !matches!(kind, ProcessKind::Broker | ProcessKind::Gateway) {
        return;
    }
    world.slots[slot as usize].machine += 1;
    world.start(slot);
    let now = world.now();
    if let Some(process) = old.and_then(|old| world.processes.get_mut(&old)) {
        Process::leave(process, now);
        world.kernel.borrow_mut().run_at(process.pid, now);
    }
}

/// Crashes a process, and starts its successor on another machine.
fn relocate(world: &mut World, slot: u32) {
    crash(world, slot);
    world.slots[slot as usize].machine += 1;
}
