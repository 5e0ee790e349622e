//! An exhaustive model check of key rotation, running the production code. Three processes install
//! a key, also twice, mistyped or while joining; start with only the old or the new one; leave,
//! crash, return and are wrongly declared dead. Messages may be reordered, duplicated, delayed or
//! lost, and reach any member that has their key.

use std::collections::HashMap;

mod explore;

use super::super::model::explore_states;
use super::super::{Identity, Node};
use crate::limits::{Settings, TOMBSTONE_REPLIES_PER_SECOND};
use crate::member::{REACH_DATAGRAM, Record, Table, Tombstone, Tombstones};
use crate::seal::{Cipher, Keyring, Label, Sealing, TokenBucket, fingerprint};
use crate::time::Time;
use crate::wire::{Address, Header, Kind, Message, State};

const NOW: Time = Time::from_nanos(1);
const END: Time = Time::from_nanos(u64::MAX);
const CLUSTER: &str = "model";
const PROCESSES_MAX: usize = 4;

/// A key of the model: the old one, of epoch 0, or one of two for epoch 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Key {
    Old,
    New,
    Wrong,
}

impl Key {
    const fn epoch(self) -> u8 {
        !matches!(self, Self::Old) as u8
    }

    const fn bytes(self) -> [u8; 32] {
        [self as u8; 32]
    }

    fn with_fingerprint(given: u64) -> Self {
        let mut keys = [Self::Old, Self::New, Self::Wrong].into_iter();
        let key = keys.find(|key| fingerprint(&key.bytes()) == given);
        key.expect("a key of the model")
    }

    fn sealing(self) -> Sealing {
        Sealing::ClusterKey {
            epoch: self.epoch(),
            key: self.bytes(),
            cipher: Cipher::default(),
        }
    }
}

/// A deliberate bug that the model check must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    None,
    /// A member is admitted even if it shares no key with the local one.
    AdmitsAnyKey,
    /// The old key is discarded as soon as the new one is installed.
    RetiresEarly,
    /// Members never check whether the others have the new key.
    NeverAdvances,
}

/// One start of a process in the model.
#[derive(Clone, Copy, Debug)]
struct Launch {
    name: &'static str,
    /// The only cluster key that it starts with.
    key: Key,
    /// The key that it is given first if it starts with the old one.
    given: Key,
    /// Whether it has seeds, and no member table has arrived.
    is_joining: bool,
}

/// The processes of one model check, and the faults that may occur in it.
#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// The processes. The first `initial_members` start out knowing each other. The others start at
    /// any time, but only after earlier processes with the same name have ended.
    launches: &'static [Launch],
    initial_members: usize,
    /// The number of false deaths, crashes and leaves that may occur.
    faults: FaultBudget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct FaultBudget {
    false_deaths: u8,
    crashes: u8,
    leaves: u8,
}

/// A report about one process that may be sent in the model: its state and, if it is alive, the
/// cluster keys that it advertises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct ModelClaim {
    process_id: usize,
    incarnation: u32,
    state: State,
    version: u32,
    keys: (u8, u8),
    /// The key whose fingerprint the description carries.
    fingerprint: Option<Key>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Action {
    /// The node receives the report with this index in `Explorer::claims`, as a full `alive`
    /// message if the flag is set.
    Receive(usize, bool),
    Install(Key),
    Advance,
    RetireKey,
    /// Declares another process dead.
    DeclareDead(usize),
    Leave,
}

/// The part of a node's state by which the search decides whether it has visited that state before.
#[derive(Clone, PartialEq, Eq, Hash)]
struct View {
    process_id: usize,
    /// The oldest and the newest key.
    keys: (Key, Key),
    is_correctable: bool,
    retirement_scheduled: bool,
    leaving: bool,
    records: Vec<ModelClaim>,
    tombstones: [Option<Tombstone>; PROCESSES_MAX],
}

/// The parts of a `Node` that the search saves, and from which it rebuilds the node for each step.
struct SavedNode {
    view: View,
    table: Table,
    tombstones: Tombstones,
}

/// Runs the production code for single steps of the model, and caches each node state and
/// transition that it finds.
struct Explorer {
    bug: InjectedBug,
    scenario: Scenario,
    sids: Vec<u64>,
    nodes: Vec<SavedNode>,
    numbers: HashMap<View, usize>,
    claims: Vec<ModelClaim>,
    claim_indices: HashMap<ModelClaim, usize>,
    transitions: HashMap<(usize, Action), usize>,
}

fn identity(scenario: Scenario, process_id: usize, key: Key) -> Identity {
    Identity {
        cluster: CLUSTER.to_owned(),
        name: scenario.launches[process_id].name.to_owned(),
        address: Address::v4([10, 0, 0, process_id as u8], 1),
        reach: REACH_DATAGRAM,
        properties: Vec::new(),
        generation: 1 + process_id as u64,
        sealing: key.sealing(),
        seed: 77 + process_id as u64,
    }
}

fn new_node(scenario: Scenario, process_id: usize, key: Key, table: Table) -> Node {
    let launch = scenario.launches[process_id];
    let identity = identity(scenario, process_id, key);
    let mut node = Node::with_view(Settings::default(), &identity, table, NOW).expect("a member");
    if !launch.is_joining {
        node.join(NOW, &[]).expect("no seeds");
    }
    node
}

impl Explorer {
    fn new(bug: InjectedBug, scenario: Scenario) -> Self {
        let process_ids = 0..scenario.launches.len();
        let sid = |process_id| new_node(scenario, process_id, Key::Old, Table::new(1, 2)).sid();
        Self {
            bug,
            scenario,
            sids: process_ids.map(sid).collect(),
            nodes: Vec::new(),
            numbers: HashMap::new(),
            claims: Vec::new(),
            claim_indices: HashMap::new(),
            transitions: HashMap::new(),
        }
    }

    fn node(&self, number: usize) -> Node {
        let saved = &self.nodes[number];
        let (oldest, newest) = saved.view.keys;
        let mut node = new_node(
            self.scenario,
            saved.view.process_id,
            oldest,
            saved.table.clone(),
        );
        if oldest != newest {
            node.keyring.install(1, &newest.bytes()).expect("a key");
        }
        node.tombstones = saved.tombstones.clone();
        node.leaving = saved.view.leaving;
        node.key_retirement.retire_at = saved.view.retirement_scheduled.then_some(END);
        node.tombstone_reply_limit = TokenBucket::new(TOMBSTONE_REPLIES_PER_SECOND, NOW);
        node
    }

    fn claim_of(&self, record: &Record) -> ModelClaim {
        let of = |sid: &u64| *sid == record.sid;
        let profile = &record.profile;
        ModelClaim {
            process_id: self
                .sids
                .iter()
                .position(of)
                .expect("only the scenario's processes exist"),
            incarnation: record.incarnation,
            state: record.state,
            version: profile.version,
            keys: (profile.installed, profile.ready),
            fingerprint: profile.fingerprint.map(Key::with_fingerprint),
        }
    }

    fn view_of(&self, process_id: usize, node: &Node) -> View {
        assert_eq!(
            node.sid(),
            self.sids[process_id],
            "no process starts a new generation"
        );
        let records = node.table.iter();
        let mut records: Vec<ModelClaim> =
            records.map(|(_, record)| self.claim_of(record)).collect();
        records.sort_unstable();
        let mut tombstones = [None; PROCESSES_MAX];
        for (tombstone, sid) in tombstones.iter_mut().zip(&self.sids) {
            *tombstone = node.tombstones.get(*sid);
        }
        let newest = newest_key(node);
        View {
            process_id,
            keys: (if node.is_rotating() { Key::Old } else { newest }, newest),
            is_correctable: node.rotation().is_correctable,
            retirement_scheduled: node.key_retirement.retire_at.is_some(),
            leaving: node.leaving,
            records,
            tombstones,
        }
    }

    /// Numbers a node's state, reusing the number of an equal earlier state.
    fn number(&mut self, process_id: usize, node: &Node) -> usize {
        let view = self.view_of(process_id, node);
        if let Some(&number) = self.numbers.get(&view) {
            return number;
        }
        let number = self.nodes.len();
        self.numbers.insert(view.clone(), number);
        self.nodes.push(SavedNode {
            view,
            table: node.table.clone(),
            tombstones: node.tombstones.clone(),
        });
        number
    }

    fn intern(&mut self, claim: ModelClaim) -> usize {
        let next = self.claims.len();
        let index = *self.claim_indices.entry(claim).or_insert(next);
        if index == next {
            assert!(next < 128, "too many claims for the bit set");
            self.claims.push(claim);
        }
        index
    }

    fn step(&mut self, number: usize, action: Action) -> usize {
        if let Some(&result) = self.transitions.get(&(number, action)) {
            return result;
        }
        let mut node = self.node(number);
        self.perform(&mut node, action);
        let result = self.number(self.nodes[number].view.process_id, &node);
        self.transitions.insert((number, action), result);
        result
    }

    fn perform(&self, node: &mut Node, action: Action) {
        match action {
            Action::Receive(claim, with_description) => {
                self.receive(node, self.claims[claim], with_description);
            }
            Action::Install(key) => {
                node.install_key(NOW, 1, &key.bytes())
                    .expect("the next key");
                if self.bug == InjectedBug::RetiresEarly {
                    node.keyring.retire();
                }
            }
            Action::Advance if self.bug == InjectedBug::NeverAdvances => {}
            Action::Advance => node.tick_rotation(NOW),
            Action::RetireKey => node.tick_key_retirement(END),
            Action::DeclareDead(process_id) => self.declare_dead(node, process_id),
            Action::Leave => node.leave(NOW),
        }
    }

    fn declare_dead(&self, node: &mut Node, process_id: usize) {
        let slot = node
            .table
            .find(self.sids[process_id])
            .expect("a known process");
        node.accuse(NOW, slot);
        node.start_suspicion(NOW, slot, 1);
        node.declare_expired_dead(END);
    }

    /// Delivers a report about a member in a real datagram, encrypted with the node's newest key.
    /// The sender is a live third member if there is one, since any member may relay a report.
    fn receive(&self, node: &mut Node, claim: ModelClaim, with_description: bool) {
        let others = node.table.iter().filter(|(_, record)| {
            record.state.is_present()
                && ![node.sid, self.sids[claim.process_id]].contains(&record.sid)
        });
        let sender = others.map(|(_, record)| record.sid).next();
        let sender = sender.unwrap_or(self.sids[claim.process_id]);
        if sender == node.sid {
            return;
        }
        let key = newest_key(node);
        let ring = Keyring::new(Label::of(CLUSTER), &key.sealing(), sender);
        let mut datagram = vec![0; 18];
        self.write(claim, with_description, &mut datagram);
        ring.seal(Kind::Sealed, key.epoch(), 1, node.sid, &mut datagram);
        self.deliver(node, claim, &mut datagram);
    }

    fn deliver(&self, node: &mut Node, claim: ModelClaim, datagram: &mut [u8]) {
        let own = node.profile().clone();
        let admits_any_key = self.bug == InjectedBug::AdmitsAnyKey;
        if admits_any_key {
            override_keys(node, claim.keys, None);
        }
        let from = Address::v4([10, 0, 0, 99], 1);
        let _ = node.handle_datagram(NOW, from, datagram);
        if admits_any_key {
            override_keys(node, (own.installed, own.ready), own.fingerprint);
        }
    }

    fn write(&self, claim: ModelClaim, with_description: bool, out: &mut Vec<u8>) {
        let (sid, incarnation) = (self.sids[claim.process_id], claim.incarnation);
        let reporter = 1;
        let version = claim.version;
        let mut profile = new_node(self.scenario, claim.process_id, Key::Old, Table::new(1, 2))
            .profile()
            .clone();
        profile.version = version;
        (profile.installed, profile.ready) = claim.keys;
        profile.fingerprint = claim.fingerprint.map(|key| fingerprint(&key.bytes()));
        let message = match claim.state {
            State::Alive if with_description => Message::Alive(profile.describe(incarnation)),
            State::Alive => Message::Refute {
                sid,
                incarnation,
                version,
            },
            State::Suspect => unreachable!("suspicions expire immediately in this model"),
            State::Dead => Message::Dead {
                sid,
                incarnation,
                reporter,
            },
            State::Left => Message::Left { sid, incarnation },
        };
        message.encode(out);
    }

    /// Whether the node `to` accepts a datagram from the node `from`, given the key
    /// that `from` would choose for it.
    fn reaches(&self, from: usize, to: usize) -> bool {
        let (from, to) = (self.node(from), self.node(to));
        let record = from
            .table
            .find(to.sid)
            .and_then(|slot| from.table.get(slot));
        let newest = from.keyring.newest();
        let header = Header {
            kind: Kind::Sealed,
            epoch: record.map_or(newest, |record| from.epoch_for(record)),
            sid: from.sid,
            counter: 1,
        };
        let opens = header.epoch == 0 || newest_key(&from) == newest_key(&to);
        opens && to.check_header(&header).is_ok()
    }
}

fn newest_key(node: &Node) -> Key {
    Key::with_fingerprint(node.keyring.fingerprint().expect("sealed gossip"))
}

/// Overrides the keys that a node advertises, to bypass its check for a common key.
fn override_keys(node: &mut Node, keys: (u8, u8), fingerprint: Option<u64>) {
    let mut profile = node.profile().clone();
    (profile.installed, profile.ready) = keys;
    profile.fingerprint = fingerprint;
    node.set_self(|record| record.profile = std::sync::Arc::new(profile));
}
