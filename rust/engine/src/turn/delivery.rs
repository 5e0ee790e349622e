//! Prepares a connection's events for the application, and consumes those meant for the engine.

use ztransport_proto::event::Event;

use super::Turn;
use crate::batch::{Batch, PeerEvent};
use crate::close_reasons::PEERS_MAX;
use crate::connections::{Close, Usage};
use crate::error::{Failure, FailureKind};
use crate::keys::ConnectionKey;
use crate::members::GOSSIP_SUBJECT;
use crate::os::Os;
use crate::peers::{check_claim, record_claim};

impl<O: Os> Turn<O> {
    /// Labels a batch with its peer and node, and handles the events that concern the engine:
    /// HELLO, GOAWAY, subject names, gossip and replies.
    pub(super) fn prepare_batch(&mut self, connection: ConnectionKey, batch: &mut Batch) {
        let conn = self.connections.get(connection);
        if conn.is_some_and(|conn| !conn.is_established) {
            let hello = batch
                .events
                .iter()
                .position(|event| *event == Event::HandshakeComplete);
            if let Some(hello) = hello {
                batch.events.remove(hello);
                self.handle_hello(connection, batch);
            }
        }
        let conn = self
            .connections
            .get(connection)
            .filter(|conn| conn.is_established);
        let is_for_gossip = conn.is_some_and(|conn| conn.gossip.is_exclusive);
        let Some((peer, node)) = conn.and_then(|conn| Some((conn.peer?, conn.node))) else {
            return batch.events.clear();
        };
        (batch.peer, batch.node, batch.connection) = (peer, self.nodes.key_of(node), connection);
        self.delivering = Some(connection);
        self.name_subjects(connection, batch);
        self.note_goaway(connection, batch);
        self.members.take_gossip(&mut self.connections, node, batch);
        if is_for_gossip {
            self.refuse_calls(batch);
        }
        if self.nodes.draining > 0 {
            self.resume_serving(node, batch);
        }
        self.calls.route_replies(&mut self.connections, batch);
        if self.calls.is_anything_waiting() {
            let (connections, nodes) = (&mut self.connections, &mut self.nodes);
            self.calls
                .send_queued(connections, nodes, &self.peers, peer);
        }
        // The application never sees an empty batch, and the next may be another connection's.
        if batch.is_empty() {
            self.confirm_delivered();
        }
    }

    /// Handles a HELLO: checks the claimed identity, creates or updates the peer, and reports
    /// `Accepted` or `Up`, unless the connection is only for gossip.
    fn handle_hello(&mut self, connection: ConnectionKey, batch: &mut Batch) {
        if let Err(failure) = check_claim(&self.connections, &self.nodes, connection) {
            let detail = "the node id or a role does not match the certificate";
            return self
                .connections
                .refuse_identity(connection, detail, failure);
        }
        // Trust and revocation lists may have been reloaded since the TLS handshake began.
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        let node = connections
            .get(connection)
            .and_then(|conn| nodes.get(conn.node));
        let material = node.and_then(|node| node.settings.tls.as_ref());
        if material.is_some_and(|material| connections.recheck(&[connection], material) > 0) {
            return;
        }
        let Some(conn) = connections.get(connection) else {
            return;
        };
        if let Some(peer) = conn.peer
            && self.peers.is_another_node(peer, conn)
        {
            let text = "another node has taken over the peer's address";
            let failure = Failure::new(FailureKind::ConnectFailed, text);
            self.peers.stop_dialling(connections, peer, &failure);
            return self.distrust(peer);
        }
        nodes.note_established(conn, connections.reactor.now());
        let (node, dialled) = (conn.node, conn.peer);
        let peer = dialled.or_else(|| self.peers.accept(connections, node, connection));
        let Some(peer) = peer else {
            let text = "the maximum number of peers is connected";
            let failure = Failure::new(FailureKind::Limit(PEERS_MAX), text);
            return connections.close(connection, Close::Lost(failure));
        };
        connections.establish(connection, peer);
        record_claim(connections, nodes, connection);
        if dialled.is_some() {
            self.peers.up(connections, peer, connection);
            self.members.peer_up(connections, node, peer, connection);
        }
        if (connections.get(connection)).is_some_and(|conn| conn.gossip.is_exclusive) {
            self.offer_stand_in(connection);
        } else {
            batch.peer_events.push(match dialled {
                Some(_) => PeerEvent::Up,
                None => PeerEvent::Accepted,
            });
            batch.info = self.peers.info(connections, peer).map(Box::new);
        }
        self.announce_drain(connection);
    }

    /// Copies the names of newly announced subjects into the batch, because the connection may have
    /// closed by the time that the application needs them.
    fn name_subjects(&mut self, connection: ConnectionKey, batch: &mut Batch) {
        let named = |event: &Event| match event {
            Event::SubjectAnnounced { subject } => Some(*subject),
            _ => None,
        };
        if !batch.events.iter().any(|event| named(event).is_some()) {
            return;
        }
        self.connections.with(connection, |conn, _| {
            let Some(codec) = &conn.codec else { return };
            for number in batch.events.iter().filter_map(named) {
                let name = codec.peer_subject(number).to_owned();
                if name == GOSSIP_SUBJECT {
                    conn.gossip.subject = Some(number);
                    conn.usage = conn.usage.max(Usage::Gossip);
                } else {
                    conn.gossip.subject.take_if(|gossip| *gossip == number);
                    conn.usage = Usage::Calls;
                }
                batch.subjects.push((number, name));
            }
        });
    }
}
