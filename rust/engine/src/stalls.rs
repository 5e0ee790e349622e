//! Notices that the event loop has not run for so long that peers take this node for dead.
//!
//! Keepalives are sent by the event loop on purpose: a thread would keep the connections of a hung
//! process alive. So a stall can only be measured afterwards, by how late a timer is handled.

use std::collections::BTreeSet;

use ztransport_proto::time::Time;

use crate::batch::PeerEvent;
use crate::connections::{Connection, Connections};
use crate::keys::PeerKey;
use crate::limits::{GRPC_STALL_MS, STALL_NANOS_MIN, STALL_PROBE_NANOS};
use crate::os::{Os, Owner, Reactor};
use crate::peers::Nodes;

/// Measures the gaps between an engine's polls.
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

    /// Call it on each poll, after reading the clock and before a new turn begins.
    #[inline]
    pub(crate) fn check<O: Os>(&mut self, connections: &Connections<O>, nodes: &mut Nodes<O>) {
        let now = connections.reactor.now();
        let before = std::mem::replace(&mut self.polled_at, now);
        if now.saturating_since(before) >= STALL_NANOS_MIN {
            report(connections, nodes, before);
        }
    }

    /// gRPC connections have no frequent timer that could be late, so this provides one.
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
    // Between turns, the loop may sleep until the alarm.
    let due_at = match (reactor.is_in_turn(), reactor.alarm_at()) {
        (true, _) => polled_at,
        (false, Some(alarm_at)) => alarm_at.max(polled_at),
        (false, None) => return,
    };
    let nanos = reactor.now().saturating_since(due_at);
    if nanos < STALL_NANOS_MIN {
        return;
    }
    let milliseconds = nanos / 1_000_000;
    let at_risk = connections.iter().filter(|link| link.greeted);
    let at_risk = at_risk.filter(|link| milliseconds >= tolerance_ms(link));
    for node in at_risk.map(|link| link.node).collect::<BTreeSet<_>>() {
        let event = PeerEvent::LoopBlocked { milliseconds };
        nodes.tell(node, PeerKey::default(), event);
    }
}

/// How late a keepalive may be before the peer disconnects.
fn tolerance_ms<O: Os>(link: &Connection<O>) -> u64 {
    let limits = link.protocol_limits();
    let protocol = link.codec.as_ref().map(ztransport_proto::Codec::protocol);
    let timeout_ms = match (protocol, link.hello()) {
        (Some("grpc"), _) => return GRPC_STALL_MS,
        (Some("zt/1"), Some(hello)) => hello.liveness_timeout_ms,
        _ => limits.liveness_timeout_ms,
    };
    (timeout_ms - limits.ping_interval_ms.min(timeout_ms / 3)).into()
}
