//! An exhaustive model check of three members, running the production code. Messages may be
//! reordered, duplicated or lost.
//!
//! Two members, the *observers*, suspect, declare dead and forget the third, the *subject*, which
//! refutes, leaves, crashes and restarts. Reports about different members do not interact, so one
//! subject suffices.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

mod explore;

use super::input::Origin;
use super::merge::Update;
use super::output::{Content, Via};
use super::{Identity, Node};
use crate::limits::{Settings, TOMBSTONE_REPLIES_PER_SECOND};
use crate::member::{Precedence, Profile, REACH_DATAGRAM, Record, Table, Tombstone, Tombstones};
use crate::seal::{Sealing, TokenBucket};
use crate::time::Time;
use crate::wire::{Address, Message, Messages, State};

const NOW: Time = Time::from_nanos(1);
const END: Time = Time::from_nanos(u64::MAX);
const GENERATIONS: usize = 2;
const STATES: [State; 4] = [State::Alive, State::Suspect, State::Dead, State::Left];

/// Visits every state reachable from `first` once, and returns their number. `visit` checks a
/// state's invariants and returns its successors.
pub(super) fn explore_states<M: Copy + Eq + Hash>(
    first: M,
    mut visit: impl FnMut(M) -> Result<Vec<M>, String>,
) -> Result<usize, String> {
    let (mut seen, mut frontier) = (HashSet::from([first]), vec![first]);
    while let Some(state) = frontier.pop() {
        let next = visit(state)?;
        frontier.extend(next.into_iter().filter(|next| seen.insert(*next)));
    }
    Ok(seen.len())
}

/// A deliberate bug that the model check must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    None,
    /// Members keep the report that arrived last, instead of the one with the highest precedence.
    LastWriterWins,
    /// The observed member does not refute reports that it is suspected or dead.
    NeverRefutes,
    /// Members remove a dead or departed member without remembering its id, so old reports can
    /// revive it.
    NoTombstones,
}

/// The limits that keep the state space finite.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// The observed member stops refuting suspicions once it has reached this incarnation number.
    incarnation_max: u32,
    /// Number of times that the observed member's process starts.
    generations: usize,
    /// Whether the observed member may be removed from the others' tables after it has died or
    /// left.
    forgets: bool,
}

/// A report about the observed member's state that may be sent in the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ModelClaim {
    generation: usize,
    incarnation: u32,
    state: State,
}

impl ModelClaim {
    fn precedence(self) -> Precedence {
        Precedence::new(self.generation as u64, self.incarnation, self.state)
    }

    fn bit(self, bounds: Bounds) -> u32 {
        let row = self.generation as u32 * (bounds.incarnation_max + 1) + self.incarnation;
        1 << (4 * row + self.state as u32)
    }
}

fn all_claims(bounds: Bounds) -> Vec<ModelClaim> {
    let rows = (0..bounds.generations)
        .flat_map(|generation| (0..=bounds.incarnation_max).map(move |i| (generation, i)));
    let of = |(generation, incarnation)| {
        STATES.map(|state| ModelClaim {
            generation,
            incarnation,
            state,
        })
    };
    rows.flat_map(of).collect()
}

/// The parts of a `Node` that the search saves, and from which it rebuilds the node for each step.
#[derive(Clone)]
struct SavedNode {
    number: u64,
    table: Table,
    tombstones: Tombstones,
    leaving: bool,
}

fn identity(number: u64) -> Identity {
    let subject = number < GENERATIONS as u64;
    Identity {
        cluster: "model".to_owned(),
        name: if subject { "subject" } else { "observer" }.to_owned(),
        address: Address::v4([10, 0, 0, number as u8], 1),
        reach: REACH_DATAGRAM,
        properties: Vec::new(),
        generation: 1 + number,
        sealing: Sealing::None,
        seed: 77 + number,
    }
}

impl SavedNode {
    fn new(number: u64) -> Self {
        Self::of(number, &new_node(number, Table::new(1, 2)))
    }

    fn of(number: u64, node: &Node) -> Self {
        Self {
            number,
            table: node.table.clone(),
            tombstones: node.tombstones.clone(),
            leaving: node.leaving,
        }
    }

    fn node(&self) -> Node {
        let mut node = new_node(self.number, self.table.clone());
        node.tombstones = self.tombstones.clone();
        node.leaving = self.leaving;
        node.tombstone_reply_limit = TokenBucket::new(TOMBSTONE_REPLIES_PER_SECOND, NOW);
        node
    }
}

fn new_node(number: u64, table: Table) -> Node {
    Node::with_view(Settings::default(), &identity(number), table, NOW).expect("a member")
}

/// What one observing member knows about the observed member: its current state, and tombstones for
/// its earlier ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Observer {
    current: Option<ModelClaim>,
    /// For each run of the observed member, the highest-ranking state that this observer has ever
    /// stored. It serves to detect a step backwards.
    peaks: [Option<ModelClaim>; GENERATIONS],
    tombstones: [Option<Tombstone>; GENERATIONS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Subject {
    up: bool,
    own: ModelClaim,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Action {
    /// The observer receives a report about the observed member. The two flags say whether it comes
    /// from anti-entropy, and whether it is a full `alive` message.
    Receive(ModelClaim, bool, bool),
    Suspect,
    DeclareDead,
    Forget,
}

/// Runs the production code for single steps of the model, and caches each member state and
/// transition that it finds.
struct Explorer {
    bug: InjectedBug,
    bounds: Bounds,
    generations: Vec<Profile>,
    subjects: HashMap<ModelClaim, SavedNode>,
    observers: Vec<(Observer, SavedNode)>,
    numbers: HashMap<Observer, usize>,
    transitions: HashMap<(usize, Action), (usize, u32)>,
}

fn origin(from_sync: bool) -> Origin {
    Origin {
        now: NOW,
        sid: 4_242,
        address: Address::v4([10, 0, 0, 99], 1),
        via: Via::Datagram,
        epoch: 0,
        from_sync,
    }
}

impl Explorer {
    fn new(bug: InjectedBug, bounds: Bounds) -> Self {
        let generations = 0..GENERATIONS as u64;
        Self {
            bug,
            bounds,
            generations: generations
                .map(|generation| SavedNode::new(generation).node().profile().clone())
                .collect(),
            subjects: HashMap::new(),
            observers: Vec::new(),
            numbers: HashMap::new(),
            transitions: HashMap::new(),
        }
    }

    fn to_update(&self, claim: ModelClaim) -> Update {
        Update {
            sid: self.generations[claim.generation].sid,
            incarnation: claim.incarnation,
            state: claim.state,
            by: 4_242,
            health: 0,
        }
    }

    fn claim_of(&self, record: &Record) -> Option<ModelClaim> {
        let generation = self
            .generations
            .iter()
            .position(|generation| generation.sid == record.sid)?;
        Some(ModelClaim {
            generation,
            incarnation: record.incarnation,
            state: record.state,
        })
    }

    /// Numbers an observing member's state, reusing the number of an equal earlier state. Returns
    /// the number, and a bit set of the reports that a member in this state sends.
    fn number(
        &mut self,
        mut peaks: [Option<ModelClaim>; GENERATIONS],
        node: &mut Node,
    ) -> Result<(usize, u32), String> {
        let current = node
            .table
            .iter()
            .find_map(|(_, record)| self.claim_of(record));
        if let Some(current) = current {
            check_monotonic(peaks, current)?;
            peaks[current.generation] = Some(current);
        }
        let tombstones =
            [0, 1].map(|generation: usize| node.tombstones.get(self.generations[generation].sid));
        let observer = Observer {
            current,
            peaks,
            tombstones,
        };
        let sent =
            current.map_or(0, |current| current.bit(self.bounds)) | self.suspicions_sent(node);
        let next = self.observers.len();
        let number = *self.numbers.entry(observer).or_insert(next);
        if number == next {
            self.observers.push((observer, SavedNode::of(9, node)));
        }
        Ok((number, sent))
    }

    /// Returns the `suspect` messages in the node's output queue, as a bit set of reports. A node
    /// sends those when it is told that a member it has forgotten as dead is alive.
    fn suspicions_sent(&self, node: &Node) -> u32 {
        let mut sent = 0;
        for outgoing in &node.output {
            let Content::Body(ref body) = outgoing.content else {
                continue;
            };
            for message in Messages::new(body).flatten() {
                if let Message::Suspect {
                    sid, incarnation, ..
                } = message
                {
                    let generation = self
                        .generations
                        .iter()
                        .position(|generation| generation.sid == sid);
                    let state = State::Suspect;
                    sent |= generation.map_or(0, |generation| {
                        ModelClaim {
                            generation,
                            incarnation,
                            state,
                        }
                        .bit(self.bounds)
                    });
                }
            }
        }
        sent
    }

    fn step(&mut self, observer: usize, action: Action) -> Result<(usize, u32), String> {
        if let Some(&result) = self.transitions.get(&(observer, action)) {
            return Ok(result);
        }
        let (before, saved) = self.observers[observer].clone();
        let mut node = saved.node();
        self.perform(&mut node, action);
        let result = self
            .number(before.peaks, &mut node)
            .map_err(|error| format!("{error}: {action:?} by {before:?}"))?;
        self.transitions.insert((observer, action), result);
        Ok(result)
    }

    fn perform(&self, node: &mut Node, action: Action) {
        let slot = node.table.find_name("subject");
        match action {
            Action::Receive(claim, from_sync, with_description) => {
                self.receive(node, claim, origin(from_sync), with_description);
            }
            Action::Suspect => slot.into_iter().for_each(|slot| node.accuse(NOW, slot)),
            Action::DeclareDead => {
                // Timers are not part of the saved state, so start the suspicion timer again and
                // let it expire.
                slot.into_iter()
                    .for_each(|slot| node.start_suspicion(NOW, slot, 1));
                node.declare_expired_dead(END);
            }
            Action::Forget => slot.into_iter().for_each(|slot| node.forget(slot)),
        }
        if action == Action::Forget && self.bug == InjectedBug::NoTombstones {
            node.tombstones.clear();
        }
    }

    fn receive(&self, node: &mut Node, claim: ModelClaim, origin: Origin, with_description: bool) {
        let (generation, update) = (&self.generations[claim.generation], self.to_update(claim));
        match node.table.find(generation.sid) {
            Some(slot) if self.bug == InjectedBug::LastWriterWins => {
                node.apply(origin, slot, update, None);
            }
            _ if with_description => {
                node.merge_description(origin, &generation.describe(claim.incarnation));
            }
            _ => node.merge_update(origin, &update),
        }
    }

    /// Delivers a report about the observed member to that member itself, and returns its resulting
    /// state.
    fn deliver_to_subject(&mut self, subject: Subject, claim: ModelClaim) -> Subject {
        let own = subject.own;
        let reached =
            claim.generation == own.generation && claim.incarnation < self.bounds.incarnation_max;
        if !subject.up || !reached || self.bug == InjectedBug::NeverRefutes {
            return subject;
        }
        let mut node = self.subjects[&own].node();
        node.merge_update(origin(false), &self.to_update(claim));
        self.subject_state(own.generation, &node)
    }

    fn subject_state(&mut self, generation: usize, node: &Node) -> Subject {
        let own = ModelClaim {
            generation,
            incarnation: node.incarnation(),
            state: node.record().state,
        };
        let saved = SavedNode::of(generation as u64, node);
        self.subjects.entry(own).or_insert(saved);
        Subject { up: true, own }
    }

    fn leave(&mut self, own: ModelClaim) -> Subject {
        let mut node = self.subjects[&own].node();
        node.leave(NOW);
        self.subject_state(own.generation, &node)
    }
}

fn sent_claims(bounds: Bounds, sent: u32) -> impl Iterator<Item = ModelClaim> {
    all_claims(bounds)
        .into_iter()
        .filter(move |claim| sent & claim.bit(bounds) != 0)
}

/// Checks that an observer's record of one run of a member never steps back to a lower precedence,
/// and that a leave is final, even if the observer has forgotten the member in between.
fn check_monotonic(
    peaks: [Option<ModelClaim>; GENERATIONS],
    current: ModelClaim,
) -> Result<(), String> {
    match peaks[current.generation] {
        Some(peak) if peak.state == State::Left && current != peak => {
            Err("a leave is undone".to_owned())
        }
        Some(peak) if current.precedence() < peak.precedence() => {
            Err(format!("{current:?} regressed from {peak:?}"))
        }
        _ => Ok(()),
    }
}
