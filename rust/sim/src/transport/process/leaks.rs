//! Checks that a process stays within its memory bound during a run, and has leaked nothing once
//! the workload has stopped.

use crate::transport::checker::Checker;

use super::Process;

/// If a process holds more received bytes than this for one connection, the run counts as having
/// exercised flow control.
const MUCH_BYTES: u64 = 128 << 10;
/// The received bytes that a connection may hold after the workload has stopped. Old connections
/// are still being replaced then, so a new one may hold part of its HELLO handshake frame.
const HELLO_BYTES_MAX: u64 = 256;

impl Process {
    /// Checks that no connection makes this process hold more than `bytes_max`.
    pub(crate) fn check_memory(&self, checker: &mut Checker, bytes_max: u64) {
        for (connection, bytes) in self.driver.held_bytes() {
            checker.cover("a connection was weighed");
            if bytes > bytes_max {
                let (kind, slot) = (self.kind, self.slot);
                let text = format!(
                    "{connection:?} makes the {kind:?} of slot {slot} hold {bytes} bytes of {bytes_max}"
                );
                checker.report_violation("memory", &text);
            } else if bytes > MUCH_BYTES {
                checker.cover("a peer made a node hold much");
            }
        }
    }

    /// Checks for leaks after the workload has stopped: all flow-control credit has been returned,
    /// and no call, stream or byte is pending.
    pub(crate) fn check_quiet(&self, checker: &mut Checker) {
        // A Zeebe client that lost power in mid-message leaves a partial message behind, until the
        // timeout for slow messages closes the connection.
        let left = if self.plan.zeebe > 0 {
            self.plan.workload.bytes
        } else {
            0
        };
        self.check_memory(checker, HELLO_BYTES_MAX + left);
        if let Some(found) = self.driver.engine.node_statistics(self.dial_node) {
            checker.check_losses(self.pid, found.protocol.unconfirmed);
            if found.closed.contains_key("certificate_expired") {
                checker.cover("a certificate expired");
            }
        }
        let window = u64::from(self.plan.limits.request_window_count);
        for peer in self.driver.peers() {
            let Some(found) = self.driver.engine.peer_statistics(peer) else {
                continue;
            };
            checker.cover("a peer was looked at after quiet");
            let credit = found.protocol.request_credit;
            let protocol = self.driver.engine.peer_info(peer).map(|info| info.protocol);
            let missing = match protocol {
                Some("zt/1") if self.driver.engine.is_up(peer) => window.saturating_sub(credit),
                _ => 0,
            };
            let left = [
                ("calls wait", found.pending_calls as u64),
                ("bytes wait to be written", found.queue_bytes as u64),
                ("requests have no reply", found.protocol.requests_in_flight),
                ("requests run", found.protocol.requests_running),
                ("streams are open", found.protocol.streams_open),
                ("requests of credit are missing", missing),
            ];
            let Some((what, count)) = left.into_iter().find(|(_, count)| *count > 0) else {
                continue;
            };
            let (kind, slot) = (self.kind, self.slot);
            let text = format!("{count} {what} at the {kind:?} of slot {slot}, with {peer:?}");
            checker.report_violation("credit", &text);
        }
    }
}
