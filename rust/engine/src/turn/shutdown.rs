//! Draining and closing nodes, and closing peers.
//!
//! A drain is a graceful shutdown that loses no work that has been accepted. [`Turn::drain_node`]
//! closes the node's listeners and sends GOAWAY on every connection, so that peers take new calls
//! elsewhere. GOAWAY restricts only its receiver, so the node's handlers can still call anyone.
//!
//! The connections do not close one by one as they become idle, because a request that is still
//! running for one peer may need another. Instead, every flush derives the node's [`Stage`] from
//! the work that is left. When there is none, all connections close together, and the application
//! gets `PeerEvent::Drained`. Deriving the stage examines every connection, so with many of them
//! only some flushes do it.
//!
//! A peer's response to GOAWAY proves that no call of its own is under way. If such a call could
//! not be served anyway, or the peer has only ever gossiped, its connection is *idle*, unless it has
//! something else to finish or deliver. The node waits only `IDLE_GOAWAY_NANOS` for those.
//!
//! A member gossips throughout, and still has to leave afterwards. So its connections for gossip
//! outlast the drain, and it may dial more in any stage.
//!
//! The engine cannot tell a handler's call from that of a task which polls for ever. So it accepts
//! both while the node serves, and afterwards gives those that still run `LATE_CALL_NANOS`. It sets
//! no other deadline: an application that has waited long enough calls [`Turn::time_out_drain`] and
//! [`Turn::close_node`].

use ztransport_proto::Codec;
use ztransport_proto::event::Event;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::table::Role;

use super::Turn;
use crate::batch::{Batch, PeerEvent};
use crate::connections::{Close, Connection, Graceful, Usage};
use crate::error::{Failure, FailureKind};
use crate::keys::{ConnectionKey, NodeKey, PeerKey};
use crate::limits::{
    DRAIN_SCAN_CONNECTIONS_FREE, DRAIN_SCAN_NANOS_PER_CONNECTION, IDLE_GOAWAY_NANOS,
    LATE_CALL_NANOS,
};
use crate::os::{Os, Owner};
use crate::peers::{Drain, Peer, Stage, down};
use crate::value::Value;

impl<O: Os> Turn<O> {
    /// Starts a node's graceful shutdown (drain). [`Turn::check_drained`] completes it.
    pub(crate) fn drain_node(&mut self, node: NodeKey) {
        let slot = self.nodes.slot_of(node).ok();
        let Some(slot) = slot.filter(|slot| self.nodes.stage(*slot) == Stage::Open) else {
            return;
        };
        self.nodes.drain(slot).last_early_call = self.calls.last_serial();
        self.nodes.draining += 1;
        self.members.note_draining(slot);
        self.connections.reactor.refresh_clock();
        self.nodes.close_listeners(&self.connections.reactor, slot);
        self.enter(slot, Stage::Serving);
        self.check_drained();
    }

    /// Applies `change` to a node's drain, which may then advance at the next flush.
    pub(crate) fn update_drain(&mut self, node: NodeKey, change: impl FnOnce(&mut Drain) -> bool) {
        if let Ok(slot) = self.nodes.slot_of(node)
            && change(self.nodes.drain(slot))
        {
            self.connections.reactor.wake();
        }
    }

    /// Ends a draining node's serving for good, and fails its queued calls as retry-safe.
    pub(crate) fn time_out_drain(&mut self, node: NodeKey) {
        if let Ok(slot) = self.nodes.slot_of(node) {
            self.nodes.drain(slot).has_timed_out = true;
            self.connections.reactor.refresh_clock();
            self.check_drained();
        }
    }

    /// Lets a draining node serve the calls in a batch, whose handlers may run before the next flush.
    pub(super) fn resume_serving(&mut self, node: u32, batch: &Batch) {
        let is_work = |event: &Event| {
            matches!(
                event,
                Event::Request { .. } | Event::Send { .. } | Event::StreamOpened { .. }
            )
        };
        if batch.events.iter().any(is_work) {
            self.nodes.drain(node).resume();
        }
    }

    /// Advances the drain of each draining node, and reports `Drained` once its connections have
    /// closed.
    fn check_drained(&mut self) {
        for slot in self.nodes.draining_slots() {
            self.advance_drain(slot);
        }
    }

    /// Like [`Turn::check_drained`], for a flush.
    pub(super) fn check_drained_if_due(&mut self) {
        for slot in self.nodes.draining_slots() {
            // The stage of a drain that is held follows without a scan.
            if self.nodes.drain(slot).is_held || self.take_scan(slot) {
                self.advance_drain(slot);
            }
        }
    }

    /// Whether a draining node's connections may be examined now. If not, a timer prompts another
    /// flush. The pause grows with their number, so that scans take a bounded share of the time.
    fn take_scan(&mut self, slot: u32) -> bool {
        let count = (self.connections.count()).saturating_sub(DRAIN_SCAN_CONNECTIONS_FREE) as u64;
        let (reactor, drain) = (&mut self.connections.reactor, self.nodes.drain(slot));
        let now = reactor.now();
        if let Some(at) = drain.next_scan_at.filter(|at| *at > now) {
            if !std::mem::replace(&mut drain.is_scan_deferred, true) {
                reactor.schedule(at, Owner::Wake);
            }
            return false;
        }
        drain.next_scan_at = Some(now.after_nanos(count * DRAIN_SCAN_NANOS_PER_CONNECTION));
        drain.is_scan_deferred = false;
        true
    }

    fn advance_drain(&mut self, slot: u32) {
        let stage = self.stage_due(slot);
        if stage != self.nodes.stage(slot) {
            self.enter(slot, stage);
        }
        let now = self.connections.reactor.now();
        let late_until = &mut self.nodes.drain(slot).late_until;
        if late_until.take_if(|end| *end <= now).is_some() {
            self.abort_late_calls(slot);
        }
        if stage == Stage::Confirming && self.is_confirmed(slot) && !self.await_unsent(slot) {
            self.enter(slot, Stage::Closing);
        }
        self.close_unneeded(slot);
    }

    /// Returns the stage that fits a draining node's remaining work.
    fn stage_due(&self, slot: u32) -> Stage {
        let Some(drain) = self.nodes.get(slot).map(|node| &node.drain) else {
            return Stage::Closing;
        };
        if drain.stage == Stage::Closing {
            return Stage::Closing;
        }
        let busy = match drain.has_timed_out {
            true => Stage::Finishing,
            false => Stage::Serving,
        };
        let stage_of = |conn: &Connection<O>| {
            let (requests, all) = conn.open_calls();
            let excused = || drain.excused_on(conn.key).filter(|call| conn.is_open(call));
            let has_requests = requests > excused().filter(|call| !call.is_stream).count() as u64;
            // The application may flush between two synchronous handlers of one batch.
            let is_delivering = drain.stage == Stage::Serving && self.delivering == Some(conn.key);
            match (
                has_requests || is_delivering,
                all > excused().count() as u64 && !is_idle(drain, conn),
            ) {
                (true, _) => busy,
                (false, true) => Stage::Finishing,
                (false, false) => Stage::Confirming,
            }
        };
        let connections = self.connections.iter().filter(|conn| conn.node == slot);
        // A stranded message needs a new connection, which only a node that serves may dial.
        match drain.is_held || self.calls.stranded_groups(slot).next().is_some() {
            true => busy,
            false => connections.map(stage_of).fold(Stage::Confirming, Ord::min),
        }
    }

    fn enter(&mut self, slot: u32, stage: Stage) {
        let drain = self.nodes.drain(slot);
        let was_serving = std::mem::replace(&mut drain.stage, stage) == Stage::Serving;
        if stage == Stage::Serving {
            drain.late_until = None;
        } else if was_serving {
            let end = self.connections.reactor.now().after_nanos(LATE_CALL_NANOS);
            drain.late_until = Some(end);
            self.connections.reactor.schedule(end, Owner::Wake);
        }
        if stage == Stage::Confirming {
            let end = self
                .connections
                .reactor
                .now()
                .after_nanos(IDLE_GOAWAY_NANOS);
            drain.idle_until = Some(end);
            self.connections.reactor.schedule(end, Owner::Wake);
        }
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        // Queued calls have not started, so they fail as retry-safe like new ones.
        let failure = Failure::draining();
        for peer in self.peers.of_node(slot) {
            if stage > Stage::Serving {
                self.calls.fail_waiting(connections, nodes, peer, &failure);
            }
            if stage == Stage::Closing && !self.peers.get(peer).is_ok_and(Peer::is_for_gossip) {
                self.peers.stop_dialling(connections, peer, &failure);
            }
        }
        for connection in connections.of_node(slot) {
            self.announce_drain(connection);
        }
        self.settle();
    }

    /// Sends GOAWAY on a connection if its node drains, unless that was done before.
    pub(super) fn announce_drain(&mut self, connection: ConnectionKey) {
        let Some(conn) = self.connections.get(connection) else {
            return;
        };
        let Some(codec) = &conn.codec else { return };
        // In Zeebe's protocol a dialer takes no work. What it sends instead of GOAWAY confirms its
        // earlier one-way messages, and so must follow those of the handlers.
        let last_silent_stage = match conn.role == Role::Dialer && !codec.has_goaway() {
            true => Stage::Serving,
            false => Stage::Open,
        };
        if self.nodes.stage(conn.node) <= last_silent_stage {
            return;
        }
        self.connections.with(connection, |conn, _| {
            if let Some(codec) = &mut conn.codec {
                codec.goaway(FaultCode::ShuttingDown, "the node is shutting down");
            }
        });
        self.connections.flush_one(connection);
    }

    /// Fails the requests and streams that a node has begun during its drain.
    fn abort_late_calls(&mut self, slot: u32) {
        let text = "this node is draining, and does not wait for a call that began after that";
        let error = Failure::new(FailureKind::ShuttingDown, text);
        let (connections, nodes) = (&mut self.connections, &mut self.nodes);
        let after = nodes.drain(slot).last_early_call;
        (self.calls).abort_since(connections, nodes, slot, after, &error);
        for (peer, connection, id) in std::mem::take(&mut nodes.drain(slot).late_streams) {
            // The error is ignored: it only means that the stream has ended.
            let _ = connections.command(connection, |codec, _| {
                codec.stream_reset(id, FaultCode::ShuttingDown, Retry::Unknown, text);
                Ok(())
            });
            let event = PeerEvent::Aborted {
                connection,
                stream: Some(id),
                error: error.clone(),
            };
            nodes.push_event(slot, peer, event);
        }
    }

    /// Whether a node without calls can close its connections without losing a message.
    fn is_confirmed(&self, slot: u32) -> bool {
        let is_excused = |key| self.nodes.is_excused(slot, key);
        let is_settled = |conn: &Connection<O>| match is_excused(conn.key) {
            true => conn.is_confirmed(),
            false => conn.is_settled() || !conn.is_established,
        };
        let is_of_node = |peer| self.peers.get(peer).is_ok_and(|peer| peer.node == slot);
        self.awaited(slot).all(is_settled)
            && !self.calls.peers_with_queued_messages().any(is_of_node)
    }

    /// Returns the connections that a node at `Stage::Confirming` waits for.
    fn awaited(&self, slot: u32) -> impl Iterator<Item = &Connection<O>> {
        let drain = self.nodes.get(slot).map(|node| &node.drain);
        let now = self.connections.reactor.now();
        let overdue = drain.filter(|drain| drain.idle_until.is_some_and(|end| end <= now));
        let own = self
            .connections
            .iter()
            .filter(move |conn| conn.node == slot);
        own.filter(move |conn| {
            !overdue.is_some_and(|drain| is_idle(drain, conn) && !conn.may_owe_output())
        })
    }

    /// Makes a node's connections wait until the kernel has sent their output. Returns whether one
    /// has to.
    fn await_unsent(&mut self, slot: u32) -> bool {
        let mut is_any_left = false;
        for key in self.awaited(slot).map(|conn| conn.key).collect::<Vec<_>>() {
            is_any_left |= self.connections.with(key, Connection::await_unsent) == Some(true);
        }
        is_any_left
    }

    /// Closes the connections that a draining node is still accepting and, at `Stage::Closing`, all
    /// others but a member's for gossip. One with an excused call closes itself after that call.
    fn close_unneeded(&mut self, slot: u32) {
        let is_over = self.nodes.stage(slot) == Stage::Closing;
        let unneeded = match is_over {
            true => self.connections.of_node(slot),
            false => self.nodes.handshaking(slot),
        };
        let is_member = self.members.contains(slot);
        for connection in unneeded {
            let conn = self.connections.get(connection);
            if is_member && conn.is_some_and(|conn| conn.gossip.is_exclusive) {
                continue;
            }
            if is_over && self.nodes.is_excused(slot, connection) {
                self.connections.shut_down(connection, Graceful::Drained);
            } else {
                let failure = Failure::new(FailureKind::ShuttingDown, "this node was drained");
                (self.connections).close(connection, Close::Finished(Some(failure)));
            }
        }
        self.settle();
        if is_over {
            self.nodes.drain(slot).stage = Stage::Drained;
            self.nodes.draining -= 1;
            (self.nodes).push_event(slot, PeerKey::default(), PeerEvent::Drained);
            self.connections.reactor.wake();
        }
    }

    /// Breaks all of a node's connections without sending anything more, as a crash would.
    pub(crate) fn break_connections(&mut self, node: NodeKey) {
        let Ok(slot) = self.nodes.slot_of(node) else {
            return;
        };
        self.connections.reactor.refresh_clock();
        for connection in self.connections.of_node(slot) {
            let how = Close::Lost(Failure::closed());
            self.connections.close(connection, how);
        }
        self.settle();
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
        for group in self.calls.stranded_groups(slot).collect::<Vec<_>>() {
            (self.calls).drop_stranded(&mut self.connections, &mut self.nodes, group);
        }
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
        // A connection stays open while it has one-way messages to deliver. Nothing else waits for it.
        if let Ok(entry) = self.peers.get(peer) {
            for connection in entry.connections() {
                let event = PeerEvent::Aborted {
                    connection,
                    stream: None,
                    error: failure.clone(),
                };
                self.nodes.push_event(entry.node, peer, event);
            }
        }
        self.check_going_away(peer);
        self.settle();
    }
}

/// Whether a connection has nothing to finish or deliver, and no call to expect that could be served.
fn is_idle<O: Os>(drain: &Drain, conn: &Connection<O>) -> bool {
    (drain.serves_nothing || conn.gossip.is_exclusive || conn.usage == Usage::Gossip)
        && conn.codec.as_ref().is_some_and(Codec::is_idle)
}
