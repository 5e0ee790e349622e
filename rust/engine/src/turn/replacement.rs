//! Replaces a peer's connection without failing a call or reordering one-way messages.
//!
//! A connection is replaced when it reaches its maximum age, when the peer's certificate expires,
//! or when the peer sends GOAWAY. Only the dialer can open the next connection, and it does so only
//! for a pooled peer. An acceptor therefore sends GOAWAY and leaves the rest to the dialer.
//!
//! The dialer makes before it breaks. After maximum age, the old connection stays in use until the
//! new one has exchanged HELLO, so a failed dial costs nothing. After certificate expiry or GOAWAY,
//! the old one must carry no new calls, which are queued meanwhile. `Peers::up` then makes the new
//! connection current and shuts the old one down: its running calls and streams get
//! `retire_timeout_ms` to finish there. The peer keeps its key, and the application sees another
//! `PeerEvent::Up`.
//!
//! One-way messages are ordered within a subject, but two connections are not ordered with each
//! other. So a send on the new connection gets `WouldBlock` until the peer has confirmed that
//! subject's messages on the old ones. [`Turn::resume_sends`] then prompts the senders to retry.

use ztransport_proto::Codec;
use ztransport_proto::event::Event;
use ztransport_proto::table::Role;

use super::Turn;
use crate::batch::{Batch, PeerEvent};
use crate::connections::Graceful;
use crate::keys::{ConnectionKey, PeerKey};
use crate::os::Os;

impl<O: Os> Turn<O> {
    /// Starts replacing a connection that has reached its maximum age or whose peer's certificate
    /// has expired. The dialling side opens the next connection first. The accepting side sends
    /// GOAWAY, which prompts the dialer to do so; if the protocol has no GOAWAY, it ignores the
    /// maximum age.
    pub(super) fn replace(&mut self, connection: ConnectionKey, is_expired: bool) {
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        let Some(conn) = connections.get(connection) else {
            return;
        };
        let is_accepted = conn.role == Role::Acceptor;
        let has_goaway = conn.codec.as_ref().is_some_and(Codec::has_goaway);
        let peer = conn.peer.filter(|_| !is_accepted);
        let has_successor = peer.is_some_and(|peer| self.peers.replace(connections, nodes, peer));
        if is_expired {
            // An expired certificate must not carry new calls, so they are queued for the next
            // connection.
            connections.shut_down(connection, Graceful::Expired { has_successor });
        } else if is_accepted && has_goaway {
            connections.shut_down(connection, Graceful::Replaced);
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
        let is_goaway = |event: &Event| matches!(event, Event::GoAway { .. });
        if !batch.events.iter().any(is_goaway) {
            return;
        }
        if self.connections.note_goaway(connection) {
            let (connections, nodes) = (&mut self.connections, &mut self.nodes);
            if !self.peers.rest(connections, nodes, batch.peer) {
                self.peers.replace(connections, nodes, batch.peer);
            }
        }
    }
}
