//! Accepts and refuses connections, and recovers from accept errors.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use rustix::io::Errno;
use ztransport_proto::table::Role;
use ztransport_tls::Alpn;

use super::nodes::Nodes;
use crate::batch::PeerEvent;
use crate::connections::{Close, Connection, Connections, Filter, Parts};
use crate::error::{Failure, FailureKind};
use crate::keys::{ConnectionKey, PeerKey};
use crate::limits::{ACCEPT_PAUSE_NANOS, UNPROVEN_STALE_MAX};
use crate::node::{Accept, NodeSettings};
use crate::os::{Os, Owner, Reactor, Socket, Source};

impl<O: Os> Nodes<O> {
    /// Takes one waiting connection in, or turns it away; `false` when none waits.
    pub(crate) fn accept(&mut self, connections: &mut Connections<O>, listener: u32) -> bool {
        let Some(entry) = self.listeners.get(listener as usize) else {
            return false;
        };
        let node = entry.node;
        match entry.socket.accept() {
            Ok((socket, source)) => self.accepted(connections, node, socket, source),
            Err(error) => match classify(&error) {
                AcceptFailure::Empty => return false,
                AcceptFailure::Skip => self.count_closed(node, "accept_skipped"),
                AcceptFailure::Pause => {
                    self.count_closed(node, "accept_paused");
                    let remedy = "raise the limit of open files, or lower connections_max";
                    let what = "cannot accept connections";
                    let error = Failure::os(what, &error).remedied(remedy);
                    self.tell(node, PeerKey::default(), PeerEvent::Refused { error });
                    self.drop_oldest_unproven(connections, None);
                    self.watch_listener(&connections.reactor, listener, false);
                    let until = connections.reactor.now().after_nanos(ACCEPT_PAUSE_NANOS);
                    connections
                        .reactor
                        .schedule(until, Owner::Listener(listener));
                    return false;
                }
            },
        }
        true
    }

    /// A pause is over.
    pub(crate) fn resume(&mut self, reactor: &Reactor<O>, listener: u32) {
        let entry = self.listeners.get(listener as usize);
        if entry.is_some_and(|entry| entry.paused) {
            self.watch_listener(reactor, listener, true);
        }
    }

    fn watch_listener(&mut self, reactor: &Reactor<O>, listener: u32, readable: bool) {
        let entry = &mut self.listeners[listener as usize];
        entry.paused = !readable;
        let source = Source::Listener(listener);
        let watched = reactor.os.watch(&entry.socket, source, readable, false);
        debug_assert!(watched.is_ok(), "the descriptor is registered");
    }

    fn accepted(
        &mut self,
        connections: &mut Connections<O>,
        slot: u32,
        socket: O::Socket,
        source: Option<IpAddr>,
    ) {
        let Some(node) = self.nodes.get_mut(slot as usize) else {
            return;
        };
        node.counters.accepted += 1;
        match node.refuses(source) {
            Some("handshakes_max") => self.drop_oldest_unproven(connections, None),
            Some("handshakes_per_source_max") => self.drop_oldest_unproven(connections, source),
            Some(reason) => return node.count_closed(reason),
            None => {}
        }
        let node = &mut self.nodes[slot as usize];
        let (alpn, protocols) = node.protocols();
        let made = Parts {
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
        if let Some(connection) = connections.add(made) {
            node.accepted_open += 1;
            node.count_unproven(source);
            self.remember_unproven(connections, connection);
        }
    }

    /// Keeps the order of arrival; entries of links that have greeted or gone are swept out once
    /// they outnumber the rest.
    fn remember_unproven(&mut self, connections: &Connections<O>, connection: ConnectionKey) {
        let standing = self.nodes.iter().map(|(_, node)| node.unproven);
        if self.unproven.len() > 2 * standing.sum::<usize>() + UNPROVEN_STALE_MAX {
            self.unproven.retain(|key| is_unproven(connections, *key));
        }
        self.unproven.push_back(connection);
    }

    /// Makes room for a newcomer: whoever has had the longest time to prove itself goes, of all or of
    /// those from one address.
    fn drop_oldest_unproven(&mut self, connections: &mut Connections<O>, source: Option<IpAddr>) {
        while self
            .unproven
            .front()
            .is_some_and(|key| !is_unproven(connections, *key))
        {
            self.unproven.pop_front();
        }
        let is_meant = |key: &ConnectionKey| {
            let link = connections.get(*key).filter(|link| !link.greeted);
            link.is_some_and(|link| source.is_none() || link.source == source)
        };
        let Some(index) = self.unproven.iter().position(is_meant) else {
            return;
        };
        let name = match source {
            None => "handshakes_max",
            Some(_) => "handshakes_per_source_max",
        };
        if let Some(oldest) = self.unproven.remove(index) {
            let text = "too many handshakes are in progress: the oldest was closed";
            let failure = Failure::new(FailureKind::Limit(name), text);
            connections.close(oldest, Close::Lost(failure));
        }
    }

    /// An accepted connection has greeted: it no longer counts among the unproven.
    pub(crate) fn note_proof(&mut self, link: &Connection<O>) {
        if link.role == Role::Acceptor
            && let Some(node) = self.nodes.get_mut(link.node as usize)
        {
            node.forget_unproven(link.source);
        }
    }
}

fn accepting_filter(settings: &NodeSettings, alpn: Alpn) -> Filter {
    match (settings.accepts(), &settings.tls) {
        (Accept::Tls, Some(tls)) => Filter::accept(tls, alpn),
        (Accept::Permissive, Some(tls)) => Filter::accept_either(tls, alpn),
        // Neither of the others is let open without keys and trust.
        _ => Filter::plain(),
    }
}

fn is_unproven<O: Os>(connections: &Connections<O>, connection: ConnectionKey) -> bool {
    connections
        .get(connection)
        .is_some_and(|link| !link.greeted)
}

/// What a failed accept means for the listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AcceptFailure {
    /// Nobody is waiting.
    Empty,
    /// That one connection is gone; the next may be fine.
    Skip,
    /// The system has no room now: try again after a pause.
    Pause,
}

/// Every errno has an answer, so that no error can end a listener.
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

    /// T7: whatever errno an accept can give, the listener goes on.
    #[test]
    fn no_errno_ends_a_listener() {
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
