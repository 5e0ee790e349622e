//! One run: random faults, then a recovered core that must work, then quiescence without leaks.

use std::rc::Rc;

use super::checker::Checker;
use super::plan::{Plan, ProcessKind, one_of};
use super::process::{Activity, Process, Stage, Task};
use super::world::{CORE, World};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLI;
/// How long the healed ones are asked for answers.
const TRIAL_NANOS: u64 = 10 * SECOND;

type Deed = fn(&mut World, place: u32);

/// What may happen to a process, with its name.
const DEEDS: [(&str, Deed); 10] = [
    ("crash", crash),
    ("lose power", lose_power),
    ("freeze", freeze),
    ("cut a connection", cut),
    ("silence a connection", silence),
    ("stall a connection", stall),
    ("part two places", part),
    ("leave", leave),
    ("deploy anew", deploy),
    ("move", relocate),
];

/// The names of all faults.
pub(super) fn faults() -> impl Iterator<Item = &'static str> {
    DEEDS.iter().map(|(name, _)| *name)
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// A hash of everything that happened, in its order.
    pub trace: u64,
    /// Virtual nanoseconds.
    pub nanos: u64,
    /// What was written down.
    pub checker: Checker,
}

/// Lives through one storm with so many seconds of faults.
#[must_use]
pub fn storm(seed: u64, seconds: u64) -> Report {
    let mut world = World::new(seed, Plan::new(seed, DEEDS.len()));
    let plan = Rc::clone(&world.plan);
    world.tell(&format!("{:?} {:?}", plan.paths, plan.workload));
    world.tell(&format!("{:?} {:?}", plan.limits, plan.links));
    let phases: [fn(&mut World, u64); 3] = [rage, heal, rest];
    for phase in phases {
        if world.checker.broken.is_none() {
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

/// The command that lives through a storm again.
#[must_use]
pub fn replay(seed: u64, seconds: u64) -> String {
    format!("ztransport-storm --seed={seed} --seconds={seconds} --diary")
}

fn rage(world: &mut World, seconds: u64) {
    let end = seconds * SECOND;
    while world.now() < end && world.checker.broken.is_none() {
        let pause = world.random.below(world.plan.calm * 2);
        world.run((world.now() + pause).min(end));
        let place = world.random.below(world.places.len() as u64) as u32;
        harm(world, place);
    }
}

/// Does one of the deeds that the plan has chosen.
fn harm(world: &mut World, place: u32) {
    let plan = Rc::clone(&world.plan);
    let sum: u64 = plan.weights.iter().sum();
    if sum == 0 {
        return;
    }
    let mut drawn = world.random.below(sum);
    for ((name, deed), weight) in DEEDS.iter().zip(&plan.weights) {
        if drawn < *weight {
            world.tell(&format!("{name}: place {place}"));
            world.checker.mark(name);
            return deed(world, place);
        }
        drawn -= weight;
    }
}

/// The core is healed and must answer. The others go on to break down.
fn heal(world: &mut World, _: u64) {
    world.tell("the core is healed");
    world.kernel.borrow_mut().heal();
    // A process of the core that still leaves would keep its place empty for too long.
    for place in 0..CORE {
        let owner = owner_at(world, place);
        let process = owner.and_then(|owner| world.processes.get(&owner));
        if process.is_some_and(|process| process.stage != Stage::Working) {
            crash(world, place);
        }
    }
    for place in 0..world.places.len() {
        let entry = &mut world.places[place];
        if entry.owner.is_none() && entry.returns.is_some() {
            entry.returns = Some(0);
        }
    }
    world.activity = Activity::Brief;
    for process in world.processes.values_mut() {
        process.activity = Activity::Brief;
    }
    break_for_good(world);
    let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
    // What was held before is given up, and the last back-off passes.
    world.run(world.now() + liveness + 15 * SECOND);
    world.tell("every call of the core must succeed");
    let (end, mut asked) = (world.now() + TRIAL_NANOS, 0);
    while world.now() < end && world.checker.broken.is_none() {
        asked += 1;
        ask_core(world, asked);
        world.run(world.now() + 100 * MILLI);
        let others = world.places.len() as u64 - u64::from(CORE);
        if others > 0 && asked % 10 == 0 {
            let place = CORE + world.random.below(others) as u32;
            let deed = one_of(&mut world.random, &[crash as Deed, leave, lose_power]);
            if !world.places[place as usize].is_broken {
                world.tell(&format!("place {place} of the others breaks down"));
                deed(world, place);
            }
        }
    }
}

/// One place of the others stays dead, and a process of another never reads again.
fn break_for_good(world: &mut World) {
    let others = CORE..world.places.len() as u32;
    let mut chosen = others.collect::<Vec<_>>();
    for _ in 0..2.min(chosen.len()) {
        let drawn = world.random.below(chosen.len() as u64) as usize;
        let place = chosen.swap_remove(drawn);
        let Some(owner) = owner_at(world, place) else {
            continue;
        };
        harmed(world, place, u64::MAX / 2);
        world.tell(&format!("place {place} is broken for good"));
        match world.random.below(2) {
            0 => world.kernel.borrow_mut().freeze(owner, u64::MAX),
            _ => world.end(owner),
        }
        world.places[place as usize].is_broken = true;
    }
}

fn ask_core(world: &mut World, asked: u32) {
    let client = 2 + asked % 2;
    let now = world.now();
    let owner = world.places[client as usize].owner;
    if let Some(process) = owner.and_then(|owner| world.processes.get_mut(&owner)) {
        process.later(now, 0, Task::Try);
        let owner = process.owner;
        world.kernel.borrow_mut().run_at(owner, now);
    }
}

/// All return, and nobody asks any more. After a while nothing is left of all the work.
fn rest(world: &mut World, _: u64) {
    world.tell("all is quiet");
    for place in CORE..world.places.len() as u32 {
        if std::mem::take(&mut world.places[place as usize].is_broken) {
            // One-way messages may wait for it at a gateway.
            crash(world, place);
            world.places[place as usize].returns = Some(world.now());
        }
    }
    world.checker.now = world.now();
    world.activity = Activity::Silent;
    for process in world.processes.values_mut() {
        process.fall_silent(&mut world.checker);
        world.kernel.borrow_mut().run_at(process.owner, 0);
    }
    let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
    world.run(world.now() + 2 * liveness + 5 * SECOND);
    for _ in 0..10 {
        world.run(world.now() + SECOND / 2);
        world.check_certificates();
    }
    if world.checker.broken.is_some() {
        return;
    }
    world.checker.now = world.now();
    world.checker.check_quiet();
    for process in world.processes.values() {
        process.check_quiet(&mut world.checker);
    }
}

// Deeds.

fn owner_at(world: &World, place: u32) -> Option<u32> {
    world.places[place as usize].owner
}

/// A time below a bound, seldom near it.
fn time_below(world: &mut World, bound: u64) -> u64 {
    let share = world.random.below(1_000) + 1;
    bound / 1_000 * share * share / 1_000
}

fn harmed(world: &mut World, place: u32, nanos: u64) {
    let until = world.now() + nanos;
    world.checker.harm(place, until);
}

fn crash(world: &mut World, place: u32) {
    if let Some(owner) = owner_at(world, place) {
        // Others do not know at once.
        harmed(world, place, SECOND);
        world.end(owner);
    }
}

/// The machine is gone: nobody closes its connections.
fn lose_power(world: &mut World, place: u32) {
    if let Some(owner) = owner_at(world, place) {
        let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
        harmed(world, place, 2 * liveness);
        let ip = world.ip_of(place);
        world.kernel.borrow_mut().darken(ip);
        world.end(owner);
        world.places[place as usize].machine += 1;
    }
}

fn freeze(world: &mut World, place: u32) {
    let Some(owner) = owner_at(world, place) else {
        return;
    };
    let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
    let nanos = time_below(world, 2 * liveness);
    harmed(world, place, nanos);
    let until = world.now() + nanos;
    world.kernel.borrow_mut().freeze(owner, until);
}

/// One of the connections of a process, if it has any.
fn connection(world: &mut World, place: u32) -> Option<u32> {
    let owner = owner_at(world, place)?;
    world.kernel.borrow_mut().any_connection(owner)
}

fn cut(world: &mut World, place: u32) {
    if let Some(end) = connection(world, place) {
        harmed(world, place, SECOND);
        world.kernel.borrow_mut().cut(end);
    }
}

fn silence(world: &mut World, place: u32) {
    if let Some(end) = connection(world, place) {
        let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
        harmed(world, place, 2 * liveness);
        world.kernel.borrow_mut().stall(end, u64::MAX);
    }
}

fn stall(world: &mut World, place: u32) {
    if let Some(end) = connection(world, place) {
        let liveness = u64::from(world.plan.limits.liveness_timeout_ms) * MILLI;
        let nanos = time_below(world, 2 * liveness);
        harmed(world, place, nanos);
        let until = world.now() + nanos;
        world.kernel.borrow_mut().stall(end, until);
    }
}

fn part(world: &mut World, place: u32) {
    let other = world.random.below(world.places.len() as u64) as u32;
    let nanos = time_below(world, 10 * SECOND);
    harmed(world, place, nanos);
    harmed(world, other, nanos);
    let (a, b) = (world.ip_of(place), world.ip_of(other));
    let until = world.now() + nanos;
    world.kernel.borrow_mut().part(a, b, until);
}

fn leave(world: &mut World, place: u32) {
    let now = world.now();
    let Some(owner) = owner_at(world, place) else {
        return;
    };
    if let Some(process) = world.processes.get_mut(&owner) {
        world.checker.changing.insert(place, u64::MAX);
        process.leave(now);
        world.kernel.borrow_mut().run_at(owner, now);
    }
}

/// A new process serves at the place's address before the old one leaves.
fn deploy(world: &mut World, place: u32) {
    let old = owner_at(world, place);
    let trade = world.places[place as usize].trade;
    if old.is_none() || !matches!(trade, ProcessKind::Broker | ProcessKind::Gateway) {
        return;
    }
    world.places[place as usize].machine += 1;
    world.start(place);
    let now = world.now();
    if let Some(process) = old.and_then(|old| world.processes.get_mut(&old)) {
        Process::leave(process, now);
        world.kernel.borrow_mut().run_at(process.owner, now);
    }
}

/// The process dies, and the next starts on another machine.
fn relocate(world: &mut World, place: u32) {
    crash(world, place);
    world.places[place as usize].machine += 1;
}
