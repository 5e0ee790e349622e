//! Searches all interleavings of the key rotation model, and checks its invariants.

use std::collections::{HashMap, HashSet};

use super::*;

/// The lifecycle of a process in the model. `Up` holds the index of its saved state in
/// `Explorer::nodes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Process {
    NotStarted,
    Up(usize),
    Gone,
}

/// A global state: all processes and all messages sent so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct GlobalState {
    processes: [Process; PROCESSES_MAX],
    sent: u128,
    faults: FaultBudget,
}

impl GlobalState {
    fn number(&self, process_id: usize) -> usize {
        match self.processes[process_id] {
            Process::Up(number) => number,
            Process::NotStarted | Process::Gone => unreachable!("the process must be running"),
        }
    }

    fn up(&self) -> impl Iterator<Item = (usize, usize)> {
        let process_ids = self.processes.into_iter().enumerate();
        process_ids.filter_map(|(process_id, process)| match process {
            Process::Up(number) => Some((process_id, number)),
            Process::NotStarted | Process::Gone => None,
        })
    }
}

/// The state-space search of one scenario, with its caches.
struct Search {
    explorer: Explorer,
    /// Caches, for each numbered node state, the bit set of membership reports that a node in that
    /// state sends.
    claims_sent: HashMap<usize, u128>,
    reaches: HashMap<(usize, usize), bool>,
    /// The combinations of process states for which `check_liveness` has already run.
    checked_for_liveness: HashSet<[Process; PROCESSES_MAX]>,
}

impl Search {
    fn new(bug: InjectedBug, scenario: Scenario) -> Self {
        Self {
            explorer: Explorer::new(bug, scenario),
            claims_sent: HashMap::new(),
            reaches: HashMap::new(),
            checked_for_liveness: HashSet::new(),
        }
    }

    fn claims_sent(&mut self, number: usize) -> u128 {
        if let Some(&sent) = self.claims_sent.get(&number) {
            return sent;
        }
        let records = self.explorer.nodes[number].view.records.clone();
        let bits = records
            .into_iter()
            .map(|claim| 1 << self.explorer.intern(claim));
        let sent = bits.fold(0, |sent: u128, bit: u128| sent | bit);
        self.claims_sent.insert(number, sent);
        sent
    }

    fn put(&mut self, state: GlobalState, process_id: usize, number: usize) -> GlobalState {
        let mut next = state;
        next.processes[process_id] = match self.explorer.nodes[number].view.leaving {
            true => Process::Gone,
            false => Process::Up(number),
        };
        next.sent |= self.claims_sent(number);
        next
    }

    fn first(&mut self) -> GlobalState {
        let scenario = self.explorer.scenario;
        let mut state = GlobalState {
            processes: [Process::NotStarted; PROCESSES_MAX],
            sent: 0,
            faults: scenario.faults,
        };
        for process_id in 0..scenario.initial_members {
            let mut table = Table::new(1, 2);
            for other in 0..scenario.initial_members {
                let node = new_node(scenario, other, Key::Old, Table::new(1, 2));
                table.insert(node.record().clone());
            }
            let number = self
                .explorer
                .number(process_id, &new_node(scenario, process_id, Key::Old, table));
            state = self.put(state, process_id, number);
        }
        state
    }

    /// Lists one delivery action for each membership report sent so far. An `alive` report can also
    /// arrive as a bare refutation, which matters only in scenarios where a live member is declared
    /// dead.
    fn receive_actions(&self, state: GlobalState) -> Vec<Action> {
        let can_refute = self.explorer.scenario.faults.false_deaths > 0;
        let mut actions = Vec::new();
        for (index, claim) in self.explorer.claims.iter().enumerate() {
            if state.sent >> index & 1 == 1 {
                let with_description = claim.state == State::Alive;
                actions.push(Action::Receive(index, with_description));
                actions.extend(
                    (with_description && can_refute).then_some(Action::Receive(index, false)),
                );
            }
        }
        actions
    }

    /// The key that a member may be given: its first, a correction, or a repeat.
    fn next_key(&self, view: &View) -> Option<Key> {
        match view.keys.1 {
            Key::Old => Some(self.explorer.scenario.launches[view.process_id].given),
            Key::Wrong => view.is_correctable.then_some(Key::New),
            Key::New => Some(Key::New),
        }
    }

    fn local_actions(&self, number: usize) -> Vec<Action> {
        let view = &self.explorer.nodes[number].view;
        let mut actions = vec![Action::Advance];
        actions.extend(self.next_key(view).map(Action::Install));
        actions.extend(view.retirement_scheduled.then_some(Action::RetireKey));
        actions
    }

    fn next(&mut self, state: GlobalState) -> Vec<GlobalState> {
        let mut next = Vec::new();
        for (process_id, number) in state.up() {
            let mut actions = self.receive_actions(state);
            actions.extend(self.local_actions(number));
            for action in actions {
                let number = self.explorer.step(number, action);
                next.push(self.put(state, process_id, number));
            }
            self.push_faults(state, process_id, number, &mut next);
        }
        self.launches(state, &mut next);
        next
    }

    fn push_faults(
        &mut self,
        state: GlobalState,
        process_id: usize,
        number: usize,
        next: &mut Vec<GlobalState>,
    ) {
        let records = self.explorer.nodes[number].view.records.clone();
        let others = records
            .iter()
            .filter(|claim| claim.process_id != process_id && claim.state.is_present());
        for other in others {
            let gone = state.processes[other.process_id] == Process::Gone;
            if let Some(false_deaths) = state.faults.false_deaths.checked_sub(u8::from(!gone)) {
                let number = self
                    .explorer
                    .step(number, Action::DeclareDead(other.process_id));
                let mut after = self.put(state, process_id, number);
                after.faults.false_deaths = false_deaths;
                next.push(after);
            }
        }
        if let Some(crashes) = state.faults.crashes.checked_sub(1) {
            let mut after = state;
            after.processes[process_id] = Process::Gone;
            after.faults.crashes = crashes;
            next.push(after);
        }
        if let Some(leaves) = state.faults.leaves.checked_sub(1) {
            let number = self.explorer.step(number, Action::Leave);
            let mut after = self.put(state, process_id, number);
            after.processes[process_id] = Process::Gone;
            after.faults.leaves = leaves;
            next.push(after);
        }
    }

    /// Adds a successor state for each process that may start now.
    fn launches(&mut self, state: GlobalState, next: &mut Vec<GlobalState>) {
        let scenario = self.explorer.scenario;
        for (process_id, launch) in scenario.launches.iter().enumerate() {
            let earlier = |other: &usize| scenario.launches[*other].name == launch.name;
            let over = |other: usize| state.processes[other] == Process::Gone;
            if state.processes[process_id] == Process::NotStarted
                && (0..process_id).filter(earlier).all(over)
            {
                let node = new_node(scenario, process_id, launch.key, Table::new(1, 2));
                let number = self.explorer.number(process_id, &node);
                next.push(self.put(state, process_id, number));
            }
        }
    }

    /// Checks that any two members that consider each other alive have a cluster key in common.
    fn check_common_key(&self, state: GlobalState) -> Result<(), String> {
        for (process_id, number) in state.up() {
            for (other, another) in state.up().filter(|(other, _)| *other > process_id) {
                let (one, two) = (self.view(number), self.view(another));
                let apart = one.keys.0 != two.keys.0
                    && one.keys.0 != two.keys.1
                    && one.keys.1 != two.keys.0
                    && one.keys.1 != two.keys.1;
                if apart && sees_present(one, other) && sees_present(two, process_id) {
                    return Err(format!("no common key: {one:?}, {two:?}"));
                }
            }
        }
        Ok(())
    }

    /// Checks that a member that is still joining keeps the key with which it may be admitted.
    fn check_joiners(&self, state: GlobalState) -> Result<(), String> {
        for (process_id, number) in state.up() {
            let (launch, view) = (
                self.explorer.scenario.launches[process_id],
                self.view(number),
            );
            if launch.is_joining && view.records.len() == 1 && view.records[0].keys.1 != 0 {
                return Err(format!("ready before it has joined: {view:?}"));
            }
        }
        Ok(())
    }

    fn view(&self, number: usize) -> &View {
        &self.explorer.nodes[number].view
    }

    /// Checks that, once faults stop and all members get the new key, all discard the old key and
    /// consider each other alive.
    fn check_liveness(&mut self, state: GlobalState) -> Result<(), String> {
        if !self.checked_for_liveness.insert(state.processes) {
            return Ok(());
        }
        let mut settled = state;
        loop {
            let before = settled.processes;
            for (process_id, _) in state.up() {
                settled = self.step_without_faults(settled, process_id);
            }
            if settled.processes == before {
                return self.check_rotation_finished(settled);
            }
        }
    }

    /// Lets one member take its pending steps of the rotation and declare ended members dead, and
    /// delivers to it the reports of all members whose datagrams it accepts.
    fn step_without_faults(&mut self, state: GlobalState, process_id: usize) -> GlobalState {
        let mut own = state.number(process_id);
        let view = self.view(own);
        let gone = |other: usize| state.processes[other] == Process::Gone;
        let mut actions = self.local_actions(own);
        let lost = (0..PROCESSES_MAX).filter(|&other| gone(other) && sees_present(view, other));
        actions.extend(lost.map(Action::DeclareDead));
        for (_, number) in state.up().filter(|(other, _)| *other != process_id) {
            if self.reaches(number, own) {
                let sent = self.claims_sent(number);
                let all = (0..self.explorer.claims.len()).filter(|index| sent >> index & 1 == 1);
                actions.extend(all.map(|index| Action::Receive(index, true)));
            }
        }
        for action in actions {
            let already_dead = matches!(action, Action::DeclareDead(other) if !sees_present(self.view(own), other));
            if !already_dead {
                own = self.explorer.step(own, action);
            }
        }
        self.put(state, process_id, own)
    }

    fn reaches(&mut self, from: usize, to: usize) -> bool {
        let explorer = &self.explorer;
        let known = self.reaches.entry((from, to));
        *known.or_insert_with(|| explorer.reaches(from, to))
    }

    fn check_rotation_finished(&self, settled: GlobalState) -> Result<(), String> {
        for (process_id, number) in settled.up() {
            let view = self.view(number);
            let apart = settled
                .up()
                .any(|(other, _)| other != process_id && !sees_present(view, other));
            if view.keys != (Key::New, Key::New) || apart {
                return Err(format!("the rotation does not end: {view:?}"));
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} with keys {:?}: {:?}",
            self.process_id, self.keys, self.records
        )
    }
}

fn sees_present(view: &View, process_id: usize) -> bool {
    let mut records = view.records.iter();
    records.any(|claim| claim.process_id == process_id && claim.state.is_present())
}

fn explore(bug: InjectedBug, scenario: Scenario) -> Result<usize, String> {
    let mut search = Search::new(bug, scenario);
    let first = search.first();
    let states = explore_states(first, |state| {
        search.check_common_key(state)?;
        search.check_joiners(state)?;
        search.check_liveness(state)?;
        Ok(search.next(state))
    })?;
    let views = search.explorer.nodes.len();
    println!("{scenario:?}: {states} states of {views} views");
    Ok(states)
}

const fn scenario(
    launches: &'static [Launch],
    initial_members: usize,
    (false_deaths, crashes, leaves): (u8, u8, u8),
) -> Scenario {
    let faults = FaultBudget {
        false_deaths,
        crashes,
        leaves,
    };
    Scenario {
        launches,
        initial_members,
        faults,
    }
}

const fn launch(name: &'static str, key: Key) -> Launch {
    Launch {
        name,
        key,
        given: Key::New,
        is_joining: false,
    }
}

const A: Launch = launch("a", Key::Old);
const B: Launch = launch("b", Key::Old);
const OLD: Launch = launch("c", Key::Old);
const NEW: Launch = launch("c", Key::New);
const NEW_TOO: Launch = launch("d", Key::New);
const MISTYPED: Launch = Launch {
    given: Key::Wrong,
    ..OLD
};
const JOINING: Launch = Launch {
    is_joining: true,
    ..OLD
};
const ONE_LEAVES: Scenario = scenario(&[A, B, OLD], 3, (0, 0, 1));
const ONE_CRASHES: Scenario = scenario(&[A, B, OLD], 3, (0, 1, 0));
/// Scenarios in which a member joins with only the old or only the new key, while a member may
/// crash or leave.
const OLD_KEY_JOINS: Scenario = scenario(&[A, B, OLD], 2, (0, 1, 0));
const NEW_KEY_JOINS: Scenario = scenario(&[A, B, NEW], 2, (0, 1, 1));
const BOTH_KEYS_JOIN: Scenario = scenario(&[A, OLD, NEW_TOO], 1, (0, 1, 0));
/// Scenarios in which a member crashes, and restarts with only the old or only the new key.
const OLD_KEY_RESTARTS: Scenario = scenario(&[A, OLD, OLD], 2, (0, 1, 0));
const NEW_KEY_RESTARTS: Scenario = scenario(&[A, B, OLD, NEW], 3, (0, 1, 0));
/// A scenario in which a live member is wrongly declared dead during the key rotation.
const FALSE_DEATH: Scenario = scenario(&[A, B], 2, (1, 0, 0));
/// A scenario in which a member is given a wrong key, which is corrected once it sees the mismatch.
const WRONG_KEY: Scenario = scenario(&[A, B, MISTYPED], 3, (0, 1, 0));
/// A scenario in which a member is given the new key before, during or after its join.
const ROTATES_WHILE_JOINING: Scenario = scenario(&[A, B, JOINING], 2, (0, 0, 0));

/// `make stress` sets this variable. Without it, only the small scenarios are explored.
const IS_FULL_SCALE: bool = option_env!("ZTRANSPORT_FULL_SCALE").is_some();

#[test]
#[ignore = "model checker; `make test-all` runs it"]
fn g_60_g_62_members_share_a_key_and_finish_rotating_in_every_interleaving() {
    for (scenario, states_min) in [
        (ONE_LEAVES, 100_000),
        (ONE_CRASHES, 25_000),
        (OLD_KEY_JOINS, 150_000),
        (NEW_KEY_JOINS, 80_000),
        (BOTH_KEYS_JOIN, 14_000),
        (OLD_KEY_RESTARTS, 4_500),
        (NEW_KEY_RESTARTS, 180_000),
        (FALSE_DEATH, 30_000),
        (WRONG_KEY, 1_000),
        (ROTATES_WHILE_JOINING, 1_000),
    ] {
        if states_min > 5_000 && !IS_FULL_SCALE {
            continue;
        }
        let states = explore(InjectedBug::None, scenario)
            .unwrap_or_else(|error| panic!("{scenario:?}: {error}"));
        assert!(
            states > states_min,
            "too few states were explored: {states}"
        );
    }
}

#[test]
#[ignore = "model checker; `make test-all` runs it"]
fn the_rotation_model_check_finds_injected_bugs() {
    for (bug, scenario, words) in [
        (InjectedBug::AdmitsAnyKey, OLD_KEY_JOINS, "no common key"),
        (InjectedBug::AdmitsAnyKey, NEW_KEY_JOINS, "no common key"),
        (InjectedBug::AdmitsAnyKey, OLD_KEY_RESTARTS, "no common key"),
        (InjectedBug::AdmitsAnyKey, FALSE_DEATH, "no common key"),
        (InjectedBug::RetiresEarly, ONE_CRASHES, "no common key"),
        (InjectedBug::NeverAdvances, ONE_CRASHES, "does not end"),
    ] {
        let found = explore(bug, scenario).expect_err("the injected bug is found");
        assert!(found.contains(words), "{bug:?}: {found}");
    }
}
