//! Replaces a peer's connection without failing a call or reordering one-way messages.
//!
//! A connection is replaced when it reaches its maximum age, when the peer's certificate expires or
//! loses its trust, or when the peer sends GOAWAY. Only the dialer can open the next connection, so
//! an acceptor sends GOAWAY and leaves the rest to it. A pooled peer always gets a successor. So does
//! a renewed one, unless its server shuts down, or one attempt does not reach the same node. Any
//! other peer is *going away*: it refuses new calls, finishes the running ones, and ends.
//!
//! The dialer makes before it breaks. After maximum age, the old connection stays in use until the
//! new one has exchanged HELLO, so a failed dial costs nothing. If TLS refuses the new one, however,
//! the trust that admitted the old one is gone too. Then, as in the other cases, it
//! carries no new calls, which are queued meanwhile. `Peers::up` makes the new connection current
//! and shuts the old one down: its running calls and streams get `retire_timeout_ms` to finish
//! there. The peer keeps its key, and the application sees another `PeerEvent::Up`.
//!
//! GOAWAY would keep the acceptor's handlers from calling back, so a dialer that replaces a
//! connection defers it while its requests run there.
//!
//! One-way messages are ordered within a subject, but two connections are not ordered with each
//! other. So a subject moves to the new connection only when the peer has confirmed its messages on
//! the old one. It stays there until GOAWAY, and then gets `WouldBlock`. [`Turn::resume_sends`]
//! prompts the senders to retry.

use ztransport_proto::Codec;
use ztransport_proto::event::Event;
use ztransport_proto::table::Role;

use super::Turn;
use crate::batch::{Batch, PeerEvent};
use crate::connections::Graceful;
use crate::keys::{ConnectionKey, PeerKey};
use crate::os::Os;

impl<O: Os> Turn<O> {
    /// Starts replacing a connection. At its maximum age, the dialling side opens the next connection
    /// first; for any other reason, it stops using this one at once. The accepting side sends
    /// GOAWAY, which prompts the dialer to redial; if the protocol has no GOAWAY, it ignores the
    /// maximum age.
    pub(super) fn replace(&mut self, connection: ConnectionKey, why: Graceful) {
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        let Some(conn) = connections.get(connection) else {
            return;
        };
        let (node, dialled) = (conn.node, conn.peer.filter(|_| conn.role == Role::Dialer));
        let has_goaway = conn.codec.as_ref().is_some_and(Codec::has_goaway);
        let is_urgent = !matches!(why, Graceful::Replaced);
        if is_urgent {
            if let Some(peer) = dialled
                && self.peers.will_redial(connections, nodes, peer)
            {
                self.peers.await_successor(peer, connection);
            }
            connections.shut_down(connection, why);
        }
        let Some(peer) = dialled else {
            if has_goaway {
                connections.shut_down(connection, Graceful::Replaced);
                nodes.note_replaced(node, connection);
            }
            return;
        };
        if !self.peers.replace(connections, nodes, peer, connection) && !is_urgent {
            connections.shut_down(connection, Graceful::Replaced);
        }
        self.check_going_away(peer);
    }

    /// Ends a peer's current connection without waiting for a successor, because one was refused.
    pub(super) fn distrust(&mut self, peer: PeerKey) {
        if let Some(current) = self.peers.get(peer).ok().and_then(|peer| peer.current) {
            self.connections.shut_down(current, Graceful::Distrusted);
        }
        self.check_going_away(peer);
    }

    /// If a peer will take no new calls again, fails what is queued for it and reports
    /// `PeerEvent::GoingAway`.
    pub(super) fn check_going_away(&mut self, peer: PeerKey) {
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        let entry = self.peers.get(peer).ok();
        if let Some(entry) = entry.filter(|entry| entry.refusal(connections).is_some()) {
            nodes.push_event(entry.node, peer, PeerEvent::GoingAway);
            self.peers.drop_attempt(connections, peer);
            (self.calls).send_queued(connections, nodes, &self.peers, peer);
        }
    }

    /// Retries the one-way messages that were held back so as not to overtake those on a replaced
    /// connection, and reports `PeerEvent::SendReady`.
    pub(super) fn resume_sends(&mut self, peer: PeerKey) {
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        self.calls
            .send_queued(connections, nodes, &self.peers, peer);
        if let Ok(entry) = self.peers.get(peer) {
            nodes.push_event(entry.node, peer, PeerEvent::SendReady);
        }
    }

    /// Starts to dial a replacement if the batch contains a GOAWAY with which the peer began a
    /// shutdown.
    pub(super) fn note_goaway(&mut self, connection: ConnectionKey, batch: &Batch) {
        let text = batch.events.iter().find_map(|event| match event {
            Event::GoAway { text, .. } => Some(batch.bytes(text)),
            _ => None,
        });
        let Some(text) = text else { return };
        let invites_successor = Graceful::invites_successor(text);
        if self.connections.note_goaway(connection, invites_successor) {
            if invites_successor {
                self.peers.await_successor(batch.peer, connection);
            }
            let (connections, nodes) = (&mut self.connections, &mut self.nodes);
            if !self.peers.rest(connections, nodes, batch.peer) {
                (self.peers).replace(connections, nodes, batch.peer, connection);
            }
        }
        self.check_going_away(batch.peer);
    }
}
