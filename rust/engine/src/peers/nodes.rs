//! Nodes with their listeners and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use slab::Slab;
use ztransport_proto::external::CodecFactory;
use ztransport_proto::hello::Settings;
use ztransport_proto::protocol::Protocols;
use ztransport_proto::statistics::Statistics as ProtocolStatistics;
use ztransport_proto::table::Role;
use ztransport_tls::{self as tls, Alpn};

use super::claims::Claims;
use super::drain::{Drain, Stage};
use super::events::Events;
use super::handshakes::Handshakes;
use super::listening::Listening;
use super::names::Names;
use crate::address::Address;
use crate::batch::PeerEvent;
use crate::close_reasons::CLOSE_REASONS;
use crate::connections::{Connection, Connections, Ended, TLS_HELLO};
use crate::error::{Failure, FailureKind};
use crate::keys::{ConnectionKey, NodeKey, PeerKey};
use crate::limits::ConnectionLimits;
use crate::node::{Accept, NodeSettings, NodeStatistics};
use crate::os::{Os, Reactor, Socket, SocketFile, Source};
use crate::value::Value;

/// A node that is open.
pub(crate) struct Node {
    pub(crate) key: NodeKey,
    pub(crate) settings: NodeSettings,
    /// The protocol settings that all the node's connections share.
    pub(crate) protocol: Arc<Settings>,
    pub(crate) limits: Arc<ConnectionLimits>,
    /// The names by which peers are verified if their certificates do not contain their addresses.
    pub(crate) names: Names,
    pub(crate) drain: Drain,
    /// The factory for external codecs (gRPC); `None` if the listeners accept only built-in
    /// protocols.
    pub(crate) external: Option<Arc<dyn CodecFactory>>,
    pub(super) accepted_open: usize,
    /// The accepted connections that this node has told their dialers to replace.
    replaced: BTreeSet<ConnectionKey>,
    pub(super) handshakes: Handshakes,
    pub(super) claims: Claims,
    pub(crate) counters: Counters,
    /// Opaque data that the application has attached to this node.
    pub(crate) value: Value,
}

/// A node's counters since it was opened.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    pub(super) accepted: u64,
    pub(crate) dialled: u64,
    pub(crate) tls_reloads: u64,
    pub(crate) undelivered: u64,
    closed: BTreeMap<&'static str, u64>,
    bytes_received: u64,
    bytes_sent: u64,
    turns: u64,
    turn_nanos_max: u64,
    /// The protocol's counters, summed over the node's connections that have ended.
    ended: ProtocolStatistics,
}

/// A listening socket.
pub(super) struct Listener<O: Os> {
    pub(super) socket: O::Socket,
    pub(super) node: u32,
    /// The file to remove when a Unix listener closes.
    file: Option<SocketFile>,
    pub(super) paused: bool,
    /// An accepted socket and its remote IP address, kept here while the node is at its limit of
    /// pending handshakes.
    pub(super) waiting: Option<(O::Socket, Option<IpAddr>)>,
}

/// All nodes and listeners of an engine, and their pending events.
pub(crate) struct Nodes<O: Os> {
    pub(super) nodes: Slab<Node>,
    pub(super) listeners: Slab<Listener<O>>,
    /// The number of nodes whose graceful shutdown (drain) is in progress.
    pub(crate) draining: usize,
    pub(crate) events: Events,
}

impl<O: Os> Nodes<O> {
    pub(crate) fn new() -> Nodes<O> {
        Nodes {
            nodes: Slab::new(),
            listeners: Slab::new(),
            draining: 0,
            events: Events::default(),
        }
    }

    /// Returns the slot of an open node.
    ///
    /// # Errors
    /// `Closed` if the node is closed.
    pub(crate) fn slot_of(&self, key: NodeKey) -> Result<u32, Failure> {
        match self.nodes.get(key.slot as usize) {
            Some(node) if node.key == key => Ok(key.slot),
            _ => Err(Failure::closed()),
        }
    }

    #[inline]
    pub(crate) fn get(&self, slot: u32) -> Option<&Node> {
        self.nodes.get(slot as usize)
    }

    pub(crate) fn get_mut(&mut self, slot: u32) -> Option<&mut Node> {
        self.nodes.get_mut(slot as usize)
    }

    #[inline]
    pub(crate) fn key_of(&self, slot: u32) -> NodeKey {
        self.get(slot).map(|node| node.key).unwrap_or_default()
    }

    /// Returns the stage of a node's drain. A closed node counts as drained.
    #[inline]
    pub(crate) fn stage(&self, slot: u32) -> Stage {
        self.get(slot)
            .map_or(Stage::Drained, |node| node.drain.stage)
    }

    /// Returns the state of a node's drain; `None` if the node is closed.
    #[inline]
    pub(crate) fn drain_of(&self, key: NodeKey) -> Option<&Drain> {
        let node = self.get(key.slot).filter(|node| node.key == key)?;
        Some(&node.drain)
    }

    /// Returns the state of an open node's drain.
    pub(crate) fn drain(&mut self, slot: u32) -> &mut Drain {
        &mut self.nodes[slot as usize].drain
    }

    /// Whether a connection has a call whose handler waits for its node's drain.
    pub(crate) fn is_excused(&self, slot: u32, connection: ConnectionKey) -> bool {
        (self.get(slot)).is_some_and(|node| node.drain.excused_on(connection).next().is_some())
    }

    /// Returns a node's accepted connections that are not established yet.
    pub(crate) fn handshaking(&self, slot: u32) -> Vec<ConnectionKey> {
        (self.get(slot)).map_or_else(Vec::new, |node| node.handshakes.connections().collect())
    }

    /// Records that an accepted connection is about to get a successor.
    pub(crate) fn note_replaced(&mut self, slot: u32, connection: ConnectionKey) {
        if let Some(node) = self.get_mut(slot) {
            node.replaced.insert(connection);
        }
    }

    /// Returns the slab indices of the nodes whose graceful shutdown (drain) is in progress.
    pub(crate) fn draining_slots(&self) -> Vec<u32> {
        let nodes = self.nodes.iter();
        let draining_slots = nodes.filter(|(_, node)| node.is_draining());
        draining_slots.map(|(slot, _)| slot as u32).collect()
    }

    /// Queues an event for the application. For an event that concerns the node and no peer, `peer`
    /// is `PeerKey::default()`.
    pub(crate) fn push_event(&mut self, node: u32, peer: PeerKey, event: PeerEvent) {
        let node = self.key_of(node);
        self.events.push(peer, node, event);
    }

    /// Removes and returns the user data of all nodes and of all queued events.
    pub(crate) fn take_values(&mut self) -> impl Iterator<Item = Value> {
        let queued = self.events.take_values();
        let kept = self.nodes.iter_mut();
        queued.chain(kept.map(|(_, node)| std::mem::take(&mut node.value)))
    }

    pub(crate) fn may_have_grpc_clients(&self) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|(_, node)| node.external.is_some() && node.accepted_open > 0)
    }

    pub(crate) fn note_turn(&mut self, nanos: u64) {
        for (_, node) in &mut self.nodes {
            node.counters.turns += 1;
            node.counters.turn_nanos_max = node.counters.turn_nanos_max.max(nanos);
        }
    }

    // Opening nodes and their listeners.

    /// Validates the settings and adds a node.
    ///
    /// # Errors
    /// `Configuration` if the cluster name, the limits or other settings are invalid.
    pub(crate) fn open(
        &mut self,
        reactor: &mut Reactor<O>,
        settings: NodeSettings,
    ) -> Result<NodeKey, Failure> {
        let checked = settings.limits.validate();
        checked.map_err(|text| Failure::new(FailureKind::Configuration, text.to_string()))?;
        check_cluster(&settings.cluster)?;
        settings.check()?;
        let serial = reactor.next_serial();
        let entry = self.nodes.vacant_entry();
        let key = NodeKey {
            slot: entry.key() as u32,
            serial,
        };
        entry.insert(Node::new(key, settings, reactor.os.seed()));
        Ok(key)
    }

    /// Removes a node and returns its user data.
    pub(crate) fn remove(&mut self, slot: u32) -> Value {
        let node = self.nodes.remove(slot as usize);
        if node.is_draining() {
            self.draining -= 1;
        }
        node.value
    }

    /// Listens on `address` and returns it with the port that was bound.
    ///
    /// # Errors
    /// `AddressInUse`; `Configuration` if the address is unusable, the node lacks a certificate for
    /// TLS, or `connections_max` is 0.
    pub(crate) fn listen(
        &mut self,
        reactor: &Reactor<O>,
        slot: u32,
        address: &str,
        reuse_port: bool,
    ) -> Result<String, Failure> {
        self.check_can_listen(slot)?;
        let listening = Listening::on(&reactor.os, address, reuse_port)?;
        self.accept_from(reactor, slot, listening)
    }

    /// Adopts a listening socket, and returns its address.
    ///
    /// # Errors
    /// `Configuration` if the node lacks a certificate for TLS, or `connections_max` is 0.
    pub(crate) fn accept_from(
        &mut self,
        reactor: &Reactor<O>,
        slot: u32,
        listening: Listening<O>,
    ) -> Result<String, Failure> {
        self.check_can_listen(slot)?;
        let (socket, file, bound) = (listening.socket, listening.file, listening.address);
        let index = self.listeners.insert(Listener {
            socket,
            node: slot,
            file,
            paused: false,
            waiting: None,
        });
        let source = Source::Listener(index as u32);
        let added = reactor.os.add(&self.listeners[index].socket, source, false);
        added.map_err(|error| Failure::listening(&bound, &error))?;
        self.nodes[slot as usize].advertise(&bound);
        Ok(bound)
    }

    fn check_can_listen(&self, slot: u32) -> Result<(), Failure> {
        if self.stage(slot) != Stage::Open {
            return Err(Failure::draining().with_remedy("open a new node to listen again"));
        }
        // A node that only dials may have this limit at 0.
        if self.nodes[slot as usize].limits.connections_max == 0 {
            let text = "connections_max is 0, so no peer could connect: choose at least 1";
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        let settings = &self.nodes[slot as usize].settings;
        let needs_chain = settings.accepts() != Accept::Plaintext;
        match &settings.tls {
            Some(tls) if needs_chain && !tls.can_listen() => Err(Failure::new(
                FailureKind::Configuration,
                "to listen with TLS a node needs a certificate chain and its private key",
            )),
            _ => Ok(()),
        }
    }

    /// Replaces a node's TLS material, and checks its connections again. Returns the number of those
    /// that were closed because their certificates are revoked.
    ///
    /// # Errors
    /// `Configuration` if the node has no TLS, or if it listens and `material` has no certificate.
    pub(crate) fn reload_tls(
        &mut self,
        connections: &mut Connections<O>,
        slot: u32,
        material: Arc<tls::Material>,
    ) -> Result<usize, Failure> {
        let is_listening = self.is_listening(slot);
        let entry = &mut self.nodes[slot as usize];
        let needs_chain = entry.settings.accepts() != Accept::Plaintext && is_listening;
        let refuse = |text| Err(Failure::new(FailureKind::Configuration, text));
        if entry.settings.tls.is_none() {
            return refuse("this node was opened without TLS: there is nothing to reload");
        }
        if needs_chain && !material.can_listen() {
            return refuse("a node that listens needs a certificate chain and its private key");
        }
        let material = Arc::clone(entry.settings.tls.insert(material));
        entry.counters.tls_reloads += u64::from(!material.is_partial());
        connections.reactor.refresh_clock();
        Ok(connections.recheck(&connections.of_node(slot), &material))
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = &O::Socket> {
        self.listeners.iter().flat_map(|(_, listener)| {
            let waiting = listener.waiting.iter().map(|(socket, _)| socket);
            waiting.chain([&listener.socket])
        })
    }

    pub(crate) fn is_listening(&self, slot: u32) -> bool {
        let mut listeners = self.listeners.iter();
        listeners.any(|(_, listener)| listener.node == slot)
    }

    /// The IP address a node listens on.
    pub(crate) fn listening_ip(&self, slot: u32) -> Option<std::net::SocketAddr> {
        let listeners = self.listeners.iter().map(|(_, listener)| listener);
        let mut own = listeners.filter(|listener| listener.node == slot);
        own.find_map(|listener| listener.socket.local_ip())
    }

    pub(crate) fn close_listeners(&mut self, reactor: &Reactor<O>, node: u32) {
        self.listeners.retain(|_, listener| {
            if listener.node == node {
                reactor.os.remove(&listener.socket);
                listener.socket.stop_listening();
                if let Some(file) = &listener.file {
                    file.remove();
                }
            }
            listener.node != node
        });
    }

    // Counting a node's connections and traffic.

    pub(super) fn count_closed(&mut self, node: u32, reason: &'static str) {
        if let Some(node) = self.nodes.get_mut(node as usize) {
            node.count_closed(reason);
        }
    }

    /// Adds a closed connection to its node's counters. A refused inbound connection is also
    /// reported as an event, because the listening side has no call that could return the error.
    pub(crate) fn note_end(&mut self, ended: &Ended) {
        if let Some(error) = ended
            .failure
            .as_ref()
            .filter(|error| is_refusal(ended, error))
        {
            let error = error.clone();
            self.push_event(ended.node, PeerKey::default(), PeerEvent::Refused { error });
        }
        let Some(node) = self.nodes.get_mut(ended.node as usize) else {
            return;
        };
        if ended.role == Role::Acceptor {
            node.accepted_open -= 1;
            node.replaced.remove(&ended.connection);
            node.claims.remove(ended.connection);
            if !ended.is_established {
                node.handshakes.end(ended.connection, ended.source, None);
            }
        }
        if ended.was_connecting {
            return;
        }
        node.count_closed(ended.label);
        node.counters.bytes_received += ended.bytes_received;
        node.counters.bytes_sent += ended.bytes_sent;
        if let Some(statistics) = &ended.statistics {
            node.counters.ended.merge(statistics);
        }
    }

    /// The counters of a node, those of its open connections included.
    pub(crate) fn statistics(&self, connections: &Connections<O>, slot: u32) -> NodeStatistics {
        let node = &self.nodes[slot as usize];
        let counters = &node.counters;
        let mut statistics = NodeStatistics {
            handshaking: node.handshakes.count(),
            accepted: counters.accepted,
            dialled: counters.dialled,
            tls_reloads: counters.tls_reloads,
            undelivered: counters.undelivered,
            possibly_lost: counters.ended.unconfirmed,
            closed: counters.closed.clone(),
            bytes_received: counters.bytes_received,
            bytes_sent: counters.bytes_sent,
            turns: counters.turns,
            turn_nanos_max: counters.turn_nanos_max,
            protocol: counters.ended,
            ..NodeStatistics::default()
        };
        for conn in connections.iter().filter(|conn| conn.node == slot) {
            add_counts(&mut statistics, conn);
        }
        statistics
    }
}

impl Node {
    fn new(key: NodeKey, settings: NodeSettings, instance: u64) -> Node {
        Node {
            key,
            protocol: Arc::new(protocol(&settings, instance)),
            limits: Arc::new(settings.connection_limits.clone()),
            settings,
            names: Names::default(),
            external: None,
            drain: Drain::default(),
            accepted_open: 0,
            replaced: BTreeSet::new(),
            handshakes: Handshakes::default(),
            claims: Claims::default(),
            counters: Counters::default(),
            value: Value::default(),
        }
    }

    fn is_draining(&self) -> bool {
        !matches!(self.drain.stage, Stage::Open | Stage::Drained)
    }

    /// Whether `connections_max` is reached. A connection that is being replaced leaves its place to
    /// its successor, so at most twice as many are open.
    pub(super) fn is_full(&self) -> bool {
        let count_max = self.limits.connections_max;
        self.accepted_open - self.replaced.len().min(count_max) >= count_max
    }

    /// Returns the ALPN policy and the protocols that the node's listeners accept. A node that
    /// accepts Zeebe's protocol cannot require ALPN, because Zeebe's dialers do not send it.
    pub(super) fn protocols(&self) -> (Alpn, Protocols) {
        let zeebe = &self.settings.zeebe;
        let zeebe = zeebe.is_accepted.then_some(zeebe.compression);
        let alpn = match (zeebe.is_some(), self.external.is_some()) {
            (false, false) => return (Alpn::Expected, Protocols::Zt),
            (true, false) => Alpn::MayBeAbsent,
            (false, true) => Alpn::OrHttp2,
            (true, true) => Alpn::Any,
        };
        (alpn, Protocols::Any(zeebe, self.external.clone()))
    }

    /// Fills in the node's advertised address from the address that a listener has bound. An empty
    /// advertised address is replaced entirely, and one with port 0 gets the bound port.
    fn advertise(&mut self, bound: &str) {
        let advertised = &mut self.settings.advertise;
        if advertised.is_empty() {
            bound.clone_into(advertised);
        } else if let Some(host) = advertised.strip_suffix(":0")
            && let Ok(Address::Ip(bound)) = Address::parse(bound)
        {
            *advertised = format!("{host}:{}", bound.port());
        }
        self.protocol = Arc::new(protocol(&self.settings, self.protocol.instance));
    }

    pub(super) fn count_closed(&mut self, reason: &'static str) {
        debug_assert!(CLOSE_REASONS.contains(reason), "{reason} is not listed");
        *self.counters.closed.entry(reason).or_insert(0) += 1;
    }
}

fn protocol(settings: &NodeSettings, instance: u64) -> Settings {
    Settings {
        cluster: settings.cluster.clone(),
        node_id: settings.node_id.clone(),
        // Port 0 is a placeholder for the bound port, so advertise nothing until the node listens.
        advertise: match settings.advertise.ends_with(":0") {
            true => String::new(),
            false => settings.advertise.clone(),
        },
        roles: settings.roles.clone(),
        instance,
        limits: settings.limits.clone(),
    }
}

/// Whether an inbound connection ended in a way that is reported as `PeerEvent::Refused`. Port
/// probes, which send nothing, are not reported.
fn is_refusal(ended: &Ended, error: &Failure) -> bool {
    ended.role == Role::Acceptor
        && !ended.was_port_probe
        && match error.kind() {
            FailureKind::Tls(_) | FailureKind::TlsPeer | FailureKind::WrongCluster => true,
            FailureKind::Closed | FailureKind::ShuttingDown => false,
            _ => !ended.is_established,
        }
}

fn add_counts<O: Os>(statistics: &mut NodeStatistics, conn: &Connection<O>) {
    statistics.connections += 1;
    if conn.identity().is_plain() {
        let hello = conn.hello().filter(|hello| !hello.node_id.is_empty());
        let name = hello.map_or_else(|| conn.address(), |hello| hello.node_id.clone());
        *statistics.plaintext_connections.entry(name).or_insert(0) += 1;
    }
    statistics.bytes_received += conn.bytes_received;
    statistics.bytes_sent += conn.bytes_sent;
    if let Some(codec) = &conn.codec {
        statistics.protocol.merge(&codec.statistics());
    }
}

/// Refuses a cluster name whose Zeebe preamble, a hash of the name, looks like the start of TLS or
/// ZT/1. Listeners detect the protocol from those first bytes.
fn check_cluster(cluster: &str) -> Result<(), Failure> {
    let bytes = ztransport_proto::zeebe::preamble(cluster);
    if bytes.starts_with(&TLS_HELLO) || bytes == ztransport_proto::frame::PREFACE[..4] {
        let text = format!(
            "the cluster name {cluster:?} cannot be distinguished from another protocol's first bytes: choose another name"
        );
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    Ok(())
}
