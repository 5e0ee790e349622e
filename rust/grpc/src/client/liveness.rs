//! The client's keepalive timing: when to probe a silent server, and when to give up on it.

use ztransport_proto::limits::Limits;
use ztransport_proto::time::Time;

use crate::limits::WAITING_PROBE_INTERVAL_MS;

#[derive(Debug)]
pub(super) struct Liveness {
    pub(super) received_at: Time,
    pub(super) probed_at: Time,
}

impl Liveness {
    pub(super) fn new(now: Time) -> Self {
        Self {
            received_at: now,
            probed_at: now,
        }
    }

    /// The time of the next keepalive probe. It comes sooner while a request `is_waiting` for its
    /// reply, so that the caller can distinguish a slow handler from a frozen server.
    pub(super) fn probe_at(&self, limits: &Limits, is_waiting: bool) -> Time {
        let interval = grpc_or_general(limits.grpc_ping_interval_ms, limits.ping_interval_ms);
        let interval = interval.min(timeout_ms(limits) / 2);
        let quiet = self.received_at.max(self.probed_at);
        quiet.after_millis(match is_waiting {
            true => interval.min(WAITING_PROBE_INTERVAL_MS),
            false => interval,
        })
    }

    pub(super) fn dead_at(&self, limits: &Limits, is_established: bool) -> Time {
        self.received_at.after_millis(match is_established {
            true => timeout_ms(limits),
            false => limits.hello_timeout_ms.into(),
        })
    }
}

fn timeout_ms(limits: &Limits) -> u64 {
    grpc_or_general(limits.grpc_liveness_timeout_ms, limits.liveness_timeout_ms)
}

/// The gRPC-specific timeout or interval if it is set (nonzero), or else the general one.
///
/// Unlike our gRPC server, the client does not fall back to longer defaults: those suit a server
/// whose clients are behind proxies, but would delay a client's failover.
fn grpc_or_general(grpc: u32, general: u32) -> u64 {
    (if grpc > 0 { grpc } else { general }).into()
}
