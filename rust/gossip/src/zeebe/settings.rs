//! Zeebe's membership settings and defaults, and limits that Zeebe does not have.

use crate::error::Misuse;
use crate::kryo::limits::RECORDS_MAX;

/// Maximum number of seed addresses, which Zeebe calls contact points.
pub const SEEDS_MAX: usize = 64;
/// Maximum number of concurrent probes on behalf of others. Further requests get a negative reply.
pub const RELAYS_MAX: usize = 64;
/// Maximum number of concurrent probes that verify rumours of a member's death or return.
pub const CHECKS_MAX: usize = 16;
/// Maximum number of members that are notified of a leave over a connection. All get a datagram.
pub const LEAVE_PROBES_MAX: usize = 64;
/// Number of gossip rounds in which a change is sent. Zeebe uses one, so that each of its rumours
/// misses about a fifth of the members.
pub const RUMOUR_ROUNDS: u32 = 3;
/// Maximum size of the records in one datagram, unless a single record is larger.
pub const GOSSIP_BYTES_MAX: usize = 1_300;
/// Capacity of the output queue. Further datagrams are dropped, which the protocol treats as loss.
pub const DATAGRAMS_MAX: usize = 8_192;
/// Maximum milliseconds by which a received incarnation number, which starts at its member's
/// wall-clock time, may be ahead of the local wall clock.
pub const AHEAD_MS_MAX: i64 = 24 * 60 * 60 * 1_000;
/// The initial delay between fetches of another member's list (syncs) while the lists differ. It
/// doubles up to the sync interval.
pub const UNSETTLED_SYNC_MS: u32 = 250;
/// The minimum timeout of a request for another member's full member list.
pub const SYNC_TIMEOUT_MS_MIN: u32 = 1_000;
/// Upper bound for every configured duration: 24 hours.
pub const TIME_MS_CEILING: u32 = 24 * 60 * 60 * 1_000;

/// The section `cluster.membership` of a Zeebe broker or gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Whether a locally detected suspicion is sent to all members immediately.
    pub broadcast_updates: bool,
    /// Whether a member that refutes a suspicion of itself sends that to all members, instead of
    /// only gossiping it.
    pub broadcast_disputes: bool,
    /// Whether a suspected member is notified directly.
    pub notify_suspect: bool,
    /// Time between gossip rounds: 10 to 60,000.
    pub gossip_interval_ms: u32,
    /// Number of members that receive the rumours in each gossip round: 1 to 16.
    pub gossip_fanout: u32,
    /// Time from the end of one probe to the start of the next: 10 to 60,000.
    pub probe_interval_ms: u32,
    /// The timeout of a direct probe: 1 to 60,000.
    pub probe_timeout_ms: u32,
    /// Number of probes, one direct and the rest indirect, that must fail before a member is
    /// suspected: 0 to 16.
    pub suspect_probes: u32,
    /// Time for which a member is suspected before it is removed: 0 to 24 h.
    pub failure_timeout_ms: u32,
    /// Time between fetches of another member's full list (syncs) while the lists agree: 10 ms to
    /// 24 h.
    pub sync_interval_ms: u32,
    /// Maximum number of members in the view: 2 to 4,096.
    pub members_max: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            broadcast_updates: false,
            broadcast_disputes: true,
            notify_suspect: false,
            gossip_interval_ms: 250,
            gossip_fanout: 2,
            probe_interval_ms: 1_000,
            probe_timeout_ms: 100,
            suspect_probes: 3,
            failure_timeout_ms: 10_000,
            sync_interval_ms: 10_000,
            members_max: 1_024,
        }
    }
}

impl Settings {
    /// Checks the range of every setting, and reports the first that is invalid.
    ///
    /// # Errors
    /// [`Misuse::OutOfRange`] with Zeebe's name for the setting.
    pub fn validate(&self) -> Result<(), Misuse> {
        let day = TIME_MS_CEILING;
        for (name, value, min, max) in [
            ("gossipInterval", self.gossip_interval_ms, 10, 60_000),
            ("gossipFanout", self.gossip_fanout, 1, 16),
            ("probeInterval", self.probe_interval_ms, 10, 60_000),
            ("probeTimeout", self.probe_timeout_ms, 1, 60_000),
            ("suspectProbes", self.suspect_probes, 0, 16),
            ("failureTimeout", self.failure_timeout_ms, 0, day),
            ("syncInterval", self.sync_interval_ms, 10, day),
            ("members_max", self.members_max, 2, RECORDS_MAX as u32),
        ] {
            if value < min || value > max {
                let [value, min, max] = [value, min, max].map(u64::from);
                return Err(Misuse::OutOfRange(name, value, min, max));
            }
        }
        Ok(())
    }

    /// The timeout of a sync request: the probe timeout, but at least a second.
    pub(super) fn sync_timeout_ms(&self) -> u32 {
        self.probe_timeout_ms.max(SYNC_TIMEOUT_MS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeebe_settings_accept_their_bounds_and_reject_values_beyond() {
        assert_eq!(Settings::default().validate(), Ok(()));
        type Set = fn(&mut Settings, u32);
        let cases: [(Set, u32, u32); 4] = [
            (|s, v| s.gossip_interval_ms = v, 10, 60_000),
            (|s, v| s.gossip_fanout = v, 1, 16),
            (|s, v| s.probe_timeout_ms = v, 1, 60_000),
            (|s, v| s.members_max = v, 2, 4_096),
        ];
        for (set, min, max) in cases {
            let check = |value| {
                let mut settings = Settings::default();
                set(&mut settings, value);
                settings.validate().is_ok()
            };
            assert!(check(min) && check(max) && !check(min - 1) && !check(max + 1));
        }
    }
}
