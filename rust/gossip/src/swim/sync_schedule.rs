//! Decides when to start an anti-entropy exchange (G-41, G-43).
//!
//! Every ping and ack carries the digest of its sender's view. A mismatch is normal while a rumour
//! spreads, so an exchange starts only once mismatches have persisted for a dissemination time.
//! Exchanges that bring nothing new back off exponentially.
//!
//! An exchange that reports many members as newly alive means that this member is new, or that a
//! partition has healed. The member then *catches up*: it syncs with a random member every gossip
//! interval, until several exchanges in a row bring nothing or the digests match.

use crate::limits::{BUCKETS, SYNC_DATAGRAMS_MAX, Settings};
use crate::time::Time;
use crate::wire::Message;

/// Number of consecutive anti-entropy exchanges that may bring nothing new before their interval
/// starts to grow. The first members tried may lack the same updates as this one.
const EMPTY_SYNCS_BEFORE_BACKOFF: u32 = 3;
/// Maximum number of times that backoff doubles the interval between anti-entropy exchanges.
const DOUBLINGS_MAX: u32 = 4;
/// A member that learns of this many live members in one anti-entropy exchange is far behind, and
/// starts running exchanges in quick succession ("catching up").
const CATCH_UP_THRESHOLD: u32 = 256;

/// Tracks whether the hashes (digests) of other members' tables match the local one, and when to
/// start the next anti-entropy exchange.
#[derive(Clone, Debug)]
pub(super) struct SyncSchedule {
    /// The time since which all received table hashes have matched the local one, and the table's
    /// count of state changes then.
    matched: Option<(Time, u64)>,
    /// The last time that a member's description was updated, as by a change of its properties.
    last_update: Option<Time>,
    differs_since: Option<Time>,
    /// The last time that another member's table hash differed from the local one.
    last_mismatch: Time,
    /// The start time of the last anti-entropy exchange.
    last_start: Option<Time>,
    /// The earliest time at which a differing table hash may start another anti-entropy exchange.
    next: Time,
    /// Number of consecutive anti-entropy exchanges that brought nothing new.
    empty_syncs: u32,
    /// Whether the current anti-entropy exchange has changed the member table.
    learned_something: bool,
    /// Number of members that the current anti-entropy exchange has reported as newly alive.
    newly_alive: u32,
    /// The time of the next anti-entropy exchange while this member is far behind the cluster;
    /// otherwise `None`.
    catch_up_at: Option<Time>,
    interval_ms: u64,
    /// Nanoseconds between anti-entropy exchanges while this member is far behind the cluster.
    catch_up_interval: u64,
    /// Selects which 32 bits of each bucket's 64-bit hash an anti-entropy request carries. It
    /// alternates, so that a collision in one half cannot hide a difference permanently.
    half: u8,
}

impl SyncSchedule {
    pub(super) fn new(settings: &Settings) -> Self {
        let interval_ms = u64::from(settings.sync_interval_ms);
        let catch_up_interval = u64::from(settings.gossip_interval_ms) * 1_000_000;
        Self {
            matched: None,
            last_update: None,
            differs_since: None,
            last_mismatch: Time::ZERO,
            last_start: None,
            next: Time::ZERO,
            empty_syncs: 0,
            learned_something: false,
            newly_alive: 0,
            catch_up_at: None,
            interval_ms,
            catch_up_interval,
            half: 0,
        }
    }

    /// The time since which the table hashes received from other members have all matched the
    /// local one; `None` if the last one did not, or the table has had further state changes.
    pub(super) fn matched_since(&self, state_changes: u64) -> Option<Time> {
        let matched = self.matched.filter(|&(_, then)| then == state_changes);
        matched.map(|(since, _)| since)
    }

    fn record_match(&mut self, now: Time, state_changes: u64) {
        let since = self.matched_since(state_changes).unwrap_or(now);
        self.matched = Some((since, state_changes));
    }

    /// Records that a member's description has changed.
    pub(super) const fn on_update(&mut self, now: Time) {
        self.last_update = Some(now);
    }

    /// Whether an update may still be spreading, which makes the table hashes differ although the
    /// members are the same (G-44).
    fn is_update_spreading(&self, now: Time, settling: u64) -> bool {
        self.last_update
            .is_some_and(|at| now.saturating_since(at) < settling)
    }

    /// Records that an anti-entropy response is complete. Under frequent updates the table hashes
    /// may never match, so it then stands in for a match. If it brings a member, that is a state
    /// change, which cancels the match.
    pub(super) fn on_response(&mut self, now: Time, state_changes: u64, settling: u64) {
        if self.is_update_spreading(now, settling) {
            self.record_match(now, state_changes);
        }
    }

    /// Lets the next differing table hash start an anti-entropy exchange, without first waiting for
    /// gossip to resolve the difference. Also resets the backoff.
    pub(super) const fn expedite(&mut self) {
        self.differs_since = Some(Time::ZERO);
        self.empty_syncs = 0;
    }

    /// Records that another member's table hash matched the local one. One match proves little,
    /// since that member may lack the same updates, so an earlier mismatch is forgotten only after
    /// `settling` nanoseconds without another.
    pub(super) fn on_digest_match(&mut self, now: Time, state_changes: u64, settling: u64) {
        self.record_match(now, state_changes);
        if now.saturating_since(self.last_mismatch) >= settling {
            self.differs_since = None;
            self.catch_up_at = None;
            self.empty_syncs = 0;
        }
    }

    /// Records that another member's table hash differed from the local one, and returns whether to
    /// start an anti-entropy exchange. The backoff must have passed, and either mismatches have
    /// lasted `settling` nanoseconds or the last exchange brought something new.
    pub(super) fn on_digest_mismatch(&mut self, now: Time, settling: u64) -> bool {
        if !self.is_update_spreading(now, settling) {
            self.matched = None;
        }
        self.last_mismatch = now;
        let since = *self.differs_since.get_or_insert(now);
        (self.learned_something || now.saturating_since(since) >= settling) && now >= self.next
    }

    /// Records the start of an anti-entropy exchange, and delays the next one longer if the
    /// previous ones brought nothing new.
    pub(super) fn begin(&mut self, now: Time) {
        self.empty_syncs = if self.learned_something {
            0
        } else {
            self.empty_syncs.saturating_add(1)
        };
        (self.learned_something, self.newly_alive) = (false, 0);
        self.last_start = Some(now);
        self.catch_up_at = self
            .catch_up_at
            .map(|_| now.after_nanos(self.catch_up_interval));
        let doublings = self
            .empty_syncs
            .saturating_sub(EMPTY_SYNCS_BEFORE_BACKOFF)
            .min(DOUBLINGS_MAX);
        self.next = now.after_millis(self.interval_ms << doublings);
        self.half ^= 1;
    }

    /// Whether to send an anti-entropy request back to a member whose own request showed that the
    /// tables differ. A minimum gap since the last exchange keeps two members from triggering each
    /// other endlessly.
    pub(super) fn may_sync_back(&self, now: Time) -> bool {
        self.last_start
            .is_none_or(|last_start| now.saturating_since(last_start) >= self.catch_up_interval)
    }

    pub(super) const fn mark_useful(&mut self) {
        self.learned_something = true;
    }

    /// Counts a member that the current anti-entropy exchange reported as newly alive. At
    /// `CATCH_UP_THRESHOLD`, schedules further exchanges in quick succession.
    pub(super) fn count_newly_alive(&mut self, now: Time) {
        self.newly_alive += 1;
        if self.newly_alive == CATCH_UP_THRESHOLD {
            let earliest = self.last_start.map_or(now, |last_start| {
                last_start.after_nanos(self.catch_up_interval)
            });
            self.catch_up_at = Some(earliest.max(now));
        }
    }

    /// Whether to ask for more immediately after an anti-entropy response was cut off at its size
    /// limit. That is worthwhile only if it averaged one newly alive member per datagram, and no
    /// further exchange is scheduled anyway.
    pub(super) const fn continues_truncated(&self) -> bool {
        self.catch_up_at.is_none() && self.newly_alive >= SYNC_DATAGRAMS_MAX as u32
    }

    /// The time of the next anti-entropy exchange, if this member is far behind and has scheduled
    /// one.
    pub(super) const fn catch_up_at(&self) -> Option<Time> {
        self.catch_up_at
    }

    /// Whether the next of the rapid anti-entropy exchanges of a member that is far behind is due.
    /// Ends that series once several in a row have brought nothing new.
    pub(super) fn is_catch_up_due(&mut self, now: Time) -> bool {
        if self.catch_up_at.is_none_or(|at| at > now) {
            return false;
        }
        self.catch_up_at = self
            .catch_up_at
            .filter(|_| self.learned_something || self.empty_syncs < EMPTY_SYNCS_BEFORE_BACKOFF);
        self.catch_up_at.is_some()
    }

    /// Appends an anti-entropy request, with the currently selected 32 bits of each hash in
    /// `hashes`. The remaining buckets are reported as empty.
    pub(super) fn write(&self, hashes: &[u64], out: &mut Vec<u8>) {
        let mut buckets = [0; BUCKETS * 4];
        for (chunk, &bucket) in buckets.chunks_exact_mut(4).zip(hashes) {
            chunk.copy_from_slice(&half_of(bucket, self.half).to_le_bytes());
        }
        let half = self.half;
        let buckets = &buckets;
        Message::Digest { half, buckets }.encode(out);
    }
}

pub(super) const fn half_of(bucket: u64, half: u8) -> u32 {
    (bucket >> (32 * half as u32)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A schedule whose anti-entropy exchange began at time 0, and reported `newly_alive` members
    /// 20 ms later.
    fn after_sync_with(newly_alive: u32) -> SyncSchedule {
        let mut sync = SyncSchedule::new(&Settings::default());
        sync.begin(Time::ZERO);
        (0..newly_alive).for_each(|_| sync.count_newly_alive(ms(20)));
        sync
    }

    fn ms(millis: u64) -> Time {
        Time::ZERO.after_millis(millis)
    }

    #[test]
    fn g_43_a_sync_that_reveals_many_new_members_schedules_further_syncs() {
        assert_eq!(after_sync_with(CATCH_UP_THRESHOLD - 1).catch_up_at(), None);
        let mut sync = after_sync_with(CATCH_UP_THRESHOLD);
        assert_eq!(sync.catch_up_at(), Some(ms(200)));
        assert!(!sync.is_catch_up_due(ms(199)) && sync.is_catch_up_due(ms(200)));
        sync.begin(ms(200));
        assert_eq!(sync.catch_up_at(), Some(ms(400)), "one interval later");
    }

    #[test]
    fn g_43_the_next_sync_is_due_at_once_if_a_response_with_many_new_members_arrives_late() {
        let mut sync = SyncSchedule::new(&Settings::default());
        sync.begin(Time::ZERO);
        (0..CATCH_UP_THRESHOLD).for_each(|_| sync.count_newly_alive(ms(900)));
        assert_eq!(sync.catch_up_at(), Some(ms(900)));
    }

    #[test]
    fn g_43_rapid_catch_up_syncs_stop_after_several_bring_nothing_new() {
        let mut sync = after_sync_with(CATCH_UP_THRESHOLD);
        sync.mark_useful();
        let mut followed = 0;
        for at in (200..).step_by(200).take(20) {
            if sync.is_catch_up_due(ms(at)) {
                sync.begin(ms(at));
                followed += 1;
            }
        }
        // The first exchange follows a useful one and resets the count of empty ones, so one more
        // than the limit runs.
        assert_eq!(
            (followed, sync.catch_up_at()),
            (EMPTY_SYNCS_BEFORE_BACKOFF + 1, None)
        );
    }

    #[test]
    fn g_43_rapid_catch_up_syncs_stop_once_member_table_hashes_keep_matching() {
        let mut sync = after_sync_with(CATCH_UP_THRESHOLD);
        assert!(!sync.on_digest_mismatch(ms(100), 1_000_000));
        sync.on_digest_match(ms(100), 7, 1_000_000);
        assert!(
            sync.catch_up_at().is_some(),
            "the last mismatch is too recent"
        );
        sync.on_digest_match(ms(101), 7, 1_000_000);
        assert_eq!(sync.catch_up_at(), None);
    }

    #[test]
    fn g_41_a_truncated_sync_response_is_continued_if_it_averaged_one_new_member_per_datagram() {
        let cut = SYNC_DATAGRAMS_MAX as u32;
        let continues = [cut - 1, cut, CATCH_UP_THRESHOLD - 1]
            .map(|newly_alive| after_sync_with(newly_alive).continues_truncated());
        assert_eq!(continues, [false, true, true]);
        assert!(
            !after_sync_with(CATCH_UP_THRESHOLD).continues_truncated(),
            "catch-up is already scheduled"
        );
    }
}
