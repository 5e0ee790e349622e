//! The limits of gossip, fixed and configurable.

use crate::error::Misuse;

/// Size of a datagram's unencrypted header.
pub const HEADER_BYTES: usize = 18;
/// Size of the AEAD tag that ends a datagram.
pub const TAG_BYTES: usize = 16;
/// A datagram's overhead: header and tag.
pub const ENVELOPE_BYTES: usize = HEADER_BYTES + TAG_BYTES;
/// Size of a cluster key.
pub const KEY_BYTES: usize = 32;
/// The datagram size that every member supports. With IPv6 and UDP headers it fits IPv6's minimum
/// MTU.
pub const DATAGRAM_BYTES_MIN: usize = 1_200;
/// The largest datagram accepted: a 9,000-byte jumbo frame minus the IPv6 and UDP headers.
pub const DATAGRAM_BYTES_CEILING: usize = 8_952;
/// Maximum length of a member's name.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum size of a member's encoded properties.
pub const PROPERTIES_BYTES_MAX: usize = 768;
/// Upper bound for [`Settings::members_max`].
pub const MEMBERS_CEILING: u32 = 65_536;
/// The highest incarnation number that can be sent. A member refutes a suspicion by raising its
/// incarnation, so one that is suspected at this value must rejoin under a new id instead.
pub const INCARNATION_MAX: u32 = i32::MAX as u32;
/// Number of recent datagram counters that are remembered per sender, to detect replays.
pub const WINDOW_COUNTERS: u64 = 1_024;
/// The maximum datagram counter, which has 48 bits on the wire.
pub const COUNTER_MAX: u64 = (1 << 48) - 1;
/// Maximum number of installed cluster keys: the current one and, during a rotation, the next.
pub const KEYS_MAX: usize = 2;
/// Number of hash buckets into which the member table is split. Two members compare the hashes of
/// their buckets to find the entries in which their tables differ.
pub const BUCKETS: usize = 256;
/// Maximum number of datagrams in the response to one anti-entropy request, which asks for the
/// entries in which two member tables differ.
pub const SYNC_DATAGRAMS_MAX: usize = 64;
/// Capacity of the output queue. Further datagrams are dropped, which the protocol treats as loss.
pub const OUTPUT_DATAGRAMS_MAX: usize = 1_024;
/// Maximum number of concurrent indirect probes on behalf of other members.
pub const RELAYS_MAX: usize = 256;
/// Maximum number of seed addresses.
pub const SEEDS_MAX: usize = 64;
/// Maximum number of join requests (hellos) that await a reply. Beyond that, the oldest is
/// forgotten. During a rotation, each seed gets one for each key.
pub const HELLOS_MAX: usize = SEEDS_MAX * KEYS_MAX;
/// Joins, updates, deaths and leaves are first gossiped in rounds that are this many times closer
/// together than normal ("fast dissemination", G-52).
pub const FAST_ROUND_FACTOR: u64 = 10;
/// While more rumours than this are queued, gossip rounds keep their normal interval even for
/// urgent rumours, which bounds the send rate.
pub const FAST_RUMOURS_MAX: usize = 512;
/// Maximum number of ids of removed members that are remembered, so that replayed datagrams cannot
/// revive them. Beyond that, the oldest id is evicted.
pub const TOMBSTONES_MAX: usize = 131_072;
/// Maximum number of ids (generations) that a member may use in quick succession. Needing more
/// means that another live member has the same name, so it gives the name up (G-35).
pub const GENERATIONS_MAX: u32 = 16;
/// Each period of this length in which a member keeps its id lowers by one its count of recent ids,
/// which [`GENERATIONS_MAX`] limits.
pub const GENERATION_REFILL_MS: u64 = 600_000;
/// Maximum time for which a member that leaves in the middle of its join waits for the seed's
/// member list, so that it knows whom to notify (G-34).
pub const LEAVE_WAIT_MS: u64 = 2_000;
/// Rate limit, and burst size, for responding to anti-entropy requests.
pub const SYNCS_PER_SECOND: u32 = 500;
/// Rate limit, and burst size, for the datagrams of anti-entropy responses: 2.4 MB/s at 1,200 bytes
/// each.
pub const SYNC_DATAGRAMS_PER_SECOND: u32 = 2_048;
/// Rate limit, and burst size, for the messages that help a member rejoin after it was wrongly
/// declared dead and then forgotten, as in a long partition (G-58).
pub const TOMBSTONE_REPLIES_PER_SECOND: u32 = 100;
/// Rate limit, and burst size, for the hellos with which a joiner responds to hellos that have a
/// higher epoch (G-67).
pub const EPOCH_REQUESTS_PER_SECOND: u32 = 10;
/// Upper bound for every configured duration: 24 hours.
pub const TIME_MS_CEILING: u32 = 24 * 60 * 60 * 1_000;

const _: () = {
    // The largest `alive` message (a member's name, address and properties) must fit in the
    // smallest datagram together with a ping.
    assert!(ENVELOPE_BYTES + 14 + 62 + NAME_BYTES_MAX + PROPERTIES_BYTES_MAX <= DATAGRAM_BYTES_MIN);
    assert!(ENVELOPE_BYTES + 8 + BUCKETS * 4 <= DATAGRAM_BYTES_MIN);
    assert!(DATAGRAM_BYTES_MIN <= DATAGRAM_BYTES_CEILING);
    assert!(SYNC_DATAGRAMS_MAX * 2 <= OUTPUT_DATAGRAMS_MAX);
    assert!(SYNC_DATAGRAMS_MAX < SYNC_DATAGRAMS_PER_SECOND as usize);
    assert!(WINDOW_COUNTERS.is_power_of_two());
};

/// The retransmission budget: the number of datagrams in which a member sends each rumour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// Each rumour is sent in a multiple of ⌈log10(N + 1)⌉ datagrams, in a cluster of N members.
    Logarithmic {
        /// The multiplier of the logarithm for rumours of refutations, deaths and leaves: 1 to 64.
        urgent: u32,
        /// The multiplier of the logarithm for rumours of suspicions, joins and updates: 1 to 64.
        other: u32,
    },
    /// Each rumour is sent in this many datagrams, regardless of cluster size: 1 to 1,024.
    Fixed(u32),
}

/// The formula for the minimum time that a suspected member gets to prove that it is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Floor {
    /// The minimum suspicion timeout is twice the time that a rumour needs to reach all members,
    /// plus this allowance for a slow member in milliseconds: 0 to 600,000.
    Additive(u32),
    /// The minimum suspicion timeout is this multiple of max(1, log10 N) probe intervals for N
    /// members, as in HashiCorp's memberlist: 1 to 64.
    Multiple(u32),
}

/// A member's limits and timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum size of a sent datagram: 1,200 to 8,952.
    pub datagram_bytes_max: usize,
    /// Maximum number of members in the view, including dead and departed ones: 2 to 65,536.
    pub members_max: u32,
    /// SWIM's protocol period: the time between two probes, unless Lifeguard stretches it because
    /// the local member is slow. 10 to 60,000.
    pub probe_interval_ms: u32,
    /// Lower bound of the adaptive wait for an ack before probing indirectly: 1 to
    /// `probe_timeout_ms_max`.
    pub probe_timeout_ms_min: u32,
    /// Upper bound of the adaptive wait for an ack: at most the probe interval.
    pub probe_timeout_ms_max: u32,
    /// Number of members that probe a target indirectly after a direct probe times out: 0 to 16.
    pub helpers: u32,
    /// Whether a UDP ping that times out is repeated over the TCP connection to the same member, in
    /// case only UDP is blocked.
    pub stream_probes: bool,
    /// Time between gossip rounds: 10 to 60,000.
    pub gossip_interval_ms: u32,
    /// Number of members that receive a datagram in each gossip round: 1 to 16.
    pub gossip_fanout: u32,
    /// Whether a member with no recent gossip round sends a new rumour immediately, and shortens
    /// the first rounds of urgent rumours. Otherwise every rumour waits for the next regular round.
    pub gossip_eager: bool,
    /// Whether pings and acks carry rumours.
    pub piggyback: bool,
    /// The number of datagrams in which each rumour is sent.
    pub budget: Budget,
    /// The minimum suspicion timeout.
    pub suspicion_floor: Floor,
    /// The maximum suspicion timeout, as a multiple of the minimum: 1 to 64.
    pub suspicion_ceiling: u32,
    /// Number of other members that must also suspect a member for its suspicion timeout to shrink
    /// to the minimum: 0 to 4.
    pub confirmations: u32,
    /// Maximum of Lifeguard's local health score, by which a member that is itself slow lengthens
    /// its probe interval and timeout: 0 to 8. Zero disables that.
    pub health_max: u32,
    /// Mean time between attempts to heal a partition, by contacting a dead member and a seed that
    /// is not in the cluster: 100 ms to 24 h.
    pub reconnect_interval_ms: u32,
    /// Minimum time between anti-entropy exchanges, in which two members reconcile their member
    /// tables: 100 ms to 24 h. It backs off to 16 times this value while exchanges bring nothing
    /// new.
    pub sync_interval_ms: u32,
    /// Time for which dead and departed members stay in the view: 1,000 to 24 h.
    pub remember_ms: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            datagram_bytes_max: DATAGRAM_BYTES_MIN,
            members_max: MEMBERS_CEILING,
            probe_interval_ms: 1_000,
            probe_timeout_ms_min: 50,
            probe_timeout_ms_max: 500,
            helpers: 3,
            stream_probes: true,
            gossip_interval_ms: 200,
            gossip_fanout: 3,
            gossip_eager: true,
            piggyback: true,
            budget: Budget::Logarithmic {
                urgent: 6,
                other: 4,
            },
            suspicion_floor: Floor::Additive(1_500),
            suspicion_ceiling: 6,
            confirmations: 3,
            health_max: 8,
            reconnect_interval_ms: 10_000,
            sync_interval_ms: 500,
            remember_ms: TIME_MS_CEILING,
        }
    }
}

fn in_range(
    name: &'static str,
    value: impl TryInto<u64>,
    min: u64,
    max: u64,
) -> Result<(), Misuse> {
    let value = value.try_into().unwrap_or(u64::MAX);
    if min <= value && value <= max {
        return Ok(());
    }
    Err(Misuse::OutOfRange(name, value, min, max))
}

impl Settings {
    /// Checks the range of every setting, and reports the first that is invalid.
    #[rustfmt::skip]
    pub fn validate(&self) -> Result<(), Misuse> {
        let day = u64::from(TIME_MS_CEILING);
        in_range("datagram_bytes_max", self.datagram_bytes_max, DATAGRAM_BYTES_MIN as u64, DATAGRAM_BYTES_CEILING as u64)?;
        in_range("members_max", self.members_max, 2, u64::from(MEMBERS_CEILING))?;
        in_range("probe_interval_ms", self.probe_interval_ms, 10, 60_000)?;
        in_range("probe_timeout_ms_max", self.probe_timeout_ms_max, 1, u64::from(self.probe_interval_ms))?;
        in_range("probe_timeout_ms_min", self.probe_timeout_ms_min, 1, u64::from(self.probe_timeout_ms_max))?;
        in_range("helpers", self.helpers, 0, 16)?;
        in_range("gossip_interval_ms", self.gossip_interval_ms, 10, 60_000)?;
        in_range("gossip_fanout", self.gossip_fanout, 1, 16)?;
        in_range("suspicion_ceiling", self.suspicion_ceiling, 1, 64)?;
        in_range("confirmations", self.confirmations, 0, 4)?;
        in_range("health_max", self.health_max, 0, 8)?;
        in_range("reconnect_interval_ms", self.reconnect_interval_ms, 100, day)?;
        in_range("sync_interval_ms", self.sync_interval_ms, 100, day)?;
        in_range("remember_ms", self.remember_ms, 1_000, day)?;
        self.validate_choices()
    }

    #[rustfmt::skip]
    fn validate_choices(&self) -> Result<(), Misuse> {
        match self.budget {
            Budget::Logarithmic { urgent, other } => {
                in_range("budget.urgent", urgent, 1, 64)?;
                in_range("budget.other", other, 1, 64)?;
            }
            Budget::Fixed(count) => in_range("budget", count, 1, 1_024)?,
        }
        match self.suspicion_floor {
            Floor::Additive(millis) => in_range("suspicion_floor", millis, 0, 600_000),
            Floor::Multiple(factor) => in_range("suspicion_floor", factor, 1, 64),
        }
    }

    /// The time for which a helper waits for the target's ack before it sends a negative ack.
    pub(crate) fn nack_wait_ms(&self) -> u64 {
        u64::from(self.probe_timeout_ms_max) * 8 / 10
    }

    /// The number of datagrams in which a member sends one rumour, in a cluster of `count`.
    #[must_use]
    pub fn sends_max(&self, urgent: bool, count: u32) -> u16 {
        let sends = match self.budget {
            Budget::Fixed(sends) => sends,
            Budget::Logarithmic {
                urgent: factor,
                other,
            } => {
                let digits = count.checked_ilog10().unwrap_or(0) + 1;
                digits * if urgent { factor } else { other }
            }
        };
        // The cast is lossless: `digits` is at most 10, and factors and fixed budgets are
        // validated.
        sends as u16
    }

    /// Gossip rounds until a rumour has reached practically all of `count` members: log4 N for
    /// exponential growth at fan-out 3, ln(N) / 3 for the stragglers, and a margin of 2.
    #[must_use]
    pub fn dissemination_rounds(count: u32) -> f64 {
        let logarithm = f64::from(count.max(1)).ln();
        logarithm / 4_f64.ln() + logarithm / 3.0 + 2.0
    }

    /// The dissemination time: nanoseconds until a rumour has reached practically all of `count`
    /// members.
    #[must_use]
    pub fn dissemination_nanos(&self, count: u32) -> u64 {
        let rounds = Self::dissemination_rounds(count);
        (rounds * f64::from(self.gossip_interval_ms) * 1e6) as u64
    }

    /// The minimum suspicion timeout in nanoseconds, in a cluster of `count`.
    #[must_use]
    pub fn suspicion_nanos_min(&self, count: u32) -> u64 {
        match self.suspicion_floor {
            Floor::Additive(slow) => {
                2 * self.dissemination_nanos(count) + u64::from(slow) * 1_000_000
            }
            Floor::Multiple(factor) => {
                let digits = f64::from(count.max(1)).log10().max(1.0);
                (f64::from(factor) * digits * f64::from(self.probe_interval_ms) * 1e6) as u64
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_settings_are_valid() {
        assert_eq!(Settings::default().validate(), Ok(()));
    }

    #[test]
    fn settings_accept_their_bounds_and_reject_values_beyond() {
        type Set = fn(&mut Settings, u64);
        let cases: [(Set, u64, u64); 5] = [
            (|s, v| s.datagram_bytes_max = v as usize, 1_200, 8_952),
            (|s, v| s.members_max = v as u32, 2, 65_536),
            (|s, v| s.helpers = v as u32, 0, 16),
            (|s, v| s.gossip_fanout = v as u32, 1, 16),
            (|s, v| s.budget = Budget::Fixed(v as u32), 1, 1_024),
        ];
        for (set, min, max) in cases {
            let check = |value| {
                let mut settings = Settings::default();
                set(&mut settings, value);
                settings.validate().is_ok()
            };
            assert!(check(min) && check(max) && !check(max + 1));
            assert!(min == 0 || !check(min - 1));
        }
    }

    #[test]
    fn g_52_retransmissions_and_suspicion_timeout_grow_with_the_log_of_the_cluster_size() {
        let settings = Settings::default();
        let sends: Vec<u16> = [1, 9, 10, 99, 100, 10_000]
            .map(|count| settings.sends_max(false, count))
            .into();
        assert_eq!(sends, [4, 4, 8, 8, 12, 20]);
        assert_eq!(settings.sends_max(true, 10_000), 30);
        let floors = [100, 10_000].map(|count| settings.suspicion_nanos_min(count) / 100_000_000);
        assert_eq!(floors, [42, 61]);
        let memberlist = Settings {
            suspicion_floor: Floor::Multiple(4),
            ..settings
        };
        assert_eq!(memberlist.suspicion_nanos_min(10_000), 16_000_000_000);
        assert_eq!(memberlist.suspicion_nanos_min(3), 4_000_000_000);
    }
}
