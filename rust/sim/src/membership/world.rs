//! The simulated cluster: its nodes, their network and the event queue.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use ztransport_gossip::member::{Profile, REACH_DATAGRAM, REACH_STREAM, Record, Table};
use ztransport_gossip::random::{Random, mix};
use ztransport_gossip::seal::{Label, Sealing};
use ztransport_gossip::wire::{Address, State};
use ztransport_gossip::{Dialled, Identity, Node, Settings, Time, Transmit, Via};

use super::network::{Network, happens};
use super::node::{CLUSTER, Observation, Protection, SimulatedNode, address, node_at};

/// An entry in the queue of future events: a datagram's arrival or a node's timer.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scheduled {
    Arrival {
        to: u32,
        from: u32,
        via: Via,
        bytes: Vec<u8>,
    },
    Timer {
        index: u32,
    },
}

/// A cluster, its network and its clock.
pub struct World {
    /// The simulated nodes, by index.
    pub nodes: Vec<SimulatedNode>,
    /// The network model, which may be changed at any time to inject faults.
    pub network: Network,
    /// The current virtual time.
    pub now: Time,
    settings: Settings,
    protection: Protection,
    random: Random,
    seed: u64,
    queue: BinaryHeap<Reverse<(Time, u64, Scheduled)>>,
    serial: u64,
    trace: u64,
    arrivals: u64,
    buffer: Vec<u8>,
}

impl World {
    /// Creates `count` nodes that have not joined each other yet.
    #[must_use]
    pub fn unjoined(count: u32, seed: u64, settings: &Settings, protection: Protection) -> Self {
        let mut world = Self::empty(seed, settings, protection);
        for index in 0..count {
            let node = world.new_node(index, None);
            world.add_node(node);
        }
        world
    }

    /// Creates a converged cluster of `count` nodes, without simulating their joins.
    #[must_use]
    pub fn formed(count: u32, seed: u64, settings: &Settings, protection: Protection) -> Self {
        let mut world = Self::empty(seed, settings, protection);
        let mut table = Table::new(Label::of(CLUSTER).word(), mix(seed ^ 3));
        for index in 0..count {
            let alone = world.new_node(index, None);
            let profile = Arc::new(alone.profile().clone());
            table.insert(new_record(profile));
        }
        for index in 0..count {
            let node = world.new_node(index, Some(table.clone()));
            world.add_node(node);
        }
        world
    }

    fn empty(seed: u64, settings: &Settings, protection: Protection) -> Self {
        Self {
            nodes: Vec::new(),
            network: Network::default(),
            now: Time::ZERO,
            settings: settings.clone(),
            protection,
            random: Random::new(mix(seed ^ 0x5EED)),
            seed,
            queue: BinaryHeap::new(),
            serial: 0,
            trace: mix(seed),
            arrivals: 0,
            buffer: Vec::new(),
        }
    }

    fn identity(&self, index: u32, generation: u64) -> Identity {
        Identity {
            cluster: CLUSTER.to_owned(),
            name: format!("member-{index:05}"),
            address: address(index),
            reach: REACH_DATAGRAM | REACH_STREAM,
            properties: Vec::new(),
            generation,
            sealing: self.protection.sealing(),
            seed: mix(self.seed ^ u64::from(index) << 20 ^ generation),
        }
    }

    fn new_node(&self, index: u32, view: Option<Table>) -> Node {
        let identity = self.identity(index, 1);
        let node = match view {
            Some(view) => Node::with_view(self.settings.clone(), &identity, view, self.now),
            None => Node::new(self.settings.clone(), &identity, self.now),
        };
        node.expect("simulated members have settings in range")
    }

    fn add_node(&mut self, node: Node) {
        let index = self.nodes.len() as u32;
        self.nodes.push(SimulatedNode {
            member: node,
            up: true,
            paused_until: None,
            starved: None,
            buffered: Vec::new(),
            timer_at: None,
            generation: 1,
        });
        self.flush(index);
    }

    /// The seed that determines this simulation.
    #[must_use]
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// A hash of all datagram deliveries in order. Equal hashes show that a run was reproduced.
    #[must_use]
    pub const fn trace(&self) -> u64 {
        self.trace
    }

    /// The number of datagrams delivered so far.
    #[must_use]
    pub const fn arrivals(&self) -> u64 {
        self.arrivals
    }

    /// Draws a random number below `bound` from the simulation's seeded generator.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    /// Stops a node without notifying the others.
    pub fn crash(&mut self, index: u32) {
        self.nodes[index as usize].up = false;
    }

    /// Restarts a node's process as a new member with the same name, which knows no one and joins
    /// through `seeds`.
    pub fn restart(&mut self, index: u32, seeds: &[Address]) {
        self.restart_with(index, seeds, self.protection.sealing());
    }

    /// Restarts a node with a given key.
    pub fn restart_with(&mut self, index: u32, seeds: &[Address], sealing: Sealing) {
        let generation = self.nodes[index as usize].generation + 1;
        let identity = Identity {
            sealing,
            ..self.identity(index, generation)
        };
        let settings = self.settings.clone();
        let mut node = Node::new(settings, &identity, self.now).expect("settings in range");
        node.join(self.now, seeds).expect("few seeds, and not left");
        let entry = &mut self.nodes[index as usize];
        (entry.member, entry.generation, entry.up) = (node, generation, true);
        (entry.timer_at, entry.paused_until) = (None, None);
        entry.buffered.clear();
        self.flush(index);
    }

    /// Pauses a node until the given time. Its datagrams are buffered, and its timers do not fire.
    pub fn pause(&mut self, index: u32, until: Time) {
        self.nodes[index as usize].paused_until = Some(until);
        self.nodes[index as usize].timer_at = None;
        self.arm(index, until);
    }

    /// Resumes a paused node now.
    pub fn resume(&mut self, index: u32) {
        if self.nodes[index as usize].paused_until.is_some() {
            self.pause(index, self.now);
        }
    }

    /// Calls `act` on a node's member, then sends its output and rearms its timer.
    pub fn with<R>(&mut self, index: u32, act: impl FnOnce(&mut Node, Time) -> R) -> R {
        let result = act(&mut self.nodes[index as usize].member, self.now);
        self.flush(index);
        result
    }

    /// Runs the simulation until `end`, passing each membership event to `on_event`.
    pub fn run(&mut self, end: Time, mut on_event: impl FnMut(Time, Observation)) {
        while self.step(end, &mut on_event).is_some() {}
        self.now = end;
    }

    /// Processes the next scheduled event if it is before `end`, and returns the index of its node.
    pub fn step(&mut self, end: Time, on_event: &mut impl FnMut(Time, Observation)) -> Option<u32> {
        let &Reverse((time, _, _)) = self.queue.peek()?;
        if time >= end {
            return None;
        }
        let Reverse((time, _, event)) = self.queue.pop()?;
        self.now = time;
        let index = match event {
            Scheduled::Arrival {
                to,
                from,
                via,
                bytes,
            } => {
                self.arrive(to, from, via, bytes);
                to
            }
            Scheduled::Timer { index } => {
                self.fire_timer(index);
                self.answer_dial(index);
                index
            }
        };
        while let Some(event) = self.nodes[index as usize].member.poll_event() {
            on_event(
                time,
                Observation {
                    observer: index,
                    event,
                },
            );
        }
        Some(index)
    }

    /// Answers a check of a member's address. In a simulation, every address is right.
    fn answer_dial(&mut self, index: u32) {
        let member = &mut self.nodes[index as usize].member;
        if let Some(dialled) = member.poll_dial() {
            member.handle_dialled(dialled.sid, Some(Dialled::Node(dialled.name.to_string())));
        }
    }

    fn arrive(&mut self, to: u32, from: u32, via: Via, mut bytes: Vec<u8>) {
        let node = &mut self.nodes[to as usize];
        if !node.up {
            return;
        }
        if node.paused_until.is_some() {
            return node.buffered.push((from, via, bytes));
        }
        self.arrivals += 1;
        let seen = self.now.as_nanos() ^ u64::from(to) << 40 ^ (bytes.len() as u64) << 20;
        self.trace = mix(self.trace ^ seen ^ u64::from(from));
        let from = address(from);
        // Dropped datagrams, such as duplicates, are expected; the member's statistics count them.
        let _ = match via {
            Via::Datagram => node.member.handle_datagram(self.now, from, &mut bytes),
            Via::Stream => node.member.handle_streamed(self.now, from, &mut bytes),
        };
        self.flush(to);
    }

    fn fire_timer(&mut self, index: u32) {
        let node = &mut self.nodes[index as usize];
        if !node.up || node.timer_at != Some(self.now) {
            return;
        }
        node.timer_at = None;
        if node.paused_until.is_some_and(|until| until <= self.now) {
            node.paused_until = None;
            for (from, via, bytes) in std::mem::take(&mut node.buffered) {
                self.arrive(index, from, via, bytes);
            }
        }
        let node = &mut self.nodes[index as usize];
        if node.paused_until.is_none() {
            node.member.handle_timeout(self.now);
        }
        self.flush(index);
    }

    /// Sends a member's queued datagrams, and arms its timer.
    fn flush(&mut self, index: u32) {
        let mut out = std::mem::take(&mut self.buffer);
        while let Some(transmit) = self.nodes[index as usize].member.poll_transmit(&mut out) {
            self.transmit(index, transmit, &out);
        }
        self.buffer = out;
        let node = &self.nodes[index as usize];
        if node.paused_until.is_none()
            && let Some(next) = node.member.poll_timeout()
        {
            self.arm(index, next.max(self.now));
        }
    }

    /// Arms a node's timer for `at`, unless it is already set to fire earlier. Firing early is
    /// harmless, because the timer is then armed again.
    fn arm(&mut self, index: u32, at: Time) {
        let timer_at = &mut self.nodes[index as usize].timer_at;
        if timer_at.is_none_or(|timer_at| at < timer_at) {
            *timer_at = Some(at);
            self.schedule(at, Scheduled::Timer { index });
        }
    }

    fn schedule(&mut self, at: Time, event: Scheduled) {
        self.serial += 1;
        self.queue.push(Reverse((at, self.serial, event)));
    }

    fn transmit(&mut self, from: u32, transmit: Transmit, bytes: &[u8]) {
        let longest = self.settings.datagram_bytes_max;
        assert!(
            bytes.len() <= longest,
            "a datagram of {} bytes",
            bytes.len()
        );
        let to = node_at(transmit.to);
        let exists = (to as usize) < self.nodes.len();
        if !exists || !self.network.connects(from, to) {
            return;
        }
        let via = transmit.via;
        let datagram = via == Via::Datagram;
        if datagram && self.network.loses(&mut self.random, from, to) {
            return;
        }
        let twice = datagram && happens(&mut self.random, self.network.duplication);
        for _ in 0..=u32::from(twice) {
            let delay = self.network.delay(&mut self.random) + self.read_delay(to);
            let bytes = bytes.to_vec();
            let at = self.now.after_nanos(delay);
            let arrival = Scheduled::Arrival {
                to,
                from,
                via,
                bytes,
            };
            self.schedule(at, arrival);
        }
    }

    fn read_delay(&mut self, to: u32) -> u64 {
        match self.nodes[to as usize].starved {
            Some((min, max)) => min + self.random.below(max - min + 1),
            None => 0,
        }
    }

    /// The indices of the running nodes.
    #[must_use]
    pub fn up(&self) -> Vec<u32> {
        let nodes = (0..).zip(&self.nodes);
        nodes
            .filter(|(_, node)| node.up)
            .map(|(index, _)| index)
            .collect()
    }
}

fn new_record(profile: Arc<Profile>) -> Record {
    Record {
        sid: profile.sid,
        since: Time::ZERO,
        incarnation: 0,
        state: State::Alive,
        profile,
    }
}
