//! All connections. Every access goes through [`Connections::with`], which then updates the
//! pending-output list, the poller and the timer.
//!
//! Events for the layers above wait in [`Connections::events`], which each loop iteration drains.

mod connection;
mod credit;
mod ending;
mod filter;
mod handshakes;
mod hangups;
mod input;
mod progress;
mod relays;
mod state;
mod timeouts;

use std::collections::VecDeque;

use slab::Slab;
use ztransport_proto::Codec;
use ztransport_proto::event::SendError;
use ztransport_proto::fault::Retry;
use ztransport_proto::protocol::HalfClose;
use ztransport_proto::spares::Spares;
use ztransport_proto::statistics::Statistics;
use ztransport_proto::table::Role;
use ztransport_proto::time::Time;

pub(crate) use connection::{Connection, Parts};
pub(crate) use filter::{Filter, TLS_HELLO};
pub(crate) use handshakes::HandshakeBudget;
pub(crate) use state::{Close, Graceful, Usage};
use state::{Phase, ReadHalf, WriteHalf};

use crate::close_reasons::TRUST_REMOVED;
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{ConnectionKey, PeerKey};
use crate::limits::{
    CONNECT_RETRY_NANOS, GRPC_OUTPUT_AGE_NANOS_MAX, GRPC_REQUEST_AGE_NANOS_MAX,
    OUTPUT_AGE_NANOS_MAX,
};
use crate::os::{Os, Owner, Reactor, Socket, Source};
use crate::value::Value;

/// A change in a connection's state, for the layers that manage peers and calls.
pub(crate) enum ConnectionEvent {
    /// A dialled connection has completed its TCP handshake.
    Connected(ConnectionKey),
    /// The connection has reached its maximum age, or the peer's certificate has expired or is no
    /// longer trusted.
    Aged {
        connection: ConnectionKey,
        why: Graceful,
    },
    /// This many one-way messages may be lost: the connection has broken, or the peer failed them.
    SendsFailed {
        node: u32,
        count: u64,
        error: Failure,
    },
    /// The connection has closed, and its key is no longer valid.
    Ended(Box<Ended>),
}

/// The final state of a closed connection.
pub(crate) struct Ended {
    pub(crate) connection: ConnectionKey,
    pub(crate) node: u32,
    pub(crate) peer: Option<PeerKey>,
    pub(crate) role: Role,
    pub(crate) is_established: bool,
    /// Whether the peer disconnected without sending a byte, as a TCP health check does.
    pub(crate) was_port_probe: bool,
    /// Whether the connection failed before the TCP handshake completed.
    pub(crate) was_connecting: bool,
    pub(crate) source: Option<std::net::IpAddr>,
    /// The cause; `None` after a graceful shutdown.
    pub(crate) failure: Option<Failure>,
    /// The close reason under which the statistics count the connection.
    pub(crate) label: &'static str,
    /// The token of each call that got no reply, and whether it is safe to retry.
    pub(crate) outstanding: Vec<(u64, Retry)>,
    pub(crate) unconfirmed: u64,
    pub(crate) statistics: Option<Statistics>,
    pub(crate) bytes_received: u64,
    pub(crate) bytes_sent: u64,
    pub(crate) value: Value,
}

impl Ended {
    /// Why the peer has lost this connection. If this side has removed its trust, that is the
    /// cause, although the peer closes first or its calls time out.
    pub(crate) fn cause(&self) -> Option<Failure> {
        let failure = self.failure.as_ref();
        if self.label != TRUST_REMOVED || failure.is_some_and(Failure::is_replacement) {
            return failure.cloned();
        }
        let kind = failure.map_or(FailureKind::Closed, |failure| failure.kind().clone());
        let text = "this side closed the connection, because the peer's pin or CA was removed";
        Some(Failure::new(kind, format!("{text} ({TRUST_REMOVED})")))
    }
}

/// Whether a connection stays open after its input has been delivered.
#[derive(Debug)]
pub(crate) enum Verdict {
    Continue,
    Close(Close),
}

/// The bytes that all connections have read in this loop iteration, which ends at `TURN_BYTES_MAX`.
#[derive(Default)]
pub(crate) struct Used {
    pub(crate) bytes: usize,
}

pub(crate) struct Connections<O: Os> {
    pub(crate) reactor: Reactor<O>,
    connections: Slab<Connection<O>>,
    /// Connections with output, to be written at the end of the loop iteration.
    dirty: VecDeque<ConnectionKey>,
    dirty_since: Option<Time>,
    /// Whether all of them are gRPC connections.
    is_dirty_grpc: bool,
    flush_wanted: bool,
    /// Whether a connection with paused requests has caught up on its replies, or has ended.
    pub(crate) may_resume_requests: bool,
    /// Connections whose unparsed input from an earlier read may contain complete frames.
    backlog: VecDeque<ConnectionKey>,
    pub(crate) events: VecDeque<ConnectionEvent>,
    pub(crate) used: Used,
    pub(crate) last_traffic: Time,
    /// The read buffer for ciphertext, shared by all connections.
    cipher: Vec<u8>,
    /// The reassembly buffers, which each connection borrows while it parses.
    spares: Spares,
    /// The released messages that wait to be forwarded, and the credit withheld for them.
    backlogs: credit::Backlogs,
    relays: relays::Relays,
}

impl<O: Os> Connections<O> {
    pub(crate) fn new(reactor: Reactor<O>) -> Connections<O> {
        Connections {
            last_traffic: reactor.now(),
            reactor,
            connections: Slab::new(),
            dirty: VecDeque::new(),
            dirty_since: None,
            is_dirty_grpc: false,
            flush_wanted: false,
            may_resume_requests: false,
            backlog: VecDeque::new(),
            events: VecDeque::new(),
            used: Used::default(),
            cipher: Vec::new(),
            spares: Spares::default(),
            backlogs: credit::Backlogs::default(),
            relays: relays::Relays::default(),
        }
    }

    // Looking up connections, and running commands on them.

    /// Returns the slab index of a connection; `None` if it has closed, even if its socket is still
    /// open for a lingering close.
    #[inline(always)]
    pub(super) fn slot_of(&self, key: ConnectionKey) -> Option<usize> {
        let slot = key.slot as usize;
        let conn = self.connections.get(slot)?;
        (conn.key == key && conn.phase != Phase::Lingering).then_some(slot)
    }

    #[inline]
    pub(crate) fn get(&self, key: ConnectionKey) -> Option<&Connection<O>> {
        self.slot_of(key).map(|slot| &self.connections[slot])
    }

    /// Returns the user data of a connection.
    pub(crate) fn value(&mut self, key: ConnectionKey) -> Option<&mut Value> {
        let slot = self.slot_of(key)?;
        Some(&mut self.connections[slot].value)
    }

    pub(crate) fn take_values(&mut self) -> impl Iterator<Item = Value> {
        self.connections
            .iter_mut()
            .map(|(_, conn)| std::mem::take(&mut conn.value))
    }

    /// Iterates over all open connections. Those whose socket stays open only for a lingering close
    /// are skipped.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Connection<O>> {
        let connections = self.connections.iter().map(|(_, conn)| conn);
        connections.filter(|conn| conn.phase != Phase::Lingering)
    }

    /// Returns the number of sockets, those in a lingering close included.
    pub(crate) fn count(&self) -> usize {
        self.connections.len()
    }

    pub(crate) fn sockets(&self) -> impl Iterator<Item = &O::Socket> {
        self.connections.iter().map(|(_, conn)| &conn.socket)
    }

    pub(crate) fn of_node(&self, node: u32) -> Vec<ConnectionKey> {
        let own = self.iter().filter(|conn| conn.node == node);
        own.map(|conn| conn.key).collect()
    }

    /// Runs `act` on a connection, then updates the pending-output list, the poller and the timer
    /// to match its new state. Returns `None` if the connection has ended.
    #[inline]
    pub(crate) fn with<T>(
        &mut self,
        key: ConnectionKey,
        act: impl FnOnce(&mut Connection<O>, Time) -> T,
    ) -> Option<T> {
        let slot = self.slot_of(key)?;
        let result = act(&mut self.connections[slot], self.reactor.now());
        self.changed(slot);
        Some(result)
    }

    /// Runs a command on a connection's codec.
    ///
    /// # Errors
    /// `Unknown` if the connection has ended; otherwise the codec's error.
    #[inline(always)]
    pub(crate) fn command<T>(
        &mut self,
        key: ConnectionKey,
        command: impl FnOnce(&mut Codec, Time) -> Result<T, SendError>,
    ) -> Result<T, Refusal> {
        let slot = self.slot_of(key).ok_or(Refusal::Unknown)?;
        let codec = self.connections[slot]
            .codec
            .as_mut()
            .ok_or(Refusal::Unknown)?;
        let commanded = command(codec, self.reactor.now()).map_err(Refusal::from);
        self.changed(slot);
        commanded
    }

    /// Updates the pending-output list, the poller and the timer after a connection was accessed.
    /// If the connection already has output pending, the update is left to the flush, so many
    /// commands cost one update.
    #[inline(always)]
    fn changed(&mut self, slot: usize) {
        let conn = &self.connections[slot];
        if !conn.dirty || conn.has_large_output() {
            self.note_output(slot);
            self.reconcile(slot);
        }
    }

    // Keeping the pending-output list, the poller and the timer in step with each connection.

    /// Puts a connection with output on the pending-output list, or writes immediately if the
    /// output is large.
    #[inline]
    pub(super) fn note_output(&mut self, slot: usize) {
        let conn = &mut self.connections[slot];
        if conn.has_large_output() {
            return self.write(slot);
        }
        // A connection whose socket is full is written when the poller reports it writable.
        if conn.dirty || conn.write_half != WriteHalf::Open || !conn.has_output() {
            return;
        }
        conn.dirty = true;
        self.is_dirty_grpc = (self.is_dirty_grpc || self.dirty.is_empty()) && conn.is_grpc();
        if self.dirty.is_empty() {
            self.dirty_since = Some(self.reactor.now());
            self.flush_wanted = !self.reactor.is_in_turn();
        }
        self.dirty.push_back(self.connections[slot].key);
    }

    /// Updates the poller and the timer from a connection's state, and closes the connection if it
    /// has finished.
    #[inline]
    pub(super) fn reconcile(&mut self, slot: usize) {
        if (self.connections.get(slot)).is_some_and(Connection::is_goaway_deferred) {
            self.connections[slot].resume_goaway(self.reactor.now());
            self.note_output(slot);
        }
        let Some(conn) = self.connections.get_mut(slot) else {
            return;
        };
        if conn.is_detached() {
            if conn.is_closed_both_ways() && conn.half_close() != HalfClose::Finish {
                let failure = conn.take_failure().unwrap_or_else(Failure::closed);
                return self.close_slot(slot, Close::Lost(failure));
            }
            conn.discard_output(self.reactor.now());
        }
        if conn.phase == Phase::Open && conn.is_done() && !conn.await_unsent(self.reactor.now()) {
            return self.close_slot(slot, Close::Finished(None));
        }
        if conn.read_half == ReadHalf::Paused && !conn.codec.as_ref().is_some_and(Codec::is_full) {
            conn.read_half = ReadHalf::Open;
            self.backlog.push_back(conn.key);
            self.reactor.wake();
        }
        if conn.has_paused_requests && !conn.has_unread_replies() {
            conn.has_paused_requests = false;
            self.may_resume_requests = true;
            self.reactor.wake();
        }
        self.watch(slot);
    }

    /// Whether a connection's requests must wait because of unread replies. If so,
    /// `may_resume_requests` is set once that is over.
    #[inline]
    pub(crate) fn pause_requests(&mut self, key: ConnectionKey) -> bool {
        let Some(slot) = self.slot_of(key) else {
            return false;
        };
        let conn = &mut self.connections[slot];
        let must_wait = conn.has_unread_replies();
        conn.has_paused_requests |= must_wait;
        must_wait
    }

    fn watch(&mut self, slot: usize) {
        let conn = &mut self.connections[slot];
        let interest = conn.interest();
        if interest != conn.watched {
            let (os, socket) = (&self.reactor.os, &conn.socket);
            let source = Source::Connection(conn.key.slot, conn.key.serial);
            match (std::mem::replace(&mut conn.watched, interest), interest) {
                (_, None) => os.remove(socket),
                // A socket is only ever unregistered while it is broken or unconnected, so a failure
                // to register it again is ignored: the connection's deadline closes it.
                (None, Some((_, writes))) => drop(os.add(socket, source, writes)),
                (Some(_), Some((reads, writes))) => {
                    let watched = os.watch(socket, source, reads, writes);
                    debug_assert!(watched.is_ok(), "the descriptor is registered");
                }
            }
        }
        // With output pending, the timer is set after the flush, once for all the messages.
        let deadline = if conn.dirty { None } else { conn.deadline() };
        let Some(at) = deadline else {
            return;
        };
        let at = at.max(Time::from_nanos(1));
        if conn.wake_at.is_none_or(|wake| wake > at) {
            conn.wake_at = Some(at);
            let owner = Owner::Connection(conn.key);
            self.reactor.schedule(at, owner);
            if self.reactor.needs_sweep() {
                self.sweep_timers();
            }
        }
    }

    fn push_event(&mut self, event: ConnectionEvent) {
        self.events.push_back(event);
        self.reactor.wake();
    }

    // Opening connections.

    /// Adds a connection; `None` if the poller cannot register its socket. An accepted plaintext
    /// connection starts its codec immediately.
    pub(crate) fn add(&mut self, parts: Parts<O>) -> Option<ConnectionKey> {
        let serial = self.reactor.next_serial();
        let entry = self.connections.vacant_entry();
        let slot = entry.key();
        let key = ConnectionKey {
            slot: slot as u32,
            serial,
        };
        let now = self.reactor.now();
        let conn = entry.insert(Connection::new(key, parts, now));
        let source = Source::Connection(key.slot, key.serial);
        let writes = conn.phase == Phase::Connecting;
        if (self.reactor.os.add(&conn.socket, source, writes)).is_err() {
            self.connections.remove(slot);
            return None;
        }
        if conn.role == Role::Acceptor {
            conn.set_options();
            if !conn.filter.is_handshaking() {
                conn.open_codec(now);
            }
        }
        self.note_output(slot);
        self.reconcile(slot);
        Some(key)
    }

    /// Handles the result of a non-blocking `connect`.
    pub(super) fn connected(&mut self, slot: usize) {
        let conn = &mut self.connections[slot];
        let key = conn.key;
        match conn.socket.connected() {
            Ok(()) => {
                conn.connected(self.reactor.now());
                self.push_event(ConnectionEvent::Connected(key));
                self.note_output(slot);
                self.reconcile(slot);
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                conn.connect_again_at = Some(self.reactor.now().after_nanos(CONNECT_RETRY_NANOS));
                self.watch(slot);
            }
            Err(error) => {
                let failure = Failure::unreachable(&conn.address(), &error);
                self.close_slot(slot, Close::Lost(failure));
            }
        }
    }

    /// Marks a connection as established for `peer`, after its HELLO has arrived and its identity
    /// has been accepted.
    pub(crate) fn establish(&mut self, key: ConnectionKey, peer: PeerKey) {
        let Some(slot) = self.slot_of(key) else {
            return;
        };
        let (now, reactor) = (self.reactor.now(), &mut self.reactor);
        let conn = &mut self.connections[slot];
        conn.establish(now, |spread| reactor.random_below(spread));
        conn.peer = Some(peer);
        self.reconcile(slot);
    }

    // Writing pending output to the sockets.

    /// Writes the output of one connection, and updates the poller and the timer.
    fn flush(&mut self, slot: usize) {
        self.write(slot);
        self.reconcile(slot);
    }

    pub(super) fn write(&mut self, slot: usize) {
        let now = self.reactor.now();
        let Some(conn) = self.connections.get_mut(slot) else {
            return;
        };
        conn.dirty = false;
        match conn.phase {
            Phase::Connecting => {}
            _ if conn.write_half == WriteHalf::Closed => {}
            Phase::Lingering => self.flush_lingering(slot),
            _ => {
                if let Err(failure) = conn.flush(now) {
                    conn.break_write_half(now, failure);
                }
            }
        }
    }

    /// Writes the output of all connections on the pending-output list. A write can close a
    /// connection and thereby queue output on others, so the list may grow during the loop.
    pub(crate) fn flush_all(&mut self) {
        while let Some(key) = self.dirty.pop_front() {
            let slot = key.slot as usize;
            let is_match = |conn: &Connection<O>| conn.key == key && conn.dirty;
            if self.connections.get(slot).is_some_and(is_match) {
                self.flush(slot);
            }
        }
        self.flush_wanted = false;
        self.dirty_since = None;
    }

    /// Writes the output of one connection without waiting for the end of the loop iteration.
    pub(crate) fn flush_one(&mut self, key: ConnectionKey) {
        if let Some(slot) = self.slot_of(key) {
            self.flush(slot);
        }
        // If this was the only pending output, the event loop need not be woken to flush.
        if self.dirty.back() == Some(&key) {
            self.dirty.pop_back();
        }
        if self.dirty.is_empty() {
            self.flush_wanted = false;
            self.dirty_since = None;
        }
    }

    /// Whether a connection has unwritten output and exactly one outstanding call.
    pub(crate) fn has_lone_call(&self, key: ConnectionKey) -> bool {
        let conn = self.get(key).filter(|conn| conn.dirty);
        let codec = conn.and_then(|conn| conn.codec.as_ref());
        codec.is_some_and(|codec| codec.outstanding() == 1)
    }

    /// Whether output was queued outside a loop iteration since the last call. Clears the flag.
    pub(crate) fn wants_flush(&mut self) -> bool {
        std::mem::take(&mut self.flush_wanted)
    }

    /// Whether output has been pending for longer than its protocol allows.
    pub(crate) fn has_aged_output(&self) -> bool {
        self.has_output_older_than(match self.is_dirty_grpc {
            true => GRPC_OUTPUT_AGE_NANOS_MAX,
            false => OUTPUT_AGE_NANOS_MAX,
        })
    }

    /// Whether pending output has waited so long that it should be written now, given that a
    /// request was just queued on connection `key`. If that is a gRPC connection, the longer
    /// `GRPC_REQUEST_AGE_NANOS_MAX` applies.
    pub(crate) fn has_aged_requests(&self, key: Option<ConnectionKey>) -> bool {
        let conn = || key.and_then(|key| self.get(key));
        self.has_aged_output()
            && (!conn().is_some_and(Connection::is_grpc)
                || self.has_output_older_than(GRPC_REQUEST_AGE_NANOS_MAX))
    }

    fn has_output_older_than(&self, nanos: u64) -> bool {
        let now = self.reactor.now();
        let is_old = |since| now.saturating_since(since) > nanos;
        self.dirty_since.is_some_and(is_old)
    }
}
