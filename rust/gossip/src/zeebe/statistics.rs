//! Counters of one member.

/// A member's counters since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Probes started, including those of seed addresses and those on behalf of other members.
    pub probes: u64,
    /// Probes that got no reply from the intended member.
    pub probes_failed: u64,
    /// Requests sent for another member's full member list.
    pub syncs: u64,
    /// Requests for another member's full member list that got no valid reply.
    pub syncs_failed: u64,
    /// Datagrams queued for sending.
    pub datagrams_sent: u64,
    /// Gossip datagrams accepted.
    pub datagrams_taken: u64,
    /// Datagrams dropped for being malformed, or for having another cluster or subject.
    pub datagrams_dropped: u64,
    /// Incoming requests that were malformed.
    pub requests_malformed: u64,
    /// Outdated rumours that reported a removed member as alive.
    pub stale: u64,
    /// Probes started to verify a rumour of a member's death or return.
    pub checked: u64,
    /// Received member records that were ignored: the member table was full, the address or state
    /// was missing, or the incarnation number was negative or too far in the future.
    pub refused: u64,
    /// Number of times that this member began to suspect another, after its own probe failed or a
    /// rumour reported it.
    pub suspicions: u64,
    /// Members removed as failed.
    pub deaths: u64,
    /// Number of times that the local member refuted a wrong report about itself.
    pub refutations: u64,
}

impl Statistics {
    /// Lists all counters with their names.
    #[must_use]
    pub const fn by_name(&self) -> [(&'static str, u64); 14] {
        [
            ("probes", self.probes),
            ("probes_failed", self.probes_failed),
            ("syncs", self.syncs),
            ("syncs_failed", self.syncs_failed),
            ("datagrams_sent", self.datagrams_sent),
            ("datagrams_taken", self.datagrams_taken),
            ("datagrams_dropped", self.datagrams_dropped),
            ("requests_malformed", self.requests_malformed),
            ("stale", self.stale),
            ("checked", self.checked),
            ("refused", self.refused),
            ("suspicions", self.suspicions),
            ("deaths", self.deaths),
            ("refutations", self.refutations),
        ]
    }
}
