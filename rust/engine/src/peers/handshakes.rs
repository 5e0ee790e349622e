//! A node's accepted connections that have not finished their handshake, and their limits.
//!
//! At a limit, closing the oldest handshake admits an honest client past silent sockets. But when
//! many honest clients arrive at once, it throws away work that was about to finish, and none gets
//! in. So only a stalled handshake is evicted. If there is none, the newcomer waits.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use ztransport_proto::time::Time;

use crate::close_reasons::{HANDSHAKES_MAX, HANDSHAKES_PER_SOURCE_MAX};
use crate::connections::{Connection, Connections};
use crate::keys::ConnectionKey;
use crate::limits::{
    ConnectionLimits, HANDSHAKE_PEEKS_MAX, HANDSHAKE_PROGRESS_NANOS, HANDSHAKE_STALL_NANOS,
    SILENT_NANOS_PER_HANDSHAKE,
};
use crate::os::Os;

/// The decision about a newly accepted connection under the handshake limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Admit,
    /// Admit the connection and close this stalled handshake, because the named limit is reached.
    Evict(ConnectionKey, &'static str),
    Wait,
}

/// A set of unfinished handshakes: all those of a node, or those from one IP address.
#[derive(Debug, Default)]
struct Pending {
    /// The pending connections, oldest first by serial number.
    connections: BTreeSet<(u32, ConnectionKey)>,
    /// The time at which a handshake last finished, or at which the set became non-empty.
    progress_at: Option<Time>,
}

/// The pending handshakes of one node, in total and by source address.
#[derive(Debug, Default)]
pub(super) struct Handshakes {
    all: Pending,
    by_source: HashMap<IpAddr, Pending>,
}

impl Handshakes {
    pub(super) fn count(&self) -> usize {
        self.all.connections.len()
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = ConnectionKey> {
        self.all.connections.iter().map(|(_, key)| *key)
    }

    pub(super) fn begin(&mut self, key: ConnectionKey, source: Option<IpAddr>, now: Time) {
        self.all.insert(key, now);
        if let Some(source) = source {
            self.by_source.entry(source).or_default().insert(key, now);
        }
    }

    /// Removes a handshake. `at` is the time at which it succeeded, or `None` if it failed.
    pub(super) fn end(&mut self, key: ConnectionKey, source: Option<IpAddr>, at: Option<Time>) {
        self.all.remove(key, at);
        if let Some(source) = source
            && let Some(pending) = self.by_source.get_mut(&source)
        {
            pending.remove(key, at);
            if pending.connections.is_empty() {
                self.by_source.remove(&source);
            }
        }
    }

    pub(super) fn admission<O: Os>(
        &self,
        connections: &Connections<O>,
        limits: &ConnectionLimits,
        source: Option<IpAddr>,
    ) -> Admission {
        // An IP address that has reached `handshakes_per_source_max` may evict only handshakes from
        // the same address.
        let (pending, limit) = match source.and_then(|source| self.by_source.get(&source)) {
            Some(own) if own.connections.len() >= limits.handshakes_per_source_max => {
                (own, HANDSHAKES_PER_SOURCE_MAX)
            }
            _ if self.count() >= limits.handshakes_max.max(1) => (&self.all, HANDSHAKES_MAX),
            _ => return Admission::Admit,
        };
        let stalled = pending.oldest_stalled(connections, pending.silent_nanos(connections));
        stalled.map_or(Admission::Wait, |key| Admission::Evict(key, limit))
    }

    /// Returns the oldest stalled handshake, whose descriptor could serve another client. Linux
    /// reports a lack of descriptors even if no client is waiting, so silence gets its full time.
    pub(super) fn oldest_stalled<O: Os>(
        &self,
        connections: &Connections<O>,
    ) -> Option<ConnectionKey> {
        self.all.oldest_stalled(connections, HANDSHAKE_STALL_NANOS)
    }
}

impl Pending {
    fn insert(&mut self, key: ConnectionKey, now: Time) {
        if self.connections.is_empty() {
            self.progress_at = Some(now);
        }
        self.connections.insert((key.serial, key));
    }

    fn remove(&mut self, key: ConnectionKey, finished_at: Option<Time>) {
        self.connections.remove(&(key.serial, key));
        self.progress_at = finished_at.or(self.progress_at);
    }

    /// Returns the time that a peer gets for its first message. It is shorter while no handshake
    /// finishes, so that silent sockets cannot hold up the backlog.
    fn silent_nanos<O: Os>(&self, connections: &Connections<O>) -> u64 {
        let now = connections.reactor.now();
        let is_recent = |at| now.saturating_since(at) < HANDSHAKE_PROGRESS_NANOS;
        match self.progress_at.is_some_and(is_recent) {
            true => HANDSHAKE_STALL_NANOS,
            false => self.connections.len() as u64 * SILENT_NANOS_PER_HANDSHAKE,
        }
    }

    /// Returns the oldest handshake that is stalled on the peer's side. A peer that has not
    /// completed its first message is stalled after `silent_nanos`.
    fn oldest_stalled<O: Os>(
        &self,
        connections: &Connections<O>,
        silent_nanos: u64,
    ) -> Option<ConnectionKey> {
        let now = connections.reactor.now();
        let is_late = |conn: &&Connection<O>| {
            let waited = now.saturating_since(conn.waiting_since);
            let is_silent = conn.bytes_sent == 0 && !conn.has_output();
            waited >= HANDSHAKE_STALL_NANOS || (is_silent && waited >= silent_nanos)
        };
        let pending = self.connections.iter();
        let pending = pending.filter_map(|(_, key)| connections.get(*key));
        let mut late = pending.filter(is_late).take(HANDSHAKE_PEEKS_MAX);
        // A handshake with unread input is waiting for us and not for the peer, so it does not
        // count as stalled.
        late.find(|conn| !conn.has_unread_input())
            .map(|conn| conn.key)
    }
}
