//! Accepts and refuses connections, and recovers from accept errors.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use rustix::io::Errno;
use ztransport_proto::table::Role;
use ztransport_proto::time::Time;
use ztransport_tls::Alpn;

use super::handshakes::Admission;
use super::nodes::Nodes;
use crate::batch::PeerEvent;
use crate::close_reasons;
use crate::connections::{Close, Connection, Connections, Filter, Parts};
use crate::error::{Failure, FailureKind};
use crate::keys::{ConnectionKey, PeerKey};
use crate::limits::{ACCEPT_PAUSE_NANOS, ACCEPT_RETRY_NANOS};
use crate::node::{Accept, NodeSettings};
use crate::os::{Os, Owner, Reactor, Socket, Source};

impl<O: Os> Nodes<O> {
    /// Accepts one waiting connection. Returns whether the next may be tried now.
    pub(crate) fn accept(&mut self, connections: &mut Connections<O>, listener: u32) -> bool {
        let entry = self.listeners.get(listener as usize);
        let Some(entry) = entry.filter(|entry| !entry.paused) else {
            return false;
        };
        let node = entry.node;
        let error = match entry.socket.accept() {
            Ok((socket, source)) => return self.admit(connections, listener, socket, source),
            Err(error) => error,
        };
        match classify(&error) {
            AcceptFailure::Empty => false,
            AcceptFailure::Skip => {
                self.count_closed(node, close_reasons::ACCEPT_SKIPPED);
                true
            }
            AcceptFailure::Pause => {
                self.count_closed(node, close_reasons::ACCEPT_PAUSED);
                let remedy = "raise the limit of open files, or lower connections_max";
                let error = Failure::os("cannot accept connections", &error).with_remedy(remedy);
                self.push_event(node, PeerKey::default(), PeerEvent::Refused { error });
                let handshakes = self.get(node).map(|node| &node.handshakes);
                if let Some(stalled) = handshakes.and_then(|all| all.oldest_stalled(connections)) {
                    evict(connections, stalled, close_reasons::HANDSHAKES_MAX);
                }
                self.pause(&mut connections.reactor, listener, ACCEPT_PAUSE_NANOS);
                false
            }
        }
    }

    /// Stops accepting for `nanos`, which leaves new connections in the kernel's backlog.
    fn pause(&mut self, reactor: &mut Reactor<O>, listener: u32, nanos: u64) {
        self.watch_listener(reactor, listener, false);
        reactor.schedule(reactor.now().after_nanos(nanos), Owner::Listener(listener));
    }

    /// Resumes a paused listener. A connection that was accepted while the pending handshakes were
    /// at their limit is admitted first.
    pub(crate) fn resume(&mut self, connections: &mut Connections<O>, listener: u32) {
        let entry = self.listeners.get_mut(listener as usize);
        let Some(entry) = entry.filter(|entry| entry.paused) else {
            return;
        };
        let waiting = entry.waiting.take();
        self.watch_listener(&connections.reactor, listener, true);
        if let Some((socket, source)) = waiting {
            self.admit(connections, listener, socket, source);
        }
    }

    fn watch_listener(&mut self, reactor: &Reactor<O>, listener: u32, readable: bool) {
        let entry = &mut self.listeners[listener as usize];
        entry.paused = !readable;
        let source = Source::Listener(listener);
        let watched = reactor.os.watch(&entry.socket, source, readable, false);
        debug_assert!(watched.is_ok(), "the descriptor is registered");
    }

    /// Starts the handshake of an accepted connection, or refuses it, according to the node's
    /// limits. Returns `false` if it must wait because too many handshakes are pending.
    fn admit(
        &mut self,
        connections: &mut Connections<O>,
        listener: u32,
        socket: O::Socket,
        source: Option<IpAddr>,
    ) -> bool {
        let slot = self.listeners[listener as usize].node;
        let node = &mut self.nodes[slot as usize];
        if node.is_full() {
            self.refuse_when_full(slot);
            return true;
        }
        match node.handshakes.admission(connections, &node.limits, source) {
            Admission::Admit => {}
            Admission::Evict(stalled, limit) => evict(connections, stalled, limit),
            Admission::Wait => {
                self.listeners[listener as usize].waiting = Some((socket, source));
                self.pause(&mut connections.reactor, listener, ACCEPT_RETRY_NANOS);
                return false;
            }
        }
        self.begin_handshake(connections, slot, socket, source);
        true
    }

    fn refuse_when_full(&mut self, slot: u32) {
        let node = &mut self.nodes[slot as usize];
        node.counters.accepted += 1;
        node.count_closed(close_reasons::CONNECTIONS_MAX);
        let text = format!("{} connections are open", node.accepted_open);
        let error = Failure::new(FailureKind::Limit(close_reasons::CONNECTIONS_MAX), text)
            .with_remedy("raise Limits.connections_max, or add a server");
        self.push_event(slot, PeerKey::default(), PeerEvent::Refused { error });
    }

    fn begin_handshake(
        &mut self,
        connections: &mut Connections<O>,
        slot: u32,
        socket: O::Socket,
        source: Option<IpAddr>,
    ) {
        let node = &mut self.nodes[slot as usize];
        node.counters.accepted += 1;
        let (alpn, protocols) = node.protocols();
        let parts = Parts {
            socket,
            filter: accepting_filter(&node.settings, alpn),
            protocols,
            role: Role::Acceptor,
            node: slot,
            peer: None,
            dialled: None,
            source,
            protocol: Arc::clone(&node.protocol),
            limits: Arc::clone(&node.limits),
        };
        if let Some(connection) = connections.add(parts) {
            node.accepted_open += 1;
            let now = connections.reactor.now();
            node.handshakes.begin(connection, source, now);
        }
    }

    /// Removes an accepted connection from the pending handshakes once its HELLO has been accepted.
    pub(crate) fn note_established(&mut self, conn: &Connection<O>, now: Time) {
        if conn.role == Role::Acceptor
            && let Some(node) = self.nodes.get_mut(conn.node as usize)
        {
            node.handshakes.end(conn.key, conn.source, Some(now));
        }
    }
}

fn evict<O: Os>(connections: &mut Connections<O>, key: ConnectionKey, limit: &'static str) {
    let text = "too many handshakes are in progress: the oldest stalled one was closed";
    let failure = Failure::new(FailureKind::Limit(limit), text);
    connections.close(key, Close::Lost(failure));
}

fn accepting_filter(settings: &NodeSettings, alpn: Alpn) -> Filter {
    match (settings.accepts(), &settings.tls) {
        (Accept::Tls, Some(tls)) => Filter::accept(tls, alpn),
        (Accept::Permissive, Some(tls)) => Filter::accept_either(tls, alpn),
        // `NodeSettings::check` refuses the TLS modes without TLS material, so only plaintext
        // remains.
        _ => Filter::plain(),
    }
}

/// The listener's reaction to an error of `accept`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AcceptFailure {
    /// The backlog is empty.
    Empty,
    /// Only this connection has failed, so accept the next.
    Skip,
    /// The system is out of descriptors or memory, or the error is unknown: retry after a pause.
    Pause,
}

/// Maps every errno of `accept` to a reaction that keeps the listener open.
fn classify(error: &io::Error) -> AcceptFailure {
    match Errno::from_io_error(error) {
        Some(Errno::AGAIN) => AcceptFailure::Empty,
        Some(
            Errno::CONNABORTED
            | Errno::PROTO
            | Errno::INTR
            | Errno::NETDOWN
            | Errno::NOPROTOOPT
            | Errno::HOSTDOWN
            | Errno::NONET
            | Errno::HOSTUNREACH
            | Errno::NETUNREACH
            | Errno::PERM
            | Errno::TIMEDOUT,
        ) => AcceptFailure::Skip,
        _ => AcceptFailure::Pause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resource exhaustion pauses a listener, and the failure of one connection is skipped.
    #[test]
    fn accept_errors_pause_the_listener_or_skip_the_failed_connection() {
        for errno in 1..=133 {
            let verdict = classify(&io::Error::from_raw_os_error(errno));
            let expected = match errno {
                libc_names::EAGAIN => AcceptFailure::Empty,
                libc_names::EMFILE | libc_names::ENFILE | libc_names::ENOMEM => {
                    AcceptFailure::Pause
                }
                libc_names::ECONNABORTED | libc_names::EPROTO => AcceptFailure::Skip,
                _ => continue,
            };
            assert_eq!(verdict, expected, "errno {errno}");
        }
    }

    mod libc_names {
        pub(super) const EAGAIN: i32 = 11;
        pub(super) const ENOMEM: i32 = 12;
        pub(super) const ENFILE: i32 = 23;
        pub(super) const EMFILE: i32 = 24;
        pub(super) const EPROTO: i32 = 71;
        pub(super) const ECONNABORTED: i32 = 103;
    }
}
