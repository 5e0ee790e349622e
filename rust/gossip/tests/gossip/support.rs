//! A small cluster whose datagrams the test delivers, records and forges.

use ztransport_gossip::member::{REACH_DATAGRAM, REACH_STREAM};
use ztransport_gossip::seal::{Cipher, Keyring, Label, Sealing};
use ztransport_gossip::wire::{Address, Kind, Message};
use ztransport_gossip::{Identity, Node, Settings, Time};

pub const CLUSTER: &str = "orders";

pub fn key(fill: u8) -> Sealing {
    Sealing::ClusterKey {
        epoch: 0,
        key: [fill; 32],
        cipher: Cipher::default(),
    }
}

pub fn address(number: u8) -> Address {
    Address::v4([10, 0, 0, number], 7_000)
}

pub fn identity(number: u8, sealing: Sealing) -> Identity {
    Identity {
        cluster: CLUSTER.to_owned(),
        name: format!("member {number}"),
        address: address(number),
        reach: REACH_DATAGRAM | REACH_STREAM,
        properties: Vec::new(),
        generation: 100,
        sealing,
        seed: 0xABCD + u64::from(number) * 1_000_003,
    }
}

pub fn node(number: u8) -> Node {
    Node::new(Settings::default(), &identity(number, key(1)), Time::ZERO).expect("a valid member")
}

/// A sent datagram with its source and destination.
#[derive(Clone, Debug)]
pub struct Packet {
    pub from: Address,
    pub to: Address,
    pub bytes: Vec<u8>,
}

/// The members under test, their virtual clock, and a recording of all exchanged datagrams.
pub struct TestCluster {
    pub nodes: Vec<Node>,
    pub now: Time,
    pub recorded: Vec<Packet>,
}

pub fn sent(node: &mut Node) -> Vec<Packet> {
    let (from, mut out, mut packets) = (node.profile().address, Vec::new(), Vec::new());
    while let Some(transmit) = node.poll_transmit(&mut out) {
        let (to, bytes) = (transmit.to, out.clone());
        packets.push(Packet { from, to, bytes });
    }
    packets
}

impl TestCluster {
    pub fn new(count: u8) -> Self {
        Self::of((1..=count).map(node).collect())
    }

    pub fn of(nodes: Vec<Node>) -> Self {
        Self {
            nodes,
            now: Time::ZERO,
            recorded: Vec::new(),
        }
    }

    /// Creates `count` members, and runs until all know each other.
    pub fn joined(count: u8) -> Self {
        let mut cluster = Self::new(count);
        let seed = cluster.nodes[0].profile().address;
        let now = cluster.now;
        cluster.nodes[1..]
            .iter_mut()
            .for_each(|node| node.join(now, &[seed]).expect("a valid member"));
        cluster.run(3_000);
        let counts: Vec<u32> = cluster
            .nodes
            .iter()
            .map(|node| node.view().present())
            .collect();
        assert_eq!(counts, vec![u32::from(count); count.into()]);
        cluster
    }

    pub fn deliver(&mut self, packet: &Packet) -> Option<Result<(), ztransport_gossip::Drop>> {
        let now = self.now;
        let to = self
            .nodes
            .iter_mut()
            .find(|node| node.profile().address == packet.to)?;
        Some(to.handle_datagram(now, packet.from, &mut packet.bytes.clone()))
    }

    /// Delivers datagrams without delay until no member has any left to send.
    pub fn exchange(&mut self) {
        loop {
            let packets: Vec<Packet> = self.nodes.iter_mut().flat_map(sent).collect();
            if packets.is_empty() {
                return;
            }
            for packet in packets {
                self.deliver(&packet);
                self.recorded.push(packet);
            }
        }
    }

    /// Advances the clock by `millis` in steps of 10 ms, running timers and delivering datagrams.
    pub fn run(&mut self, millis: u64) {
        self.exchange();
        for _ in 0..millis / 10 {
            self.now = self.now.after_millis(10);
            let now = self.now;
            self.nodes
                .iter_mut()
                .for_each(|node| node.handle_timeout(now));
            self.exchange();
        }
    }
}

/// Builds encrypted datagrams with arbitrary messages, under a chosen sender id and cluster key.
pub struct FakeSender {
    pub keyring: Keyring,
    pub sid: u64,
    pub counter: u64,
}

impl FakeSender {
    pub fn new(sid: u64, sealing: &Sealing) -> Self {
        Self {
            keyring: Keyring::new(Label::of(CLUSTER), sealing, sid),
            sid,
            counter: 1 << 30,
        }
    }

    /// Impersonates `node`. The counter starts far ahead, so the real member's later datagrams are
    /// rejected as replays.
    pub fn of(node: &Node) -> Self {
        Self::new(node.sid(), &key(1))
    }

    pub fn seal(&mut self, receiver: &Node, messages: &[Message<'_>]) -> Vec<u8> {
        self.seal_as(Kind::Sealed, receiver.sid(), messages)
    }

    pub fn seal_as(&mut self, kind: Kind, receiver: u64, messages: &[Message<'_>]) -> Vec<u8> {
        let mut out = vec![0; 18];
        messages.iter().for_each(|message| message.encode(&mut out));
        self.counter += 1;
        self.keyring.seal(kind, 0, self.counter, receiver, &mut out);
        out
    }
}

/// The identity of a restarted member: the same name, with a new id and a later generation.
pub fn identity_with_seed(number: u8, seed: u64) -> Identity {
    Identity {
        seed,
        generation: 200,
        ..identity(number, key(1))
    }
}

/// The hash of each member's member table. Members that agree have equal hashes.
pub fn digests(cluster: &TestCluster) -> Vec<u64> {
    cluster
        .nodes
        .iter()
        .map(|node| node.view().digest())
        .collect()
}

/// Delivers bytes to a member from an address outside the cluster.
pub fn deliver_to(node: &mut Node, now: Time, bytes: &[u8]) -> Result<(), ztransport_gossip::Drop> {
    node.handle_datagram(now, address(99), &mut bytes.to_vec())
}
