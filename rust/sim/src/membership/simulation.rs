//! Random membership faults from one seed, with the invariants checked after every step.

use ztransport_gossip::wire::Address;
use ztransport_gossip::{Node, Settings, Time};

use super::invariants::{InvariantChecker, Snapshot, Violation, check_same_views};
use super::network::Network;
use super::node::{Protection, address};
use super::rollout::Rollout;
use super::world::World;

/// Virtual seconds that the cluster gets to form before faults start.
const FORMING_SECONDS: u64 = 10;
/// Virtual seconds without faults after which all member tables must agree. This covers the longest
/// suspicion timeout of a member whose timeouts Lifeguard has stretched, and several attempts to
/// reach lost members.
const RECOVERY_SECONDS: u64 = 120;
/// The faults and repairs, of which one is chosen uniformly at random every second.
const FAULTS: [InjectFault; 16] = [
    crash,
    restart,
    leave,
    pause,
    partition,
    heal,
    cut,
    uncut,
    starve,
    unstarve,
    degrade_network,
    update_properties,
    roll_out_key,
    roll_out_key,
    mistype_key,
    replace_process,
];

type InjectFault = fn(&mut Simulation, index: u32);

struct Simulation {
    world: World,
    checker: InvariantChecker,
    rollout: Rollout,
    members: u32,
}

/// Simulates a cluster of `members` that forms, suffers `seconds` of random faults, and recovers.
/// The invariants are checked after every step, and all views must agree at the end.
///
/// # Errors
/// The violated invariant, with the seed and the command that replays it.
pub fn simulate(members: u32, seed: u64, seconds: u64) -> Result<World, Violation> {
    let world = World::unjoined(members, seed, &Settings::default(), Protection::Sealed);
    let mut simulation = Simulation {
        world,
        checker: InvariantChecker::default(),
        rollout: Rollout::default(),
        members,
    };
    simulation.checker.register_nodes(&simulation.world);
    simulation.run_all_phases(seconds)?;
    Ok(simulation.world)
}

/// The command line that replays a simulation.
#[must_use]
pub fn replay(members: u32, seed: u64, seconds: u64) -> String {
    format!("ztransport-sim storm --nodes={members} --seed={seed} --seconds={seconds} --runs=1")
}

/// The seed addresses through which members join.
fn seeds() -> [Address; 2] {
    [address(0), address(1)]
}

impl Simulation {
    /// Runs formation, faults and recovery, and adds the replay command to any violation.
    fn run_all_phases(&mut self, seconds: u64) -> Result<(), Violation> {
        let (members, seed) = (self.members, self.world.seed());
        let result = self
            .form()
            .and_then(|()| self.inject_faults_and_recover(seconds));
        result.map_err(|violation| {
            format!(
                "{violation}\nreplay with: {}",
                replay(members, seed, seconds)
            )
        })
    }

    fn form(&mut self) -> Result<(), Violation> {
        for index in 1..self.members {
            self.world
                .with(index, |node, now| node.join(now, &seeds()))
                .map_err(|error| error.to_string())?;
        }
        self.run(FORMING_SECONDS)
    }

    fn inject_faults_and_recover(&mut self, seconds: u64) -> Result<(), Violation> {
        for _ in 0..seconds {
            let inject = FAULTS[self.world.below(FAULTS.len() as u64) as usize];
            let index = self.world.below(u64::from(self.members)) as u32;
            inject(self, index);
            for index in 0..self.members {
                self.checker.check(&self.world, index)?;
            }
            self.run(1)?;
        }
        self.clear_faults();
        for _ in 0..RECOVERY_SECONDS {
            for index in 0..self.members {
                // A member that was joining may begin its leave only now.
                restart(self, index);
                self.rollout.give_key(&mut self.world, index);
                self.checker.check(&self.world, index)?;
            }
            self.run(1)?;
        }
        let seed = self.world.seed();
        check_converged(&self.world)
            .and_then(|()| self.rollout.check_finished(&self.world))
            .map_err(|violation| format!("seed {seed}: {violation}"))
    }

    fn run(&mut self, seconds: u64) -> Result<(), Violation> {
        let end = self.world.now.after_millis(seconds * 1_000);
        while let Some(index) = self.world.step(end, &mut |_, _| {}) {
            self.checker.check(&self.world, index)?;
            self.restart_if_locked_out(index)?;
        }
        self.world.now = end;
        Ok(())
    }

    /// Restarts a member that has finished a rotation with a wrong key, which only one that is cut
    /// off from the others may do.
    fn restart_if_locked_out(&mut self, index: u32) -> Result<(), Violation> {
        let node = &self.world.nodes[index as usize].member;
        if !self.is_up(index) || !Rollout::is_locked_out(node) {
            return Ok(());
        }
        Rollout::check_locked_out_alone(node)?;
        replace_process(self, index);
        self.checker.check(&self.world, index)
    }

    /// Ends all faults of the network and of running processes.
    fn clear_faults(&mut self) {
        self.world.network = Network::default();
        for index in 0..self.members {
            self.world.nodes[index as usize].starved = None;
            self.world.resume(index);
        }
    }

    fn is_up(&self, index: u32) -> bool {
        self.world.nodes[index as usize].up
    }

    fn random_time(&mut self, seconds_max: u64) -> Time {
        let millis = self.world.below(seconds_max * 1_000);
        self.world.now.after_millis(millis)
    }
}

fn crash(simulation: &mut Simulation, index: u32) {
    if simulation.world.up().len() as u32 > simulation.members / 2 {
        simulation.world.crash(index);
    }
}

fn restart(simulation: &mut Simulation, index: u32) {
    let node = &simulation.world.nodes[index as usize].member;
    if !simulation.is_up(index) || Snapshot::of(node).leaving || node.is_departed() {
        replace_process(simulation, index);
    }
}

/// Restarts a node. It starts with the newest key, or with the one before and then rotates while it
/// joins.
fn replace_process(simulation: &mut Simulation, index: u32) {
    let Simulation { world, rollout, .. } = simulation;
    let sealing = rollout.sealing(world.below(2) == 0);
    world.restart_with(index, &seeds(), sealing);
    rollout.give_key(world, index);
}

/// Gives the newest key to most members, including those that have it already.
fn roll_out_key(simulation: &mut Simulation, _: u32) {
    let Simulation { world, rollout, .. } = simulation;
    rollout.advance(world);
    for index in 0..simulation.members {
        if world.below(4) != 0 {
            rollout.give_key(world, index);
        }
    }
}

fn mistype_key(simulation: &mut Simulation, index: u32) {
    let Simulation { world, rollout, .. } = simulation;
    rollout.advance(world);
    rollout.give_wrong_key(world, index);
}

fn leave(simulation: &mut Simulation, index: u32) {
    if simulation.is_up(index) {
        simulation.world.with(index, Node::leave);
    }
}

fn pause(simulation: &mut Simulation, index: u32) {
    let random_time = simulation.random_time(20);
    simulation.world.pause(index, random_time);
}

fn partition(simulation: &mut Simulation, _: u32) {
    let sides = (0..simulation.members).map(|_| simulation.world.below(2) as u8);
    simulation.world.network.sides = sides.collect();
}

fn heal(simulation: &mut Simulation, _: u32) {
    simulation.world.network.sides.clear();
}

/// Drops traffic from one node to a random other one, but not in the opposite direction.
fn cut(simulation: &mut Simulation, index: u32) {
    let other = simulation.world.below(u64::from(simulation.members)) as u32;
    simulation.world.network.cut.insert((index, other));
}

fn uncut(simulation: &mut Simulation, _: u32) {
    simulation.world.network.cut.clear();
}

fn starve(simulation: &mut Simulation, index: u32) {
    simulation.world.nodes[index as usize].starved = Some((500_000_000, 2_500_000_000));
}

fn unstarve(simulation: &mut Simulation, index: u32) {
    simulation.world.nodes[index as usize].starved = None;
}

/// Draws new rates of loss and duplication, and a new maximum delay.
fn degrade_network(simulation: &mut Simulation, _: u32) {
    let mut percent = |max: u64| simulation.world.below(max + 1) as f64 / 100.0;
    let (loss, duplication) = (percent(30), percent(20));
    let delay_max = 600_000 + simulation.world.below(300_000_000);
    let network = &mut simulation.world.network;
    (network.loss, network.duplication) = (loss, duplication);
    network.delay_max = delay_max;
}

fn update_properties(simulation: &mut Simulation, index: u32) {
    let letter = b'a' + simulation.world.below(26) as u8;
    if simulation.is_up(index) {
        // The update fails for a member that has left, which is fine.
        let _ = simulation.world.with(index, |node, now| {
            node.update_properties(now, &[1, 0, 0, letter])
        });
    }
}

/// Checks that all running nodes have the same view, with as many present members as there are
/// running nodes.
///
/// # Errors
/// The first difference.
pub fn check_converged(world: &World) -> Result<(), Violation> {
    let up = world.up();
    let views: Vec<Snapshot> = up
        .iter()
        .map(|&index| Snapshot::of(&world.nodes[index as usize].member))
        .collect();
    check_same_views(&views)?;
    let Some(first) = views.first() else {
        return Ok(());
    };
    let present = first
        .names
        .values()
        .filter(|entry| entry.state.is_present());
    match present.count() {
        count if count == up.len() => Ok(()),
        count => Err(format!(
            "{} nodes run, {count} are present in their views",
            up.len()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_has_not_converged_is_detected() {
        let mut world = World::formed(4, 3, &Settings::default(), Protection::Modelled);
        assert_eq!(check_converged(&world), Ok(()));
        world.crash(2);
        assert!(
            check_converged(&world)
                .unwrap_err()
                .starts_with("3 nodes run, 4")
        );
        world.nodes[1] = World::unjoined(2, 3, &Settings::default(), Protection::Modelled)
            .nodes
            .swap_remove(1);
        assert!(check_converged(&world).unwrap_err().contains("differ"));
    }

    #[test]
    fn a_violation_reports_its_seed_and_replay_command() {
        let world = World::formed(3, 77, &Settings::default(), Protection::Modelled);
        // This checker was never told the members' real incarnation numbers, so it rejects the
        // first table that it sees. That forces a violation.
        let mut simulation = Simulation {
            world,
            checker: InvariantChecker::default(),
            rollout: Rollout::default(),
            members: 3,
        };
        let violation = simulation.run_all_phases(5).unwrap_err();
        let command = "ztransport-sim storm --nodes=3 --seed=77 --seconds=5 --runs=1";
        assert!(violation.starts_with("seed 77, node "), "{violation}");
        assert!(
            violation.ends_with(&format!("\nreplay with: {command}")),
            "{violation}"
        );
    }
}
