//! Cluster memberships, as driven by the event loop.

mod gossip;
mod streams;

use std::collections::HashMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd, RawFd};

use ztransport_gossip::Identity;
use ztransport_gossip::limits::{KEY_BYTES, SEEDS_MAX};
use ztransport_gossip::member::{REACH_DATAGRAM, REACH_STREAM};
use ztransport_gossip::seal::Sealing;
use ztransport_gossip::wire::Properties;
use ztransport_gossip::{self as gossip_node, Misuse};

pub use gossip::{End, GOSSIP_SUBJECT, MemberStatus, MembershipSettings, NAME_PROPERTY, Seen};

use crate::address::Address;
use crate::batch::{Batch, PeerEvent};
use crate::connections::Connections;
use crate::error::{Failure, FailureKind};
use crate::keys::PeerKey;
use crate::node::NodeSettings;
use crate::os::{Os, Reactor, Source, entropy, wall_clock_ms};
use crate::peers::{Nodes, Peers};
use gossip::{Command, Datagrams, Driver, Runner, Seed, Shared, announced, misuse, to_wire, told};
use streams::Streams;

/// The changes since the last poll.
#[derive(Debug, Default)]
pub struct MemberChanges {
    /// Members as they are now, in the order of their changes.
    pub changes: Vec<Seen>,
    /// How the membership has ended, if it has.
    pub end: Option<End>,
}

/// Memberships by the slot of their node.
#[derive(Default)]
pub(crate) struct Members(HashMap<u32, Member>);

impl Members {
    /// Makes a listening node a member of its cluster, under its node id.
    ///
    /// # Errors
    /// `Configuration` for a node that does not listen on an IP address or is a member already,
    /// and for settings, properties or seeds that cannot be; `AddressInUse` if the UDP port of the
    /// node's address is taken; `Os`.
    pub(crate) fn open<O: Os>(
        &mut self,
        reactor: &Reactor<O>,
        nodes: &Nodes<O>,
        slot: u32,
        settings: MembershipSettings,
    ) -> Result<(), Failure> {
        if self.0.contains_key(&slot) {
            return Err(configuration("the node is already a member of its cluster"));
        }
        let seeds = parse_seeds(&settings.seeds)?;
        let bound = nodes.listening_ip(slot).ok_or_else(|| {
            configuration("a member must listen: open the node with an address host:port")
        })?;
        let node = &nodes.get(slot).ok_or_else(Failure::closed)?.settings;
        let shared = Shared::new().map_err(|error| Failure::os("no wake-up descriptor", &error))?;
        let streams_only = settings.streams_only;
        let protocol = settings.protocol.clone();
        let own_name = verified_name(node, bound)?;
        let mut identity = identity(node, bound, settings)?;
        let properties = announced(own_name.as_deref(), identity.properties);
        identity.properties = properties.map_err(|error| misuse(&error))?;
        let made = gossip_node::Node::new(protocol, &identity, shared.now());
        let driver = Driver::new(made.map_err(|error| misuse(&error))?, streams_only);
        let socket = match streams_only {
            true => None,
            false => Some(bind(bound)?),
        };
        let resolves = seeds.iter().any(|seed| seed.name.is_some());
        let runner = Runner::start(driver, socket, resolves, shared);
        let runner = runner.map_err(|error| Failure::os("no thread for gossip", &error))?;
        let bell = runner.shared.bell.as_fd();
        let added = reactor.os.add_bell(bell, Source::Gossip(slot));
        added.map_err(|error| Failure::os("cannot wait for gossip", &error))?;
        let known = Seed::known(&seeds);
        // Without an address to greet yet, the member is not alone: its seeds are to be found.
        if seeds.is_empty() || !known.is_empty() {
            runner.shared.command(Command::Seeds(known));
        }
        let epoch = match identity.sealing {
            Sealing::ClusterKey { epoch, .. } => epoch,
            Sealing::None => 0,
        };
        let member = Member {
            runner,
            seeds,
            streams: Streams::new(reactor.now()),
            own_name,
            epoch,
        };
        self.0.insert(slot, member);
        Ok(())
    }

    /// # Errors
    /// `Configuration` for a node that is not a member, and after a fork.
    pub(crate) fn get(&mut self, slot: u32) -> Result<&mut Member, Failure> {
        let member = self.0.get_mut(&slot);
        let member = member.ok_or_else(|| configuration("the node is not a member"))?;
        if !member.runner.is_own() {
            return Err(configuration(
                "a member cannot be used after fork: open a node in the child",
            ));
        }
        Ok(member)
    }

    /// The answer to `PeerEvent::ResolveSeed`.
    pub(crate) fn resolved<O: Os>(
        &mut self,
        nodes: &mut Nodes<O>,
        slot: u32,
        host: &str,
        addresses: &[SocketAddr],
    ) {
        let (Some(member), Some(node)) = (self.0.get_mut(&slot), nodes.get_mut(slot)) else {
            return;
        };
        let mut news = false;
        for seed in &mut member.seeds {
            let asked = seed.name.as_ref();
            if let Some((_, port)) = asked.filter(|(name, _)| name == host) {
                let found = addresses.iter().map(|ip| SocketAddr::new(ip.ip(), *port));
                let found: Vec<SocketAddr> = found.collect();
                for address in &found {
                    node.names.looked_up(*address, host);
                }
                news |= seed.learn(&found);
            }
        }
        if news {
            let known = Seed::known(&member.seeds);
            member.runner.shared.command(Command::Seeds(known));
        }
    }

    /// Ends a membership without a word: to the others it is dead unless it has left. Returns the peers
    /// it had dialled for itself.
    pub(crate) fn close<O: Os>(&mut self, reactor: &Reactor<O>, slot: u32) -> Vec<PeerKey> {
        let Some(member) = self.0.remove(&slot) else {
            return Vec::new();
        };
        reactor.os.remove_bell(member.runner.shared.bell.as_fd());
        member.streams.peers()
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = RawFd> {
        let open = self
            .0
            .values()
            .filter_map(|member| member.runner.socket.upgrade());
        open.map(|socket| socket.as_fd().as_raw_fd())
    }

    /// The host loop turns: that is a sign of life.
    pub(crate) fn beat(&self) {
        for member in self.0.values() {
            member.runner.shared.beat();
        }
    }

    /// Does what a membership's thread has asked for. Returns the connections it needs no more.
    pub(crate) fn pump<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        peers: &mut Peers,
        slot: u32,
    ) -> Vec<PeerKey> {
        let (Some(member), Some(node)) = (self.0.get_mut(&slot), nodes.get_mut(slot)) else {
            return Vec::new();
        };
        let shared = &member.runner.shared;
        shared.bell.acknowledge();
        shared.beat();
        let mut outlet = shared.outlet();
        let datagrams = std::mem::take(&mut outlet.streams);
        for (address, name) in outlet.changes.iter().map(told) {
            node.names.learn(address, name);
        }
        let resolve = std::mem::take(&mut outlet.resolve);
        let news = std::mem::take(&mut outlet.news) || outlet.end.is_some();
        drop(outlet);
        for datagram in datagrams {
            member
                .streams
                .send(connections, nodes, peers, slot, datagram);
        }
        if resolve {
            let names = member.seeds.iter().filter_map(|seed| seed.name.clone());
            for (host, port) in names {
                let notice = PeerEvent::ResolveSeed { host, port };
                nodes.tell(slot, PeerKey::default(), notice);
            }
        }
        if news {
            nodes.tell(slot, PeerKey::default(), PeerEvent::Members);
        }
        member.streams.idle(connections.reactor.now())
    }

    /// A dialled peer has greeted: the datagrams that waited for it leave.
    pub(crate) fn peer_up<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        peers: &Peers,
        slot: u32,
        peer: PeerKey,
    ) {
        if let Some(member) = self.0.get_mut(&slot) {
            member.streams.peer_up(connections, peers, peer);
        }
    }

    /// A peer is gone, and with it the datagrams that waited for it.
    pub(crate) fn peer_gone(&mut self, slot: u32, peer: PeerKey) {
        if let Some(member) = self.0.get_mut(&slot) {
            member.streams.forget(peer);
        }
    }

    /// Takes sealed datagrams out of a batch: they are the membership's.
    pub(crate) fn take_sealed<O: Os>(
        &self,
        connections: &mut Connections<O>,
        slot: u32,
        batch: &mut Batch,
    ) {
        if self.0.is_empty() {
            return;
        }
        if let Some(member) = self.0.get(&slot) {
            member.take_sealed(connections, batch);
        }
    }
}

/// A node's membership of its cluster.
pub struct Member {
    runner: Runner,
    seeds: Vec<Seed>,
    streams: Streams,
    /// The name others find in this node's certificate, if that does not hold its address.
    own_name: Option<String>,
    /// The newest key epoch that was asked for here.
    epoch: u8,
}

impl Member {
    fn ask(&self, command: Command) -> Result<(), Failure> {
        if self.runner.shared.outlet().end.is_some() {
            return Err(misuse(&Misuse::Departed));
        }
        if self.runner.shared.command(command) {
            return Ok(());
        }
        let text = "the gossip thread's command queue is full (commands_max)";
        Err(Failure::new(FailureKind::Limit("commands_max"), text))
    }

    /// Tells all members other properties, which are encoded.
    ///
    /// # Errors
    /// `Configuration` for properties that break a rule, `Closed` after the membership has ended.
    pub fn update_properties(&mut self, encoded: Vec<u8>) -> Result<(), Failure> {
        let checked = Properties::new(&encoded).map(|_| ());
        checked.map_err(|error| misuse(&Misuse::Properties(error.0)))?;
        let announced = announced(self.own_name.as_deref(), encoded);
        self.ask(Command::Properties(
            announced.map_err(|error| misuse(&error))?,
        ))
    }

    /// Begins to replace the cluster key here and returns the new key's epoch.
    ///
    /// # Errors
    /// `Configuration` for a key that has not 32 bytes, where nothing is sealed, and while another
    /// rotation runs; `Closed` after the membership has ended.
    pub fn install_key(&mut self, key: &[u8]) -> Result<u8, Failure> {
        let key: [u8; KEY_BYTES] = key
            .try_into()
            .map_err(|_| misuse(&Misuse::KeyLength(key.len())))?;
        let rotation = self.runner.shared.status().rotation.clone();
        match rotation {
            None => return Err(misuse(&Misuse::NotSealed)),
            Some(now) if now.runs || now.epoch != self.epoch => {
                return Err(misuse(&Misuse::RotationRuns));
            }
            Some(_) => {}
        }
        let next = self.epoch.wrapping_add(1);
        self.ask(Command::InstallKey(next, key))?;
        self.epoch = next;
        Ok(next)
    }

    /// Leaves for good. Ends in [`End::Left`] once that was told.
    ///
    /// # Errors
    /// `Limit` if too many commands wait for the gossip thread.
    pub fn leave(&mut self) -> Result<(), Failure> {
        match self.ask(Command::Leave) {
            Err(failure) if *failure.kind() == FailureKind::Closed => Ok(()),
            result => result,
        }
    }

    /// A snapshot of the membership, and how many connections it has dialled.
    #[must_use]
    pub fn status(&self) -> (MemberStatus, usize) {
        let mut status = self.runner.shared.status().clone();
        status.stream_output_dropped += self.streams.dropped;
        status.stream_unconnected = self.streams.unconnected;
        (status, self.streams.len())
    }

    /// Takes what has changed since the last call.
    pub fn take_news(&mut self) -> MemberChanges {
        let shared = &self.runner.shared;
        let mut outlet = shared.outlet();
        let news = MemberChanges {
            changes: std::mem::take(&mut outlet.changes).into(),
            end: outlet.end,
        };
        let held = outlet.held;
        drop(outlet);
        if held {
            shared.wake.ring();
        }
        news
    }
}

fn identity(
    node: &NodeSettings,
    bound: SocketAddr,
    settings: MembershipSettings,
) -> Result<Identity, Failure> {
    let reach = match settings.streams_only {
        true => REACH_STREAM,
        false => REACH_DATAGRAM | REACH_STREAM,
    };
    Ok(Identity {
        cluster: node.cluster.clone(),
        name: node.node_id.clone(),
        address: to_wire(told_address(&node.advertise, bound)?),
        reach,
        properties: settings.properties,
        generation: wall_clock_ms(),
        sealing: settings.sealing,
        seed: entropy()?,
    })
}

/// The name others find in a node's certificate, if that does not hold its address.
fn verified_name(node: &NodeSettings, bound: SocketAddr) -> Result<Option<String>, Failure> {
    let Some(tls) = &node.tls else {
        return Ok(None);
    };
    let told = told_address(&node.advertise, bound)?;
    let host = Address::parse(&node.advertise)?.host();
    Ok(tls.name_instead_of(told.ip(), &[&host, &node.node_id]))
}

fn configuration(text: &str) -> Failure {
    Failure::new(FailureKind::Configuration, text)
}

fn parse_seeds(seeds: &[String]) -> Result<Vec<Seed>, Failure> {
    if seeds.len() > SEEDS_MAX {
        let count = seeds.len() as u64;
        return Err(misuse(&Misuse::OutOfRange(
            "seeds",
            count,
            0,
            SEEDS_MAX as u64,
        )));
    }
    seeds.iter().map(|seed| Seed::parse(seed)).collect()
}

fn bind(address: SocketAddr) -> Result<Datagrams, Failure> {
    let what = format!("cannot bind the gossip socket to UDP {address}");
    Datagrams::bind(address).map_err(|error| {
        Failure::os(&what, &error).remedied(
            "open the node on another port, or set transport=\"tcp\" to gossip without UDP",
        )
    })
}

/// Where others reach this member: what its node tells them, looked up once if it is a name.
fn told_address(advertise: &str, bound: SocketAddr) -> Result<SocketAddr, Failure> {
    let found = advertise
        .to_socket_addrs()
        .ok()
        .and_then(|mut found| found.find(|address| address.is_ipv4() == bound.is_ipv4()));
    let told = found.ok_or_else(|| {
        configuration(&format!(
            "the advertised address {advertise:?} has no IP address, which other members need"
        ))
    })?;
    if told.ip().is_unspecified() {
        return Err(configuration(
            "the node listens on a wildcard address: set advertise= to the address that other members should dial",
        ));
    }
    Ok(told)
}
