//! Zeebe's membership protocol in virtual time, under crashes, partitions and forged datagrams.

use std::collections::{BTreeMap, BTreeSet};

use ztransport_gossip::kryo::{
    Datagram, Host, Record, Release, Standing, decode_boolean, decode_list, decode_record,
    encode_list, encode_pair, encode_record, preamble,
};
use ztransport_gossip::swim::EventKind;
use ztransport_gossip::zeebe::settings::RELAYS_MAX;
use ztransport_gossip::zeebe::{
    Answer, Event, GOSSIP, Identity, Node, PROBE, PROBE_REQUEST, Refused, Request, SYNC, Settings,
};
use ztransport_gossip::{Misuse, Time};

const CLUSTER: &str = "zeebe-cluster";
const SECOND: u64 = 1_000;
const WALL_MS: i64 = 1_700_000_000_000;
const LATENCY_MS: u64 = 1;

/// A message in the simulated network. Members are identified by their port.
#[derive(Debug)]
enum InFlight {
    Datagram(u16, Vec<u8>),
    /// The sender's port, and its request.
    Request(u16, Request),
    /// The requester's port, the request's token, and the reply or `None` for a failure.
    Reply(u16, u64, Option<Vec<u8>>),
}

#[derive(Default)]
struct World {
    now_ms: u64,
    nodes: BTreeMap<u16, Node>,
    in_flight: BTreeMap<(u64, u64), InFlight>,
    serial: u64,
    /// The (source, destination) port pairs between which traffic is dropped.
    blocked: BTreeSet<(u16, u16)>,
    datagrams_lost: bool,
    /// Indirect probes in progress: maps the helper's port and token to the requester's port and
    /// token.
    waiting: BTreeMap<(u16, u64), (u16, u64)>,
    events: BTreeMap<u16, Vec<(u64, Event)>>,
}

fn host(port: u16) -> Host {
    Host {
        name: "10.0.0.1".into(),
        port,
    }
}

fn identity(port: u16, now_ms: u64, seeds: &[u16]) -> Identity {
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
    fn time(&self) -> Time {
        Time::ZERO.after_millis(self.now_ms)
    }

    fn start(&mut self, port: u16, seeds: &[u16]) {
        self.start_with(port, seeds, Settings::default());
    }

    fn start_with(&mut self, port: u16, seeds: &[u16], settings: Settings) {
        let identity = identity(port, self.now_ms, seeds);
        let node = Node::new(settings, identity, self.time()).expect("a valid identity");
        self.nodes.insert(port, node);
        self.drain(port);
    }

    /// Starts three members, and runs until they have converged.
    fn of_three() -> Self {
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

    fn schedule(&mut self, after_ms: u64, message: InFlight) {
        self.serial += 1;
        self.in_flight
            .insert((self.now_ms + after_ms, self.serial), message);
    }

    fn drain(&mut self, port: u16) {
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

    fn send_request(&mut self, from: u16, request: Request) {
        if self.blocked.contains(&(from, request.to.port)) {
            let timeout = request.timeout_ms.into();
            return self.schedule(timeout, InFlight::Reply(from, request.token, None));
        }
        self.schedule(LATENCY_MS, InFlight::Request(from, request));
    }

    fn run(&mut self, millis: u64) {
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

    fn deliver(&mut self, message: InFlight) {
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

    fn serve(&mut self, now: Time, from: u16, request: &Request) {
        let to = request.to.port;
        let response = self
            .nodes
            .get_mut(&to)
            .map(|node| node.handle_request(now, request.subject, &request.payload));
        match response {
            Some(Ok(Answer::Reply(bytes))) => {
                self.schedule(
                    LATENCY_MS,
                    InFlight::Reply(from, request.token, Some(bytes)),
                );
            }
            Some(Ok(Answer::After(other))) => {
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

    fn known(&self, port: u16) -> BTreeMap<String, Standing> {
        let members = self.nodes[&port].members();
        members
            .map(|r| (r.id.clone(), r.standing.expect("a member has a state")))
            .collect()
    }

    fn record(&self, port: u16, of: u16) -> Record {
        let id = format!("m{of}");
        let found = self.nodes[&port].members().find(|record| record.id == id);
        found.expect("the member is known").clone()
    }

    /// The events that the member at `port` reported about the member at `of`, with their times.
    fn events_about(&self, port: u16, of: u16) -> Vec<(u64, EventKind)> {
        let id = format!("m{of}");
        let events = self.events.get(&port).into_iter().flatten();
        let events = events.filter(|(_, event)| event.record.id == id);
        events.map(|(at, event)| (*at, event.happened)).collect()
    }

    /// Delivers a forged gossip datagram to the member at port `to`.
    fn inject(&mut self, to: u16, records: &[Record]) {
        let bytes = datagram(CLUSTER, GOSSIP, encode_list(records.iter()));
        self.deliver(InFlight::Datagram(to, bytes));
    }
}

fn datagram(cluster: &str, subject: &str, payload: Vec<u8>) -> Vec<u8> {
    let datagram = Datagram {
        source: Some(host(9)),
        subject: subject.into(),
        payload,
    };
    datagram.encode(preamble(cluster))
}

fn kinds(happened: &[(u64, EventKind)]) -> Vec<EventKind> {
    happened.iter().map(|(_, happened)| *happened).collect()
}

#[test]
fn members_join_through_one_contact_point_and_converge() {
    let mut world = World::default();
    for port in 1..=5 {
        world.start(port, &[3]);
    }
    world.run(3 * SECOND);
    for port in 1..=5 {
        assert!(world.nodes[&port].is_converged(), "{port}");
        assert_eq!(world.known(port).len(), 4);
        let (_, event) = &world.events[&port][0];
        assert_eq!(event.happened, EventKind::Joined);
        let record = world.record(port, 1 + port % 5);
        assert_eq!(record.properties["port"], (1 + port % 5).to_string());
    }
    world.run(60 * SECOND);
    for port in 1..=5 {
        assert_eq!(world.nodes[&port].statistics().probes_failed, 0);
        assert_eq!(
            world.events[&port].len(),
            4,
            "nothing happens to a quiet cluster"
        );
    }
}

#[test]
fn a_lone_member_converges_once_its_contact_point_starts() {
    let mut world = World::default();
    world.start(1, &[1, 2]);
    assert!(
        !world.nodes[&1].is_converged(),
        "a contact point may be there"
    );
    world.run(20 * SECOND);
    assert!(world.known(1).is_empty());
    world.start(2, &[]);
    assert!(
        world.nodes[&2].is_converged(),
        "alone and without contact points"
    );
    world.run(2 * SECOND);
    assert!(world.nodes[&1].is_converged() && world.nodes[&2].is_converged());
    assert_eq!((world.known(1).len(), world.known(2).len()), (1, 1));
}

#[test]
fn syncs_converge_the_cluster_when_all_datagrams_are_lost() {
    let mut world = World {
        datagrams_lost: true,
        ..World::default()
    };
    for port in 1..=4 {
        world.start(port, &[1]);
    }
    world.run(20 * SECOND);
    assert!((1..=4).all(|port| world.nodes[&port].is_converged()));
    let now = world.time();
    let node = world.nodes.get_mut(&4).unwrap();
    let properties = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
    node.update_properties(now, properties.clone()).unwrap();
    world.run(40 * SECOND);
    assert!((1..=3).all(|port| world.record(port, 4).properties == properties));
}

#[test]
fn a_property_update_spreads_in_the_next_gossip_round() {
    let mut world = World::of_three();
    let now = world.time();
    let node = world.nodes.get_mut(&3).unwrap();
    let before = node.own().incarnation;
    let properties = BTreeMap::from([("k".to_owned(), "v".to_owned())]);
    node.update_properties(now, properties.clone()).unwrap();
    node.update_properties(now, properties.clone()).unwrap();
    assert_eq!(
        node.own().incarnation,
        before + 1,
        "the same again is no change"
    );
    let many = (0..100).map(|n| (n.to_string(), String::new())).collect();
    assert!(matches!(
        node.update_properties(now, many),
        Err(Misuse::Properties(_))
    ));
    world.run(300);
    for port in [1, 2] {
        assert_eq!(world.record(port, 3).properties, properties);
        assert_eq!(kinds(&world.events_about(port, 3)), [EventKind::Updated]);
    }
}

#[test]
fn a_crashed_member_is_suspected_and_then_removed() {
    let mut world = World::of_three();
    let killed = world.now_ms;
    world.nodes.remove(&3);
    world.run(20 * SECOND);
    for port in [1, 2] {
        let events = world.events_about(port, 3);
        assert_eq!(kinds(&events), [EventKind::Suspected, EventKind::Failed]);
        // Two members and a contact point are probed in round-robin, one per second.
        assert!(events[0].0 - killed <= 3 * SECOND + 500, "{events:?}");
        assert!(events[1].0 - events[0].0 <= 10 * SECOND + 500, "{events:?}");
        let statistics = world.nodes[&port].statistics();
        assert_eq!((statistics.suspicions, statistics.deaths), (1, 1));
        assert_eq!(world.known(port).len(), 1);
    }
}

#[test]
fn indirect_probes_prevent_suspicion_when_one_path_is_blocked() {
    let mut world = World::of_three();
    world.blocked.extend([(1, 3)]);
    world.run(60 * SECOND);
    assert!(world.nodes[&1].statistics().probes_failed > 5);
    assert_eq!(world.events_about(1, 3), []);
    world.blocked.extend([(2, 3)]);
    world.run(6 * SECOND);
    assert_eq!(kinds(&world.events_about(1, 3))[0], EventKind::Suspected);
}

#[test]
fn a_false_suspicion_is_refuted_after_the_partition_heals() {
    let mut world = World::of_three();
    let before = world.record(1, 3).incarnation;
    for other in [1, 2] {
        world.blocked.extend([(3, other), (other, 3)]);
    }
    world.run(6 * SECOND);
    assert_eq!(world.known(1)["m3"], Standing::Suspect);
    world.blocked.clear();
    world.run(6 * SECOND);
    assert_eq!(world.known(1)["m3"], Standing::Alive);
    assert_eq!(
        kinds(&world.events_about(1, 3)),
        [EventKind::Suspected, EventKind::Updated]
    );
    assert!(world.record(1, 3).incarnation > before);
}

#[test]
fn a_restart_is_reported_as_failed_and_then_joined() {
    let mut world = World::of_three();
    world.nodes.remove(&3);
    world.run(5 * SECOND);
    assert_eq!(world.known(1)["m3"], Standing::Suspect);
    world.start(3, &[1, 2]);
    world.run(5 * SECOND);
    for port in [1, 2] {
        let events = kinds(&world.events_about(port, 3));
        assert_eq!(
            events,
            [EventKind::Suspected, EventKind::Failed, EventKind::Joined]
        );
        assert_eq!(world.known(port)["m3"], Standing::Alive);
    }
}

#[test]
fn a_member_rejoins_after_its_clock_stepped_back() {
    let mut world = World::of_three();
    world.nodes.remove(&3);
    let mut identity = identity(3, 0, &[1, 2]);
    identity.wall_ms -= 3_600_000;
    let node = Node::new(Settings::default(), identity, world.time()).unwrap();
    world.nodes.insert(3, node);
    world.drain(3);
    world.run(12 * SECOND);
    let own = world.nodes[&3].own().incarnation;
    assert!(
        own > WALL_MS,
        "the incarnation exceeds the one that the others remember"
    );
    assert_eq!(world.record(1, 3).incarnation, own);
    assert_eq!(world.known(1)["m3"], Standing::Alive);
}

#[test]
fn a_leave_is_known_within_a_round_trip_and_is_final() {
    let mut world = World::of_three();
    world.datagrams_lost = true;
    world.nodes.get_mut(&3).unwrap().leave();
    world.drain(3);
    assert!(!world.nodes[&3].is_departed());
    world.run(3);
    for port in [1, 2] {
        assert_eq!(kinds(&world.events_about(port, 3)), [EventKind::Left]);
        assert_eq!(world.known(port).len(), 1);
    }
    let now = world.time();
    let node = world.nodes.get_mut(&3).unwrap();
    assert!(node.is_departed() && node.poll_timeout().is_none());
    assert_eq!(node.handle_request(now, SYNC, b""), Err(Refused::Departed));
    assert_eq!(
        node.update_properties(now, BTreeMap::new()),
        Err(Misuse::Departed)
    );
    world.datagrams_lost = false;
    world.run(60 * SECOND);
    assert_eq!(kinds(&world.events_about(1, 3)), [EventKind::Left]);
}

#[test]
fn a_relayed_leave_is_verified_and_then_reported_as_left() {
    let mut world = World::of_three();
    // Only member 2 receives the leave directly.
    world.blocked.extend([(3, 1)]);
    world.nodes.get_mut(&3).unwrap().leave();
    world.drain(3);
    let left = world.now_ms;
    world.run(SECOND);
    // A failed probe may report a suspicion before the rumour arrives.
    let events = world.events_about(1, 3);
    assert_eq!(events.last().unwrap().1, EventKind::Left);
    assert!(events.last().unwrap().0 - left <= 600, "{events:?}");
}

#[test]
fn a_late_rumour_does_not_revive_a_removed_member() {
    let mut world = World::of_three();
    let late = world.record(1, 3);
    world.nodes.remove(&3);
    world.run(20 * SECOND);
    world.events.clear();
    world.inject(1, std::slice::from_ref(&late));
    world.run(5 * SECOND);
    assert_eq!(
        (world.events_about(1, 3), world.events_about(2, 3)),
        (vec![], vec![])
    );
    let statistics = *world.nodes[&1].statistics();
    assert_eq!((statistics.stale, statistics.checked), (1, 1));
    // A later incarnation is a restart, which the tombstone does not cover.
    let later = Record {
        incarnation: late.incarnation + 60_000,
        ..late
    };
    world.inject(1, &[later]);
    assert_eq!(kinds(&world.events_about(1, 3)), [EventKind::Joined]);
}

#[test]
fn a_removed_member_rejoins_after_the_partition_heals() {
    let mut world = World::of_three();
    let old = world.record(1, 3);
    for other in [1, 2] {
        world.blocked.extend([(3, other), (other, 3)]);
    }
    world.run(20 * SECOND);
    assert_eq!((world.known(1).len(), world.known(3).len()), (1, 0));
    world.blocked.clear();
    world.run(10 * SECOND);
    for port in 1..=3 {
        assert_eq!(world.known(port).len(), 2, "{port}");
        assert!(world.nodes[&port].is_converged(), "{port}");
    }
    assert!(world.record(1, 3).incarnation >= old.incarnation);
}

#[test]
fn a_forged_death_datagram_does_not_remove_a_live_member() {
    let mut world = World::of_three();
    let alive = world.record(1, 3);
    for ahead in [0, 1, 50] {
        let dead = Record {
            standing: Some(Standing::Dead),
            incarnation: alive.incarnation + ahead,
            ..alive.clone()
        };
        world.inject(1, &[dead]);
        world.run(SECOND);
    }
    assert_eq!(world.known(1)["m3"], Standing::Alive);
    let events = kinds(&world.events_about(1, 3));
    assert!(
        !events.contains(&EventKind::Failed) && !events.contains(&EventKind::Left),
        "{events:?}"
    );
    assert_eq!(world.nodes[&1].statistics().checked, 3);
}

#[test]
fn a_member_refutes_gossip_that_accuses_it() {
    let mut world = World::of_three();
    let own = world.nodes[&1].own().clone();
    let claim = |standing, ahead| Record {
        standing: Some(standing),
        incarnation: own.incarnation + ahead,
        ..own.clone()
    };
    world.inject(
        1,
        &[claim(Standing::Alive, 0), claim(Standing::Suspect, -1)],
    );
    assert_eq!(world.nodes[&1].own().incarnation, own.incarnation);
    world.inject(1, &[claim(Standing::Suspect, 0)]);
    assert_eq!(world.nodes[&1].own().incarnation, own.incarnation + 1);
    world.inject(1, &[claim(Standing::Dead, 7)]);
    assert_eq!(world.nodes[&1].own().incarnation, own.incarnation + 8);
    world.run(300);
    assert_eq!(world.record(2, 1).incarnation, own.incarnation + 8);
    assert_eq!(world.nodes[&1].statistics().refutations, 2);
}

#[test]
fn far_future_and_negative_incarnations_are_refused() {
    let mut world = World::of_three();
    for of in [1, 3] {
        let mut record = world.record(2, of);
        record.standing = Some(Standing::Dead);
        for incarnation in [i64::MAX, WALL_MS + 25 * 3_600 * 1_000, -1] {
            record.incarnation = incarnation;
            world.inject(1, std::slice::from_ref(&record));
        }
    }
    assert_eq!(world.nodes[&1].statistics().refused, 6);
    assert_eq!(world.nodes[&1].statistics().checked, 0);
    assert!(world.nodes[&1].own().incarnation < WALL_MS + 1_000);
}

#[test]
fn a_crashed_member_is_removed_although_another_replies_at_its_address() {
    let mut world = World::of_three();
    world.nodes.remove(&3);
    let mut other = identity(3, world.now_ms, &[1, 2]);
    other.id = "other".into();
    let node = Node::new(Settings::default(), other, world.time()).unwrap();
    world.nodes.insert(3, node);
    world.drain(3);
    world.run(20 * SECOND);
    assert_eq!(world.known(1).keys().collect::<Vec<_>>(), ["m2", "other"]);
}

#[test]
fn records_beyond_the_view_limit_or_without_an_address_are_refused() {
    let mut world = World::default();
    let settings = Settings {
        members_max: 3,
        ..Settings::default()
    };
    world.start_with(1, &[], settings);
    let record = |n: usize| Record {
        id: format!("x{n}"),
        address: Some(host(7)),
        standing: Some(Standing::Alive),
        ..Record::default()
    };
    let many: Vec<Record> = (0..50).map(record).collect();
    world.inject(1, &many);
    assert_eq!(world.known(1).len(), 2);
    assert_eq!(world.nodes[&1].statistics().refused, 48);
    let without_address = Record {
        address: None,
        ..record(1)
    };
    world.inject(1, &[without_address]);
    assert_eq!(world.nodes[&1].statistics().refused, 49);
}

#[test]
fn foreign_and_malformed_datagrams_are_dropped() {
    let mut world = World::default();
    world.start(1, &[]);
    let list = encode_list([Record::default()].iter());
    for bytes in [
        datagram("other", GOSSIP, encode_list([].iter())),
        datagram(CLUSTER, "something-else", encode_list([].iter())),
        datagram(CLUSTER, GOSSIP, list),
        vec![0; 3],
    ] {
        world.deliver(InFlight::Datagram(1, bytes));
    }
    let statistics = world.nodes[&1].statistics();
    assert_eq!(
        (statistics.datagrams_dropped, statistics.datagrams_taken),
        (4, 0)
    );
}

#[test]
fn sync_and_probe_requests_get_zeebes_replies() {
    let mut world = World::of_three();
    let (now, requester) = (world.time(), world.nodes[&2].own().clone());
    let node = world.nodes.get_mut(&1).unwrap();
    let Ok(Answer::Reply(list)) = node.handle_request(now, SYNC, &encode_record(&requester)) else {
        panic!("a sync gets an immediate reply");
    };
    let ids: Vec<String> = decode_list(&list)
        .unwrap()
        .into_iter()
        .map(|r| r.id)
        .collect();
    assert_eq!(ids, ["m2", "m3", "m1"]);
    let suspected = Record {
        standing: Some(Standing::Suspect),
        ..node.own().clone()
    };
    let probe = encode_pair(&requester, &suspected);
    let Ok(Answer::Reply(own)) = node.handle_request(now, PROBE, &probe) else {
        panic!("a probe gets an immediate reply");
    };
    let own = decode_record(&own).unwrap();
    assert_eq!(
        own.incarnation,
        suspected.incarnation + 1,
        "refuted in the reply"
    );
    for (subject, payload) in [(PROBE, &b"\x01"[..]), (SYNC, &probe), ("nobody", b"")] {
        let refused = node.handle_request(now, subject, payload);
        assert!(matches!(refused, Err(Refused::Malformed(_))), "{subject}");
    }
    assert_eq!(node.statistics().requests_malformed, 3);
}

#[test]
fn concurrent_probes_on_behalf_of_others_are_limited() {
    let mut world = World::of_three();
    let (now, target) = (world.time(), encode_record(world.nodes[&3].own()));
    let reply = encode_record(world.nodes[&3].own());
    let node = world.nodes.get_mut(&1).unwrap();
    let mut tokens = Vec::new();
    for _ in 0..RELAYS_MAX {
        match node.handle_request(now, PROBE_REQUEST, &target) {
            Ok(Answer::After(request)) => tokens.push(request.token),
            other => panic!("{other:?}"),
        }
    }
    let full = node.handle_request(now, PROBE_REQUEST, &target);
    assert_eq!(full, Ok(Answer::Reply(vec![5, 0])));
    let yes = node.handle_reply(now, tokens[0], Some(&reply)).unwrap();
    assert_eq!(decode_boolean(&yes), Ok(true));
    let no = node.handle_reply(now, tokens[1], None).unwrap();
    assert_eq!(decode_boolean(&no), Ok(false));
    assert_eq!(
        node.handle_reply(now, tokens[1], None),
        None,
        "ended already"
    );
    let again = node.handle_request(now, PROBE_REQUEST, &target);
    assert!(matches!(again, Ok(Answer::After(_))));
}

#[test]
fn unread_events_of_one_member_are_coalesced() {
    let mut world = World::of_three();
    let (now, mut record) = (world.time(), world.record(1, 3));
    let node = world.nodes.get_mut(&1).unwrap();
    for step in 1..=100 {
        record.incarnation += 1;
        record.properties.insert("step".into(), step.to_string());
        let bytes = datagram(CLUSTER, GOSSIP, encode_list([record.clone()].iter()));
        node.handle_datagram(now, &bytes);
    }
    let event = node.poll_event().unwrap();
    assert_eq!(
        (event.happened, &event.record.properties["step"][..]),
        (EventKind::Updated, "100")
    );
    assert_eq!(node.poll_event(), None);
}

#[test]
fn an_invalid_id_or_too_many_contact_points_are_rejected() {
    let refused = |change: fn(&mut Identity)| {
        let mut identity = identity(1, 0, &[]);
        change(&mut identity);
        Node::new(Settings::default(), identity, Time::ZERO).err()
    };
    assert_eq!(refused(|_| {}), None);
    assert_eq!(
        refused(|i| i.id = String::new()),
        Some(Misuse::NameLength(0))
    );
    assert_eq!(
        refused(|i| i.id = "x".repeat(256)),
        Some(Misuse::NameLength(256))
    );
    assert_eq!(refused(|i| i.seeds = vec![host(1); 64]), None);
    assert!(refused(|i| i.seeds = vec![host(1); 65]).is_some());
}

#[test]
fn zeebe_membership_is_deterministic_for_a_fixed_seed() {
    let trace = || {
        let mut world = World::of_three();
        world.nodes.remove(&2);
        world.run(30 * SECOND);
        format!("{:?} {:?}", world.events, world.serial)
    };
    assert_eq!(trace(), trace());
}
