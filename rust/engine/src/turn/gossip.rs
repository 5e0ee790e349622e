//! Keeps the connections that were dialled only for gossip away from the application (W-98).

use ztransport_proto::Codec;
use ztransport_proto::event::Event;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::hello::{GOSSIP_ONLY, STAND_IN};

use super::Turn;
use crate::batch::{Batch, PeerEvent};
use crate::connections::Graceful;
use crate::keys::{ConnectionKey, PeerKey};
use crate::os::Os;

const ONLY_GOSSIP: &str = "this connection carries only gossip: connect to the member's address";

impl<O: Os> Turn<O> {
    /// Reports `StandIn` for an accepted connection for gossip, if either side gossips only over
    /// connections. A node is never its own peer, although its seed may lead back to it.
    pub(crate) fn offer_stand_in(&mut self, connection: ConnectionKey) {
        if let Some(conn) = self.connections.get(connection)
            && let Some((peer, hello)) = conn.peer.zip(conn.hello())
            && conn.has_dialer_marked(GOSSIP_ONLY)
            && (conn.has_dialer_marked(STAND_IN) || self.members.is_streams_only(conn.node))
            && (self.nodes.get(conn.node)).is_some_and(|own| own.settings.node_id != hello.node_id)
        {
            self.nodes.push_event(conn.node, peer, PeerEvent::StandIn);
        }
    }

    /// Removes the application's calls from the batch of a connection for gossip, which the other
    /// side may list as a peer. Requests and streams are refused as safe to retry, and one-way
    /// messages are reported as lost.
    #[cold]
    pub(super) fn refuse_calls(&mut self, batch: &mut Batch) {
        self.connections.with(batch.connection, |conn, _| {
            let Some(codec) = &mut conn.codec else { return };
            let mut dropped = None;
            batch.events.retain(|event| {
                if let Event::Send { subject, .. } = event {
                    let count = dropped.map_or(0, |(_, count)| count);
                    dropped = Some((*subject, count + 1));
                }
                !refuse(codec, event)
            });
            if let Some((subject, count)) = dropped {
                batch.peer_events.push(PeerEvent::Misdirected {
                    subject: codec.peer_subject(subject).to_owned(),
                    count,
                    sender: conn.describe_peer(),
                });
            }
        });
    }

    /// Closes a peer that gossip has dialled. An open connection shuts down gracefully, so that the
    /// calls on their way to it are still refused.
    pub(crate) fn close_gossip_peer(&mut self, peer: PeerKey) {
        let current = self.peers.get(peer).ok().and_then(|peer| peer.current);
        let conn = current.and_then(|current| self.connections.get(current));
        match conn.filter(|conn| !conn.is_ending()).map(|conn| conn.key) {
            Some(connection) => {
                self.connections.reactor.refresh_clock();
                self.connections.shut_down(connection, Graceful::Unused);
                self.connections.flush_one(connection);
                self.settle();
            }
            None => self.close_peer(peer),
        }
    }
}

/// Refuses a request or a stream, or returns a one-way message's credit. Returns `false` for any
/// other event.
fn refuse(codec: &mut Codec, event: &Event) -> bool {
    let (code, retry) = (FaultCode::Unavailable, Retry::NotStarted);
    match event {
        // An error only means that the request has ended.
        Event::Request { id, .. } => _ = codec.fault(*id, code, retry, ONLY_GOSSIP),
        Event::StreamOpened { id, .. } => codec.stream_reset(*id, code, retry, ONLY_GOSSIP),
        Event::Send {
            subject,
            metadata,
            payload,
        } => {
            let bytes = payload.len() + metadata.as_ref().map_or(0, |block| block.len());
            codec.release_subject(*subject, 1, bytes as u64);
        }
        _ => return false,
    }
    true
}
