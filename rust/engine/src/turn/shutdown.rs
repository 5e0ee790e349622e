//! Draining and closing nodes, and closing peers.
//!
//! A drain is a graceful shutdown that loses no work that has started. [`Turn::drain_node`] closes
//! the node's listeners, stops its dials, fails its queued calls as retry-safe and sends GOAWAY on
//! every connection, so that peers take new calls elsewhere. From then on the node refuses new
//! requests and streams of its own. Running calls and streams continue, and the engine still
//! forwards the messages that it has received.
//!
//! The connections do not close one by one as they become idle, because a request that is still
//! running for one peer may have to be forwarded to another. Instead, every flush checks whether
//! the whole node is out of work: each established connection is settled, no forwarded message is
//! queued, and the application does not hold the drain for handlers that the engine cannot see.
//! Then all connections close together, and the application gets `PeerEvent::Drained`. The engine
//! sets no deadline for this. An application that has waited long enough calls
//! [`Turn::close_node`], which cancels whatever remains.

use ztransport_proto::fault::FaultCode;

use super::Turn;
use crate::batch::PeerEvent;
use crate::connections::Close;
use crate::error::{Failure, FailureKind};
use crate::keys::{NodeKey, PeerKey};
use crate::os::Os;
use crate::peers::down;
use crate::value::Value;

impl<O: Os> Turn<O> {
    /// Starts a node's graceful shutdown (drain). [`Turn::check_drained`] completes it.
    pub(crate) fn drain_node(&mut self, node: NodeKey) {
        let Ok(slot) = self.nodes.slot_of(node) else {
            return;
        };
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        match nodes.get_mut(slot) {
            Some(node) if !node.draining => node.draining = true,
            _ => return,
        }
        nodes.draining += 1;
        connections.reactor.refresh_clock();
        nodes.close_listeners(&connections.reactor, slot);
        // Queued calls have not started, so they fail as retry-safe like new ones.
        let failure = Failure::new(FailureKind::ShuttingDown, "this node is draining");
        for peer in self.peers.of_node(slot) {
            self.calls.fail_waiting(connections, nodes, peer, &failure);
            self.peers.drain(connections, peer, &failure);
        }
        for connection in connections.of_node(slot) {
            connections.with(connection, |conn, _| {
                if let Some(codec) = &mut conn.codec {
                    codec.goaway(FaultCode::ShuttingDown, "the node is shutting down");
                }
            });
            connections.flush_one(connection);
        }
        self.settle();
        self.check_drained();
    }

    pub(crate) fn hold_drain(&mut self, node: NodeKey, is_held: bool) {
        let slot = self.nodes.slot_of(node).ok();
        if let Some(node) = slot.and_then(|slot| self.nodes.get_mut(slot))
            && std::mem::replace(&mut node.is_drain_held, is_held)
            && !is_held
        {
            self.connections.reactor.wake();
        }
    }

    /// Closes the connections of each draining node that has no work left, and reports `Drained`
    /// once all are closed. Connections that are not established yet are closed immediately.
    pub(super) fn check_drained(&mut self) {
        for slot in self.nodes.draining_slots() {
            let is_over = !self.has_work(slot);
            for connection in self.connections.of_node(slot) {
                let is_established = self
                    .connections
                    .get(connection)
                    .is_some_and(|conn| conn.is_established);
                if is_over || !is_established {
                    let failure = Failure::new(FailureKind::ShuttingDown, "this node was drained");
                    self.connections
                        .close(connection, Close::Finished(Some(failure)));
                }
            }
            self.settle();
            if self.connections.of_node(slot).is_empty() {
                if let Some(node) = self.nodes.get_mut(slot) {
                    node.drained = true;
                }
                self.nodes.draining -= 1;
                self.nodes
                    .push_event(slot, PeerKey::default(), PeerEvent::Drained);
                self.connections.reactor.wake();
            }
        }
    }

    fn has_work(&self, node: u32) -> bool {
        let mut connections = self.connections.iter().filter(|conn| conn.node == node);
        let is_of_node = |peer| self.peers.get(peer).is_ok_and(|peer| peer.node == node);
        self.nodes.get(node).is_some_and(|node| node.is_drain_held)
            || connections.any(|conn| conn.is_established && !conn.is_settled())
            || self.calls.peers_with_queued_messages().any(is_of_node)
    }

    /// Closes a node immediately: pending calls fail, and all its keys become invalid. Returns its
    /// user data.
    pub(crate) fn close_node(&mut self, node: NodeKey) -> Value {
        let Ok(slot) = self.nodes.slot_of(node) else {
            return Value::default();
        };
        self.connections.reactor.refresh_clock();
        self.members.close(&self.connections.reactor, slot);
        self.nodes.close_listeners(&self.connections.reactor, slot);
        for connection in self.connections.of_node(slot) {
            self.connections.close(connection, Close::Cancelled);
        }
        self.settle();
        for peer in self.peers.of_node(slot) {
            self.peers.remove(peer, down(Some(Failure::closed())));
        }
        self.settle();
        self.connections.drop_lingering(slot);
        self.nodes.remove(slot)
    }

    /// Closes a peer gracefully and stops redialling it. Ends with a `PeerEvent::Down` that has
    /// `gone` set.
    pub(crate) fn close_peer(&mut self, peer: PeerKey) {
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        connections.reactor.refresh_clock();
        let outstanding = self.peers.close(connections, peer);
        let failure = Failure::closed();
        self.calls
            .fail_sent(connections, nodes, &outstanding, &failure);
        self.settle();
    }
}
