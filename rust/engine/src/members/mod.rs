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

pub use gossip::{
    End, GOSSIP_SUBJECT, MemberRecord, MemberStatus, MembershipSettings, NAME_PROPERTY,
};

use crate::address::Address;
use crate::batch::{Batch, PeerEvent};
use crate::connections::Connections;
use crate::error::{Failure, FailureKind};
use crate::keys::PeerKey;
use crate::node::NodeSettings;
use crate::os::{Os, Reactor, Source, entropy, wall_clock_ms};
use crate::peers::{Nodes, Peers};
use gossip::{
    Command, Datagrams, Driver, Runner, Seed, Shared, advertised_name, misuse, to_wire,
    with_own_name,
};
use streams::GossipConnections;

/// The membership changes since the last call of `Member::take_changes`.
#[derive(Debug, Default)]
pub struct MemberChanges {
    /// The new record of each member that changed, in the order of the changes.
    pub changes: Vec<MemberRecord>,
    /// The reason for which the membership has ended, if it has.
    pub end: Option<End>,
}

/// The membership of each node that has one, by the node's slab index.
#[derive(Default)]
pub(crate) struct Members(HashMap<u32, Member>);

impl Members {
    /// Joins a listening node to its cluster's membership, and starts its gossip thread.
    ///
    /// # Errors
    /// As for [`Engine::open_membership`](crate::Engine::open_membership).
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
        let properties = with_own_name(own_name.as_deref(), identity.properties);
        identity.properties = properties.map_err(|error| misuse(&error))?;
        let gossip = gossip_node::Node::new(protocol, &identity, shared.now());
        let driver = Driver::new(gossip.map_err(|error| misuse(&error))?, streams_only);
        let socket = match streams_only {
            true => None,
            false => Some(bind(bound)?),
        };
        let resolves = seeds.iter().any(|seed| seed.name.is_some());
        let runner = Runner::start(driver, socket, resolves, shared);
        let runner = runner.map_err(|error| Failure::os("no thread for gossip", &error))?;
        let loop_notifier = runner.shared.loop_notifier.as_fd();
        let added = reactor.os.add_notifier(loop_notifier, Source::Gossip(slot));
        added.map_err(|error| Failure::os("cannot wait for gossip", &error))?;
        let known = Seed::known(&seeds);
        // If no seed is resolved yet, delay the join: an empty list would mean that this member
        // starts a cluster alone.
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
            streams: GossipConnections::new(reactor.now()),
            own_name,
            epoch,
        };
        self.0.insert(slot, member);
        Ok(())
    }

    /// Returns the membership of the node in `slot`.
    ///
    /// # Errors
    /// `Configuration` if the node is not a member, or in a forked child.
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

    /// Applies the result of the name lookup that `PeerEvent::ResolveSeed` requested.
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
        let mut has_changed = false;
        for seed in &mut member.seeds {
            let name = seed.name.as_ref();
            if let Some((_, port)) = name.filter(|(name, _)| name == host) {
                let found = addresses.iter().map(|ip| SocketAddr::new(ip.ip(), *port));
                let found: Vec<SocketAddr> = found.collect();
                for address in &found {
                    node.names.looked_up(*address, host);
                }
                has_changed |= seed.learn(&found);
            }
        }
        if has_changed {
            let known = Seed::known(&member.seeds);
            member.runner.shared.command(Command::Seeds(known));
        }
    }

    /// Stops a membership without notifying the other members, who declare it dead unless it has
    /// left first. Returns the peers that it had dialled for gossip.
    pub(crate) fn close<O: Os>(&mut self, reactor: &Reactor<O>, slot: u32) -> Vec<PeerKey> {
        let Some(member) = self.0.remove(&slot) else {
            return Vec::new();
        };
        reactor
            .os
            .remove_notifier(member.runner.shared.loop_notifier.as_fd());
        member.streams.peers()
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = RawFd> {
        let open = self
            .0
            .values()
            .filter_map(|member| member.runner.socket.upgrade());
        open.map(|socket| socket.as_fd().as_raw_fd())
    }

    /// Records for every membership's lag monitor that the event loop is running.
    pub(crate) fn note_loop_alive(&self) {
        for member in self.0.values() {
            member.runner.shared.note_loop_alive();
        }
    }

    /// Handles a notification from a gossip thread: sends its datagrams over connections, and
    /// queues its events for the application. Returns the peers that were dialled for gossip and
    /// are now idle, for the caller to close.
    pub(crate) fn handle_notification<O: Os>(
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
        shared.loop_notifier.acknowledge();
        shared.note_loop_alive();
        let mut to_loop = shared.to_loop();
        let datagrams = std::mem::take(&mut to_loop.streams);
        for (address, name) in to_loop.changes.iter().map(advertised_name) {
            node.names.learn(address, name);
        }
        let resolve = std::mem::take(&mut to_loop.resolve);
        let has_changed = std::mem::take(&mut to_loop.has_changed) || to_loop.end.is_some();
        drop(to_loop);
        for datagram in datagrams {
            member
                .streams
                .send(connections, nodes, peers, slot, datagram);
        }
        if resolve {
            let names = member.seeds.iter().filter_map(|seed| seed.name.clone());
            for (host, port) in names {
                let event = PeerEvent::ResolveSeed { host, port };
                nodes.push_event(slot, PeerKey::default(), event);
            }
        }
        if has_changed {
            nodes.push_event(slot, PeerKey::default(), PeerEvent::Members);
        }
        member.streams.idle(connections.reactor.now())
    }

    /// Sends the gossip datagrams that were queued for a peer that has just connected.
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

    /// Drops the gossip datagrams that were queued for a removed peer.
    pub(crate) fn peer_gone(&mut self, slot: u32, peer: PeerKey) {
        if let Some(member) = self.0.get_mut(&slot) {
            member.streams.forget(peer);
        }
    }

    /// Moves gossip datagrams from a batch to the node's gossip thread, so that the application
    /// never sees them.
    pub(crate) fn take_gossip<O: Os>(
        &self,
        connections: &mut Connections<O>,
        slot: u32,
        batch: &mut Batch,
    ) {
        if self.0.is_empty() {
            return;
        }
        if let Some(member) = self.0.get(&slot) {
            member.take_gossip(connections, batch);
        }
    }
}

/// A node's membership of its cluster.
pub struct Member {
    runner: Runner,
    seeds: Vec<Seed>,
    streams: GossipConnections,
    /// The name by which other members verify our certificate, if it does not contain our IP
    /// address.
    own_name: Option<String>,
    /// The epoch of the newest cluster key installed through this handle.
    epoch: u8,
}

impl Member {
    fn send_command(&self, command: Command) -> Result<(), Failure> {
        if self.runner.shared.to_loop().end.is_some() {
            return Err(misuse(&Misuse::Departed));
        }
        if self.runner.shared.command(command) {
            return Ok(());
        }
        let text = "the gossip thread's command queue is full (commands_max)";
        Err(Failure::new(FailureKind::Limit("commands_max"), text))
    }

    /// Replaces this member's properties with `encoded`, and gossips them to the cluster.
    ///
    /// # Errors
    /// `Configuration` for invalid properties; `Closed` after the membership has ended.
    pub fn update_properties(&mut self, encoded: Vec<u8>) -> Result<(), Failure> {
        let checked = Properties::new(&encoded).map(|_| ());
        checked.map_err(|error| misuse(&Misuse::Properties(error.0)))?;
        let encoded = with_own_name(self.own_name.as_deref(), encoded);
        self.send_command(Command::Properties(
            encoded.map_err(|error| misuse(&error))?,
        ))
    }

    /// Starts rotating the cluster key on this member, and returns the new key's epoch.
    ///
    /// # Errors
    /// `Configuration` if the key is not 32 bytes long, gossip is not encrypted, or another
    /// rotation is in progress; `Closed` after the membership has ended.
    pub fn install_key(&mut self, key: &[u8]) -> Result<u8, Failure> {
        let key: [u8; KEY_BYTES] = key
            .try_into()
            .map_err(|_| misuse(&Misuse::KeyLength(key.len())))?;
        let rotation = self.runner.shared.status().rotation.clone();
        match rotation {
            None => return Err(misuse(&Misuse::NotSealed)),
            Some(now) if now.in_progress || now.epoch != self.epoch => {
                return Err(misuse(&Misuse::RotationInProgress));
            }
            Some(_) => {}
        }
        let next = self.epoch.wrapping_add(1);
        self.send_command(Command::InstallKey(next, key))?;
        self.epoch = next;
        Ok(next)
    }

    /// Leaves the cluster permanently. The membership ends with [`End::Left`] once that has been
    /// announced.
    ///
    /// # Errors
    /// `Limit` if the gossip thread's command queue is full.
    pub fn leave(&mut self) -> Result<(), Failure> {
        match self.send_command(Command::Leave) {
            Err(failure) if *failure.kind() == FailureKind::Closed => Ok(()),
            result => result,
        }
    }

    /// Returns a snapshot of the membership, and the number of connections that it has dialled.
    #[must_use]
    pub fn status(&self) -> (MemberStatus, usize) {
        let mut status = self.runner.shared.status().clone();
        status.stream_output_dropped += self.streams.dropped;
        status.stream_unconnected = self.streams.unconnected;
        (status, self.streams.len())
    }

    /// Returns the membership changes since the last call.
    pub fn take_changes(&mut self) -> MemberChanges {
        let shared = &self.runner.shared;
        let mut to_loop = shared.to_loop();
        let changes = MemberChanges {
            changes: std::mem::take(&mut to_loop.changes).into(),
            end: to_loop.end,
        };
        let held = to_loop.held;
        drop(to_loop);
        if held {
            shared.thread_notifier.notify();
        }
        changes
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
        address: to_wire(advertised_address(&node.advertise, bound)?),
        reach,
        properties: settings.properties,
        generation: wall_clock_ms(),
        sealing: settings.sealing,
        seed: entropy()?,
    })
}

/// Returns the name by which other members must verify the node's certificate; `None` without TLS,
/// or if the certificate contains the node's IP address.
fn verified_name(node: &NodeSettings, bound: SocketAddr) -> Result<Option<String>, Failure> {
    let Some(tls) = &node.tls else {
        return Ok(None);
    };
    let advertised = advertised_address(&node.advertise, bound)?;
    let host = Address::parse(&node.advertise)?.host();
    Ok(tls.verifiable_name(advertised.ip(), &[&host, &node.node_id]))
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
        Failure::os(&what, &error).with_remedy(
            "open the node on another port, or set transport=\"tcp\" to gossip without UDP",
        )
    })
}

/// Returns the IP address at which other members reach this one: the node's advertised address,
/// resolved once if it is a host name.
fn advertised_address(advertise: &str, bound: SocketAddr) -> Result<SocketAddr, Failure> {
    let found = advertise
        .to_socket_addrs()
        .ok()
        .and_then(|mut found| found.find(|address| address.is_ipv4() == bound.is_ipv4()));
    let advertised = found.ok_or_else(|| {
        configuration(&format!(
            "the advertised address {advertise:?} has no IP address, which other members need"
        ))
    })?;
    if advertised.ip().is_unspecified() {
        return Err(configuration(
            "the node listens on a wildcard address: set advertise= to the address that other members should dial",
        ));
    }
    Ok(advertised)
}
