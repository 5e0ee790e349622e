//! The engine's peers. A dialled peer keeps its key while its connections change. It may have a
//! current connection, one that is being dialled, and replaced ones that are finishing their calls.
//! An accepted peer has exactly one connection.

mod accept;
mod claims;
mod dial;
mod drain;
mod events;
mod handshakes;
mod listening;
mod names;
mod nodes;
mod pacing;

use std::collections::{HashMap, VecDeque};

use slab::Slab;
use ztransport_proto::Codec;
use ztransport_proto::event::Body;
use ztransport_proto::fault::Retry;
use ztransport_proto::limits::METADATA_BYTES_INITIAL;

pub(crate) use claims::{check_claim, record_claim};
pub use dial::{DialOptions, Protocol};
pub(crate) use drain::{Drain, Stage};
pub(crate) use events::Former;
pub use listening::Listening;
pub(crate) use nodes::Nodes;

use crate::address::Address;
use crate::batch::PeerEvent;
use crate::connections::{Connection, Connections, Ended, Graceful};
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{ConnectionKey, PeerKey};
use crate::limits::PEERS_MAX;
use crate::node::{PeerInfo, PeerStatistics};
use crate::os::Os;
use crate::value::Value;
use dial::{Attempt, Dial};
use pacing::DialQueue;

/// A peer and its connections.
pub(crate) struct Peer {
    key: PeerKey,
    pub(crate) node: u32,
    /// The connection on which new calls start.
    pub(crate) current: Option<ConnectionKey>,
    /// Replaced connections that are still finishing their calls.
    former: Vec<ConnectionKey>,
    /// The dialling state; `None` for an accepted peer.
    dial: Option<Dial>,
    /// Whether the application has closed the peer.
    is_closed: bool,
    /// Whether a replaced connection may still have undelivered one-way messages. New messages on
    /// the same subjects must wait for them.
    awaits_former_delivery: bool,
    /// The message size limit of the last connection, which outlasts it for the calls that queue.
    pub(crate) message_bytes_max: u32,
    redials: u64,
    /// One-way messages sent on connections that ended before the peer confirmed them.
    unconfirmed: u64,
    /// The event to deliver once the peer's last connection has ended.
    final_event: Option<PeerEvent>,
    /// Opaque data that the application has attached to this peer.
    value: Value,
}

impl Peer {
    /// Whether the peer was dialled as a gRPC server.
    #[inline]
    pub(crate) fn is_grpc_server(&self) -> bool {
        (self.dial.as_ref()).is_some_and(|dial| dial.protocol == Protocol::Grpc)
    }

    /// Whether the peer was dialled for gossip.
    pub(crate) fn is_for_gossip(&self) -> bool {
        (self.dial.as_ref()).is_some_and(|dial| dial.protocol.is_gossip())
    }

    /// Returns the peer's established connections.
    pub(crate) fn connections(&self) -> impl Iterator<Item = ConnectionKey> {
        self.former.iter().copied().chain(self.current)
    }

    /// Makes `next` the connection on which new calls start, and returns the previous one.
    fn make_current<O: Os>(
        &mut self,
        connections: &Connections<O>,
        next: ConnectionKey,
    ) -> Option<ConnectionKey> {
        let conn = connections.get(next);
        self.message_bytes_max = conn.map_or(0, Connection::peer_message_bytes_max);
        self.current.replace(next)
    }

    /// Returns the reason if the peer will never take a new call or message again. Its connection
    /// may stay open for as long as a stream runs, so they must fail instead of waiting.
    pub(crate) fn refusal<O: Os>(&self, connections: &Connections<O>) -> Option<Refusal> {
        if self.is_closed {
            return Some(Refusal::NoPeer);
        }
        let stays =
            (self.dial.as_ref()).is_some_and(|dial| dial.is_pooled || dial.awaits_successor);
        let conn = self.current.and_then(|current| connections.get(current));
        let is_ending = !stays && conn.is_some_and(Connection::is_ending);
        (is_ending || self.final_event.is_some()).then_some(Refusal::Draining)
    }

    /// Returns the connection on which a one-way message on `subject` can be sent in order.
    #[inline(always)]
    fn connection_for<O: Os>(
        &self,
        connections: &Connections<O>,
        subject: &str,
    ) -> Option<ConnectionKey> {
        if self.awaits_former_delivery {
            let mut former = self.former.iter().filter_map(|key| connections.get(*key));
            if let Some(conn) = former.find(|conn| !conn.has_delivered_on(subject)) {
                return (conn.is_goaway_deferred() && !conn.has_hung_up).then_some(conn.key);
            }
        }
        let conn = connections.get(self.current?)?;
        conn.accepts_new_calls().then_some(conn.key)
    }
}

/// A peer that is permanently closed.
pub(crate) struct Gone {
    pub(crate) peer: PeerKey,
    pub(crate) node: u32,
    /// The peer's final event.
    pub(crate) event: PeerEvent,
}

/// All peers of an engine.
#[derive(Default)]
pub(crate) struct Peers {
    peers: Slab<Peer>,
    /// The peers that `connect` calls share, by node index and `Dial::pool_name`.
    pool: HashMap<(u32, String), PeerKey>,
    pub(crate) dials: DialQueue,
    /// Removed peers, queued until `Turn::settle` fails their calls and reports them.
    pub(crate) gone: VecDeque<Gone>,
}

impl Peers {
    #[inline]
    pub(crate) fn get(&self, key: PeerKey) -> Result<&Peer, Refusal> {
        let peer = self.peers.get(key.slot as usize);
        peer.filter(|peer| peer.key == key).ok_or(Refusal::NoPeer)
    }

    fn get_mut(&mut self, key: PeerKey) -> Option<&mut Peer> {
        let peer = self.peers.get_mut(key.slot as usize);
        peer.filter(|peer| peer.key == key)
    }

    /// Returns the user data of a peer.
    pub(crate) fn value(&mut self, key: PeerKey) -> Option<&mut Value> {
        self.get_mut(key).map(|peer| &mut peer.value)
    }

    pub(crate) fn take_values(&mut self) -> impl Iterator<Item = Value> {
        self.peers
            .iter_mut()
            .map(|(_, peer)| std::mem::take(&mut peer.value))
    }

    fn dial_mut(&mut self, key: PeerKey) -> Option<&mut Dial> {
        self.get_mut(key)?.dial.as_mut()
    }

    pub(crate) fn of_node(&self, node: u32) -> Vec<PeerKey> {
        let own = self.peers.iter().filter(|(_, peer)| peer.node == node);
        own.map(|(_, peer)| peer.key).collect()
    }

    /// Returns the pooled peers of a node, in arbitrary order.
    pub(crate) fn pooled_by(&self, node: u32) -> Vec<PeerKey> {
        let own = self.pool.iter().filter(|((owner, _), _)| *owner == node);
        own.map(|(_, peer)| *peer).collect()
    }

    /// Returns the ZT/1 peer that a node's `connect` calls for `address` share, if there is one.
    pub(crate) fn pooled(&self, node: u32, address: String) -> Option<PeerKey> {
        self.pool.get(&(node, address)).copied()
    }

    /// Returns the peer that `connect` would share, without dialling.
    pub(crate) fn shared(
        &self,
        node: u32,
        address: &str,
        options: &DialOptions<'_>,
    ) -> Option<PeerKey> {
        self.pooled(
            node,
            Dial::new(Address::parse(address).ok()?, options).pool_name(),
        )
    }

    /// Returns the connection on which new calls to a peer may start.
    ///
    /// # Errors
    /// `NoPeer`; `WouldBlock` while the peer has no such connection.
    #[inline]
    pub(crate) fn open_connection<O: Os>(
        &self,
        connections: &Connections<O>,
        key: PeerKey,
    ) -> Result<ConnectionKey, Refusal> {
        let current = self.get(key)?.current.ok_or(Refusal::WouldBlock)?;
        let conn = connections
            .get(current)
            .filter(|conn| conn.accepts_new_calls());
        conn.map(|conn| conn.key).ok_or(Refusal::WouldBlock)
    }

    /// Sends a one-way message.
    ///
    /// # Errors
    /// `WouldBlock` without credit, buffer space or a connection, or while a replaced connection is
    /// still delivering messages on `subject`; else that of [`Peer::refusal`].
    // Always inlined: passing these arguments through a call adds 3 % to the instructions of a
    // one-way message.
    #[inline(always)]
    pub(crate) fn send<O: Os>(
        &self,
        connections: &mut Connections<O>,
        key: PeerKey,
        subject: &str,
        body: Body<'_>,
        metadata: &[u8],
    ) -> Result<(), Refusal> {
        let peer = self.get(key)?;
        connections.check_hangups();
        let sent = match peer.connection_for(connections, subject) {
            Some(connection) => connections.command(connection, |codec, _| {
                let number = codec.subject(subject)?;
                codec.send(number, body, metadata)
            }),
            None => Err(Refusal::WouldBlock),
        };
        sent.map_err(|refusal| peer.refusal(connections).unwrap_or(refusal))
    }

    // Adding peers.

    fn add(&mut self, serial: u32, node: u32, dial: Option<Dial>) -> Option<PeerKey> {
        if self.peers.len() >= PEERS_MAX {
            return None;
        }
        let entry = self.peers.vacant_entry();
        let key = PeerKey {
            slot: entry.key() as u32,
            serial,
        };
        entry.insert(Peer {
            key,
            node,
            current: None,
            former: Vec::new(),
            dial,
            is_closed: false,
            awaits_former_delivery: false,
            message_bytes_max: 0,
            redials: 0,
            unconfirmed: 0,
            final_event: None,
            value: Value::default(),
        });
        Some(key)
    }

    /// Creates the peer for an accepted connection whose HELLO has arrived. Returns `None` at
    /// `PEERS_MAX`.
    pub(crate) fn accept<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        node: u32,
        connection: ConnectionKey,
    ) -> Option<PeerKey> {
        let key = self.add(connections.reactor.next_serial(), node, None)?;
        self.peers[key.slot as usize].make_current(connections, connection);
        Some(key)
    }

    /// Returns the pooled peer for `address`, or creates a peer and starts to dial.
    ///
    /// # Errors
    /// `Configuration` for a malformed address, or a `server_name` without TLS; `ShuttingDown` if
    /// the node is draining, except for gossip; `Limit` at `PEERS_MAX`.
    pub(crate) fn connect<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        slot: u32,
        address: &str,
        options: &DialOptions<'_>,
    ) -> Result<PeerKey, Failure> {
        let address = Address::parse(address)?;
        let node = nodes.get(slot).ok_or_else(Failure::closed)?;
        let is_for_tls = options.server_name.is_some() && options.protocol != Protocol::Grpc;
        if is_for_tls && node.settings.dials_with().is_none() {
            let text = "a server_name needs TLS, and this node dials in plaintext";
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        if node.drain.stage > Stage::Serving && !options.protocol.is_gossip() {
            return Err(Failure::draining());
        }
        let dial = Dial::new(address, options);
        let name = (slot, dial.pool_name());
        if let Some(&peer) = self.pool.get(&name).filter(|_| options.is_pooled) {
            self.redial_early(connections, peer);
            return Ok(peer);
        }
        let key = self.add(connections.reactor.next_serial(), slot, Some(dial));
        let key = key.ok_or_else(|| {
            let text = format!("{PEERS_MAX} peers exist");
            Failure::new(FailureKind::Limit("peers_max"), text)
        })?;
        if options.is_pooled {
            self.pool.insert(name, key);
        }
        self.begin(connections, nodes, key);
        Ok(key)
    }

    // Handling a peer's connections as they are established, replaced and lost.

    /// Makes a newly established connection the peer's current one, and abandons the dials to the
    /// host's other addresses. A previous connection shuts down gracefully. It finishes its running
    /// calls, and delivers its one-way messages before any on the same subject is sent on the new
    /// one.
    pub(crate) fn up<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        key: PeerKey,
        next: ConnectionKey,
    ) {
        if let Some(race) = self.dial_mut(key).and_then(Dial::race_mut) {
            race.in_flight.retain(|racing| *racing != next);
        }
        self.drop_attempt(connections, key);
        let Some(peer) = self.get_mut(key) else {
            return;
        };
        if let Some(dial) = &mut peer.dial {
            (dial.was_up, dial.failures) = (true, 0);
            dial.last_failure = None;
            if dial.is_renewed {
                let hello = connections.get(next).and_then(Connection::hello);
                dial.node_id = hello.map(|hello| hello.node_id.clone());
            }
        }
        let Some(former) = peer.make_current(connections, next) else {
            return;
        };
        peer.former.push(former);
        connections.shut_down(former, Graceful::Replaced);
        peer.awaits_former_delivery |= connections
            .get(former)
            .is_some_and(|conn| !conn.has_delivered());
    }

    /// Rechecks whether the peer's replaced connections have delivered all one-way messages, after
    /// one of them received input or ended. Returns `true` if sends were being held back and should
    /// be retried.
    pub(crate) fn update_send_order<O: Os>(
        &mut self,
        connections: &Connections<O>,
        key: PeerKey,
    ) -> bool {
        let Some(peer) = self.get_mut(key).filter(|peer| peer.awaits_former_delivery) else {
            return false;
        };
        let has_all = |former: &ConnectionKey| {
            connections
                .get(*former)
                .is_none_or(Connection::has_delivered)
        };
        peer.awaits_former_delivery = !peer.former.iter().all(has_all);
        true
    }

    /// Starts to dial a replacement for `connection`, if that is the peer's current one. Returns
    /// whether a replacement has come or will come.
    pub(crate) fn replace<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
        connection: ConnectionKey,
    ) -> bool {
        if (self.get(key)).is_ok_and(|peer| peer.current != Some(connection)) {
            return true;
        }
        let will_redial = self.will_redial(connections, nodes, key);
        let is_idle = |dial: &mut Dial| matches!(dial.attempt, Attempt::Idle);
        if will_redial && self.dial_mut(key).is_some_and(is_idle) {
            self.begin(connections, nodes, key);
        }
        will_redial
    }

    /// Whether the successor `next` of a renewed peer's connection has reached another node. Such a
    /// peer stands for one node, whereas a pooled one stands for an address.
    pub(crate) fn is_another_node<O: Os>(&self, key: PeerKey, next: &Connection<O>) -> bool {
        let dial = self.get(key).ok().and_then(|peer| peer.dial.as_ref());
        let names = (dial.and_then(|dial| dial.node_id.as_ref())).zip(next.hello());
        names.is_some_and(|(known, next)| *known != next.node_id)
    }

    /// Updates a peer after one of its connections has ended: a replaced one, the current one, or
    /// one that was still being dialled.
    pub(crate) fn ended<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
        ended: &Ended,
    ) {
        let Some(peer) = self.get_mut(key) else {
            return;
        };
        peer.unconfirmed += ended.unconfirmed;
        if let Some(index) = peer
            .former
            .iter()
            .position(|former| *former == ended.connection)
        {
            peer.former.swap_remove(index);
            return self.remove_if_over(key);
        }
        if peer.current == Some(ended.connection) {
            peer.current = None;
            return self.lost(connections, nodes, key, ended.cause());
        }
        let race = peer.dial.as_mut().and_then(Dial::race_mut);
        let Some(race) = race else { return };
        race.in_flight.retain(|racing| *racing != ended.connection);
        let failure = ended.failure.clone().unwrap_or_else(Failure::closed);
        match ended.was_connecting || !race.in_flight.is_empty() {
            true => self.try_next(connections, nodes, key, failure),
            false => self.attempt_failed(connections, nodes, key, failure),
        }
    }

    /// Handles the loss of the peer's current connection. A pooled peer is redialled after a
    /// backoff, unless a dial is already in progress. Any other peer is removed.
    fn lost<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
        failure: Option<Failure>,
    ) {
        let will_redial = self.will_redial(connections, nodes, key);
        let Some(peer) = self.get_mut(key) else {
            return;
        };
        let node = peer.node;
        let Some(dial) = &mut peer.dial else {
            return self.finish(key, down(failure));
        };
        dial.last_failure.clone_from(&failure);
        if will_redial {
            let is_idle = matches!(dial.attempt, Attempt::Idle);
            if is_idle {
                self.back_off(connections, nodes, key);
            }
            let event = PeerEvent::Down {
                error: failure,
                gone: None,
                next_ms: self.next_attempt_ms(connections, key),
            };
            return nodes.push_event(node, key, event);
        }
        // A pooled peer that the application has not closed is normally redialled. If it is not,
        // its node is shutting down, so report the peer as closed by this side.
        let is_node_draining = dial.is_pooled && !peer.is_closed;
        let failure = if is_node_draining {
            Some(Failure::closed())
        } else {
            failure
        };
        self.drop_attempt(connections, key);
        self.finish(key, down(failure));
    }

    // Removing peers.

    /// Closes a peer gracefully and stops redialling it. Returns the outstanding calls that the
    /// caller must fail now.
    pub(crate) fn close<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        key: PeerKey,
    ) -> Vec<(u64, Retry)> {
        self.drop_attempt(connections, key);
        let Some(peer) = self.get_mut(key) else {
            return Vec::new();
        };
        let open: Vec<_> = peer.connections().collect();
        let has_ended = peer.current.is_none();
        peer.is_closed = true;
        if let Some(dial) = &peer.dial {
            let name = (peer.node, dial.pool_name());
            self.leave_pool(&name, key);
        }
        if has_ended {
            self.finish(key, down(None));
        }
        let closed = open
            .into_iter()
            .flat_map(|connection| connections.note_peer_closed(connection));
        closed.collect()
    }

    /// Removes a peer from the pool, so that the next `connect` to its address creates a new one.
    fn leave_pool(&mut self, name: &(u32, String), key: PeerKey) {
        if self.pool.get(name) == Some(&key) {
            self.pool.remove(name);
        }
    }

    /// Stops dialling a peer, and removes it if it has no connection.
    pub(crate) fn stop_dialling<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        key: PeerKey,
        failure: &Failure,
    ) {
        self.drop_attempt(connections, key);
        if self.get(key).is_ok_and(|peer| peer.current.is_none()) {
            self.finish(key, down(Some(failure.clone())));
        }
    }

    /// Marks a peer for removal with `final_event`. It is removed once its replaced connections
    /// have ended.
    fn finish(&mut self, key: PeerKey, final_event: PeerEvent) {
        if let Some(peer) = self.get_mut(key) {
            peer.final_event.get_or_insert(final_event);
            self.remove_if_over(key);
        }
    }

    fn remove_if_over(&mut self, key: PeerKey) {
        let Some(peer) = self.get_mut(key).filter(|peer| peer.former.is_empty()) else {
            return;
        };
        let Some(event) = peer.final_event.take() else {
            return;
        };
        self.remove(key, event);
    }

    /// Removes a peer, and queues `event` with the peer's user data as its final event.
    pub(crate) fn remove(&mut self, key: PeerKey, mut event: PeerEvent) {
        if self.get(key).is_err() {
            return;
        }
        let peer = self.peers.remove(key.slot as usize);
        if let Some(dial) = &peer.dial {
            self.leave_pool(&(peer.node, dial.pool_name()), key);
        }
        if let Some(value) = event.value() {
            *value = peer.value;
        }
        self.gone.push_back(Gone {
            peer: key,
            node: peer.node,
            event,
        });
    }

    // Queries for a peer's last failure, identity and counters.

    /// Returns the failure of the peer's last connection or dial, unless it has reconnected since.
    pub(crate) fn last_failure(&self, key: PeerKey) -> Option<&Failure> {
        self.get(key).ok()?.dial.as_ref()?.last_failure.as_ref()
    }

    /// Returns a peer's identity and addresses, as known from its current connection.
    pub(crate) fn info<O: Os>(
        &self,
        connections: &Connections<O>,
        key: PeerKey,
    ) -> Option<PeerInfo> {
        let peer = self.get(key).ok()?;
        let conn = peer.current.and_then(|current| connections.get(current));
        let hello = conn.and_then(|conn| conn.hello());
        let dialled = peer.dial.as_ref().map(|dial| dial.address.to_string());
        let address = dialled.or_else(|| conn.map(Connection::address));
        Some(PeerInfo {
            address: address.unwrap_or_else(|| "unix:".to_owned()),
            local_address: conn.map(Connection::local_address),
            connection_id: conn.map(|conn| conn.key.to_caller()),
            node_id: hello.map(|hello| hello.node_id.clone()).unwrap_or_default(),
            instance: hello
                .map(|hello| hello.instance)
                .filter(|number| *number != 0),
            advertise: hello
                .map(|hello| hello.advertise.clone())
                .unwrap_or_default(),
            message_bytes_max: hello
                .filter(|_| conn.is_some_and(|conn| matches!(conn.codec, Some(Codec::Zt(_)))))
                .map(|hello| hello.message_bytes_max),
            metadata_bytes_max: hello
                .map_or(METADATA_BYTES_INITIAL, |hello| hello.metadata_bytes_max),
            roles: hello.map(|hello| hello.roles.clone()).unwrap_or_default(),
            protocol: conn
                .and_then(|conn| conn.codec.as_ref())
                .map_or("", |codec| codec.protocol()),
            tls: conn.and_then(|conn| conn.filter.session()),
            inbound: peer.dial.is_none(),
        })
    }

    /// Returns a peer's counters, except `pending_calls`, which the calls layer fills in.
    pub(crate) fn statistics<O: Os>(
        &self,
        connections: &Connections<O>,
        key: PeerKey,
    ) -> Option<PeerStatistics> {
        let peer = self.get(key).ok()?;
        let mut statistics = PeerStatistics {
            redials: peer.redials,
            unconfirmed: peer.unconfirmed,
            ..PeerStatistics::default()
        };
        if let Some(conn) = peer.current.and_then(|current| connections.get(current)) {
            let codec = conn.codec.as_ref();
            statistics.protocol = codec.map(Codec::statistics).unwrap_or_default();
            statistics.bytes_received = conn.bytes_received;
            statistics.bytes_sent = conn.bytes_sent;
            statistics.queue_bytes =
                statistics.protocol.output_bytes as usize + conn.filter.pending_bytes();
            statistics.unconfirmed += statistics.protocol.unconfirmed;
        }
        Some(statistics)
    }
}

/// Builds the final event of a peer that is being removed.
pub(crate) fn down(error: Option<Failure>) -> PeerEvent {
    PeerEvent::Down {
        error,
        gone: Some(Value::default()),
        next_ms: None,
    }
}
