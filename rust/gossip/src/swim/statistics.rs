//! A member's counters.

use strum::VariantArray;

use crate::error::Drop;

/// A member's counters since its start. Byte counts include headers and tags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Datagrams sent, over UDP or connections.
    pub datagrams_sent: u64,
    /// Total size of the datagrams sent.
    pub bytes_sent: u64,
    /// Datagrams received, including dropped ones.
    pub datagrams_received: u64,
    /// Total size of the datagrams received.
    pub bytes_received: u64,
    /// Received datagrams that were dropped, indexed by reason.
    pub dropped: [u64; Drop::VARIANTS.len()],
    /// Outgoing datagrams that were discarded because the output queue was full.
    pub output_dropped: u64,
    /// Rumours written into datagrams.
    pub rumours_sent: u64,
    /// Probes started.
    pub probes: u64,
    /// Probes that got neither a direct nor an indirect ack.
    pub probes_failed: u64,
    /// Number of times that the local member refuted a report that it was suspected or dead.
    pub refutations: u64,
    /// Number of times that this member began to suspect another, after its own probe failed or a
    /// rumour reported it.
    pub suspicions: u64,
    /// Members that this member declared dead after their suspicion timed out.
    pub deaths: u64,
    /// Members that were not added because the member table was full.
    pub members_refused: u64,
    /// Anti-entropy exchanges started.
    pub syncs: u64,
}

impl Statistics {
    pub(super) fn drop(&mut self, reason: Drop) {
        self.dropped[reason as usize] += 1;
    }

    /// The number of datagrams dropped for `reason`.
    #[must_use]
    pub const fn dropped_for(&self, reason: Drop) -> u64 {
        self.dropped[reason as usize]
    }
}
