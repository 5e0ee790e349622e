//! Detects event loop stalls that are long enough for peers to consider this node dead.
//!
//! The event loop sends the keepalives on purpose: a separate thread would keep the connections of
//! a hung process alive. So a stall can only be measured afterwards, from how late a timer is
//! handled.

use std::collections::BTreeSet;

use ztransport_proto::time::Time;

use crate::batch::PeerEvent;
use crate::connections::{Connection, Connections};
use crate::keys::PeerKey;
use crate::limits::{GRPC_STALL_MS, STALL_NANOS_MIN, STALL_PROBE_NANOS};
use crate::os::{Os, Owner, Reactor};
use crate::peers::Nodes;

/// Detects a blocked event loop by measuring the gaps between an engine's polls.
pub(crate) struct Stalls {
    polled_at: Time,
    probe_at: Time,
}

impl Stalls {
    pub(crate) fn new(now: Time) -> Stalls {
        Stalls {
            polled_at: now,
            probe_at: now,
        }
    }

    /// Reports `PeerEvent::LoopBlocked` if the event loop has been blocked since the last poll for
    /// so long that peers may disconnect. Call it on each poll, after reading the clock and before
    /// a new turn (loop iteration) begins.
    #[inline]
    pub(crate) fn check<O: Os>(&mut self, connections: &Connections<O>, nodes: &mut Nodes<O>) {
        let now = connections.reactor.now();
        let before = std::mem::replace(&mut self.polled_at, now);
        if now.saturating_since(before) >= STALL_NANOS_MIN {
            report(connections, nodes, before);
        }
    }

    /// Schedules a periodic timer while gRPC clients may be connected. Their connections have no
    /// frequent timer of their own whose lateness would reveal a stall.
    #[inline]
    pub(crate) fn probe<O: Os>(&mut self, reactor: &mut Reactor<O>, nodes: &Nodes<O>) {
        if reactor.now() >= self.probe_at && nodes.may_have_grpc_clients() {
            self.probe_at = reactor.now().after_nanos(STALL_PROBE_NANOS);
            reactor.schedule(self.probe_at, Owner::Wake);
        }
    }
}

#[cold]
fn report<O: Os>(connections: &Connections<O>, nodes: &mut Nodes<O>, polled_at: Time) {
    let reactor = &connections.reactor;
    // Between loop iterations the loop may simply have slept, so only the time since its timer
    // fired counts as a stall.
    let due_at = match (reactor.is_in_turn(), reactor.timer_at()) {
        (true, _) => polled_at,
        (false, Some(timer_at)) => timer_at.max(polled_at),
        (false, None) => return,
    };
    let nanos = reactor.now().saturating_since(due_at);
    if nanos < STALL_NANOS_MIN {
        return;
    }
    let milliseconds = nanos / 1_000_000;
    let at_risk = connections.iter().filter(|conn| conn.is_established);
    let at_risk = at_risk.filter(|conn| milliseconds >= tolerance_ms(conn));
    for node in at_risk.map(|conn| conn.node).collect::<BTreeSet<_>>() {
        let event = PeerEvent::LoopBlocked { milliseconds };
        nodes.push_event(node, PeerKey::default(), event);
    }
}

/// Returns how late our keepalive may be before the peer disconnects, in milliseconds.
fn tolerance_ms<O: Os>(conn: &Connection<O>) -> u64 {
    let limits = conn.protocol_limits();
    let protocol = conn.codec.as_ref().map(ztransport_proto::Codec::protocol);
    let timeout_ms = match (protocol, conn.hello()) {
        (Some("grpc"), _) => return GRPC_STALL_MS,
        (Some("zt/1"), Some(hello)) => hello.liveness_timeout_ms,
        _ => limits.liveness_timeout_ms,
    };
    (timeout_ms - limits.ping_interval_ms.min(timeout_ms / 3)).into()
}
