//! A simulated network and clock that run a few members of Zeebe's membership protocol.

use std::collections::{BTreeMap, BTreeSet};

use ztransport_gossip::Time;
use ztransport_gossip::kryo::{
    Datagram, HostPort, MemberState, Record, Release, encode_list, preamble,
};
use ztransport_gossip::swim::EventKind;
use ztransport_gossip::zeebe::{Event, GOSSIP, Identity, Node, Request, Response, Settings};

pub const CLUSTER: &str = "zeebe-cluster";
pub const SECOND: u64 = 1_000;
pub const WALL_MS: i64 = 1_700_000_000_000;
pub const LATENCY_MS: u64 = 1;

/// A message in the simulated network. Members are identified by their port.
#[derive(Debug)]
pub enum InFlight {
    Datagram(u16, Vec<u8>),
    /// A request in flight, with the port of the member that sent it.
    Request(u16, Request),
    /// The requester's port, the request's token, and the reply or `None` for a failure.
    Reply(u16, u64, Option<Vec<u8>>),
}

#[derive(Default)]
pub struct World {
    pub now_ms: u64,
    pub nodes: BTreeMap<u16, Node>,
    pub in_flight: BTreeMap<(u64, u64), InFlight>,
    pub serial: u64,
    /// The (source, destination) port pairs between which traffic is dropped.
    pub blocked: BTreeSet<(u16, u16)>,
    pub datagrams_lost: bool,
    /// Indirect probes in progress. Maps the port and request token of the member that probes to
    /// those of the member that asked it to, which awaits the result.
    pub waiting: BTreeMap<(u16, u64), (u16, u64)>,
    pub events: BTreeMap<u16, Vec<(u64, Event)>>,
}

pub fn host(port: u16) -> HostPort {
    HostPort {
        name: "10.0.0.1".into(),
        port,
    }
}

pub fn identity(port: u16, now_ms: u64, seeds: &[u16]) -> Identity {
    Identity {
        cluster: CLUSTER.into(),
        id: format!("m{port}"),
        address: host(port),
        release: Release::default(),
        properties: BTreeMap::from([("port".into(), port.to_string())]),
        seeds: seeds.iter().copied().map(host).collect(),
        wall_ms: WALL_MS + now_ms as i64,
        seed: u64::from(port),
    }
}

impl World {
    pub fn time(&self) -> Time {
        Time::ZERO.after_millis(self.now_ms)
    }

    pub fn start(&mut self, port: u16, seeds: &[u16]) {
        self.start_with(port, seeds, Settings::default());
    }

    pub fn start_with(&mut self, port: u16, seeds: &[u16], settings: Settings) {
        let identity = identity(port, self.now_ms, seeds);
        let node = Node::new(settings, identity, self.time()).expect("a valid identity");
        self.nodes.insert(port, node);
        self.drain(port);
    }

    /// Starts three members, and runs until they have converged.
    pub fn of_three() -> Self {
        let mut world = Self::default();
        for port in 1..=3 {
            world.start(port, &[1, 2]);
        }
        world.run(5 * SECOND);
        for port in 1..=3 {
            assert_eq!(world.known(port).len(), 2, "{port}");
            assert!(world.nodes[&port].is_converged(), "{port}");
        }
        world.events.clear();
        world
    }

    pub fn schedule(&mut self, after_ms: u64, message: InFlight) {
        self.serial += 1;
        self.in_flight
            .insert((self.now_ms + after_ms, self.serial), message);
    }

    pub fn drain(&mut self, port: u16) {
        let node = self.nodes.get_mut(&port).expect("the node is running");
        let (mut requests, mut datagrams) = (Vec::new(), Vec::new());
        requests.extend(std::iter::from_fn(|| node.poll_request()));
        datagrams.extend(std::iter::from_fn(|| node.poll_transmit()));
        let now_ms = self.now_ms;
        let events = self.events.entry(port).or_default();
        events.extend(std::iter::from_fn(|| node.poll_event()).map(|event| (now_ms, event)));
        for request in requests {
            self.send_request(port, request);
        }
        for (to, bytes) in datagrams {
            if !self.datagrams_lost && !self.blocked.contains(&(port, to.port)) {
                self.schedule(LATENCY_MS, InFlight::Datagram(to.port, bytes));
            }
        }
    }

    pub fn send_request(&mut self, from: u16, request: Request) {
        if self.blocked.contains(&(from, request.to.port)) {
            let timeout = request.timeout_ms.into();
            return self.schedule(timeout, InFlight::Reply(from, request.token, None));
        }
        self.schedule(LATENCY_MS, InFlight::Request(from, request));
    }

    pub fn run(&mut self, millis: u64) {
        let end = self.now_ms + millis;
        loop {
            let timers = self.nodes.iter().filter_map(|(port, node)| {
                let at = node.poll_timeout()?.as_nanos().div_ceil(1_000_000);
                Some((at, *port))
            });
            let timer = timers.min();
            let in_flight = self.in_flight.first_key_value().map(|(key, _)| key.0);
            let next = timer.map(|(at, _)| at).into_iter().chain(in_flight).min();
            let Some(next) = next.filter(|next| *next <= end) else {
                break;
            };
            self.now_ms = self.now_ms.max(next);
            if in_flight == Some(next) {
                let (_, message) = self.in_flight.pop_first().expect("the queue is not empty");
                self.deliver(message);
            } else if let Some((_, port)) = timer {
                let now = self.time();
                self.nodes
                    .get_mut(&port)
                    .expect("the node is running")
                    .handle_timeout(now);
                self.drain(port);
            }
        }
        self.now_ms = end;
    }

    pub fn deliver(&mut self, message: InFlight) {
        let now = self.time();
        match message {
            InFlight::Datagram(to, bytes) => {
                if let Some(node) = self.nodes.get_mut(&to) {
                    node.handle_datagram(now, &bytes);
                    self.drain(to);
                }
            }
            InFlight::Request(from, request) => self.serve(now, from, &request),
            InFlight::Reply(to, token, reply) => {
                let Some(node) = self.nodes.get_mut(&to) else {
                    return;
                };
                let response = node.handle_reply(now, token, reply.as_deref());
                if let Some((requester, token)) = self.waiting.remove(&(to, token)) {
                    self.schedule(LATENCY_MS, InFlight::Reply(requester, token, response));
                }
                self.drain(to);
            }
        }
    }

    pub fn serve(&mut self, now: Time, from: u16, request: &Request) {
        let to = request.to.port;
        let response = self
            .nodes
            .get_mut(&to)
            .map(|node| node.handle_request(now, request.subject, &request.payload));
        match response {
            Some(Ok(Response::Reply(bytes))) => {
                self.schedule(
                    LATENCY_MS,
                    InFlight::Reply(from, request.token, Some(bytes)),
                );
            }
            Some(Ok(Response::After(other))) => {
                self.waiting
                    .insert((to, other.token), (from, request.token));
                self.send_request(to, other);
            }
            // The request fails: no member listens on the port, or it has left.
            _ => self.schedule(LATENCY_MS, InFlight::Reply(from, request.token, None)),
        }
        if self.nodes.contains_key(&to) {
            self.drain(to);
        }
    }

    pub fn known(&self, port: u16) -> BTreeMap<String, MemberState> {
        let members = self.nodes[&port].members();
        members
            .map(|r| (r.id.clone(), r.state.expect("a member has a state")))
            .collect()
    }

    pub fn record(&self, port: u16, of: u16) -> Record {
        let id = format!("m{of}");
        let found = self.nodes[&port].members().find(|record| record.id == id);
        found.expect("the member is known").clone()
    }

    /// The events that the member at `port` reported about the member at `of`, with their times.
    pub fn events_about(&self, port: u16, of: u16) -> Vec<(u64, EventKind)> {
        let id = format!("m{of}");
        let events = self.events.get(&port).into_iter().flatten();
        let events = events.filter(|(_, event)| event.record.id == id);
        events.map(|(at, event)| (*at, event.kind)).collect()
    }

    /// Delivers a forged gossip datagram to the member at port `to`.
    pub fn inject(&mut self, to: u16, records: &[Record]) {
        let bytes = datagram(CLUSTER, GOSSIP, encode_list(records.iter()));
        self.deliver(InFlight::Datagram(to, bytes));
    }
}

pub fn datagram(cluster: &str, subject: &str, payload: Vec<u8>) -> Vec<u8> {
    let datagram = Datagram {
        source: Some(host(9)),
        subject: subject.into(),
        payload,
    };
    datagram.encode(preamble(cluster))
}

pub fn kinds(kind: &[(u64, EventKind)]) -> Vec<EventKind> {
    kind.iter().map(|(_, kind)| *kind).collect()
}
