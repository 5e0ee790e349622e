//! Cluster key rotation (G-60 to G-65).

#[cfg(test)]
mod model;
mod progress;

use crate::error::Misuse;
use crate::limits::KEY_BYTES;
use crate::member::{REACH_FINGERPRINT, Record};
use crate::seal::fingerprint;
use crate::time::Time;
use crate::wire::{Description, Message};

use super::output::Content;
use super::{EventKind, Node};

pub use progress::Rotation;

/// The time for which a joiner whose key is being retired waits for the next one. A program that
/// restarts during a rollout installs that key right after it has begun to join.
const NEXT_KEY_WAIT_MS: u64 = 1_000;
/// The time for which a joiner's rotation waits for a seed's reply, before the next may begin.
const SEED_WAIT_MS: u64 = 2_000;
/// Maximum number of members that are asked for their description in one probe interval.
const DESCRIPTION_REQUESTS_MAX: usize = 32;

/// The timers that end the use of the old cluster key.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyRetirement {
    /// The time at which to discard the old key.
    retire_at: Option<Time>,
    /// The time at which a joiner stops, because its only key was refused.
    give_up_at: Option<Time>,
    /// The time at which a joiner's rotation becomes provisional.
    provisional_at: Option<Time>,
    /// Whether no seed has admitted this joiner with either key. The cluster may be several
    /// rotations ahead, so the rotation counts as finished and the next may begin. The seeds may
    /// also just be down, so the old key stays, and the rotation resumes if a laggard appears (G-64).
    is_provisional: bool,
    /// Whether a provisional rotation has had a laggard, and is now reported like any other. It
    /// still admits the next key, which the driver may have accepted a moment earlier.
    has_resumed: bool,
}

impl KeyRetirement {
    pub(super) fn deadline(&self) -> Option<Time> {
        let timers = [self.retire_at, self.give_up_at, self.provisional_at];
        timers.into_iter().flatten().min()
    }
}

/// Whether another member has this member's newest key (G-63).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyMatch {
    Same,
    /// It has no key of that epoch.
    Missing,
    /// It has another key for that epoch.
    Different,
    /// It has a key for that epoch, but its description was relayed without the fingerprint.
    Unknown,
}

impl Node {
    /// Installs the cluster key of `epoch`. Install it on every member, in any order and at any
    /// time, over a channel that does not depend on the old key.
    ///
    /// Each member advertises that it has the key. Once it has seen all members install the same
    /// one, it advertises that it is ready. The old key is discarded one dissemination time after
    /// all members are ready.
    ///
    /// Installing the newest key again changes nothing. Another key for the epoch of a rotation in
    /// progress replaces the newest; [`Rotation::is_correctable`] says when that is safe.
    ///
    /// # Errors
    /// [`Misuse`] in plaintext, after leaving, for the next epoch during a rotation that is not
    /// provisional, and for any other epoch.
    pub fn install_key(
        &mut self,
        now: Time,
        epoch: u8,
        key: &[u8; KEY_BYTES],
    ) -> Result<(), Misuse> {
        if self.leaving || self.departed {
            return Err(Misuse::Departed);
        }
        let fingerprint = Some(fingerprint(key));
        if (epoch, fingerprint) == (self.keyring.newest(), self.keyring.fingerprint()) {
            return Ok(());
        }
        if self.key_retirement.is_provisional && epoch == self.keyring.newest().wrapping_add(1) {
            self.keyring.retire();
        }
        self.keyring.install(epoch, key)?;
        self.forget_sender_keys();
        self.key_retirement = KeyRetirement::default();
        // Members that have only the new key were ignored until now, so run anti-entropy soon to
        // learn of them.
        self.sync.expedite();
        self.join.expedite(now);
        self.update_description(now, |profile| {
            (profile.installed, profile.ready) = (epoch, epoch.wrapping_sub(1));
            profile.fingerprint = fingerprint;
        });
        self.tick_rotation(now);
        Ok(())
    }

    /// Discards the cached sender keys, which are found by epoch, when an epoch gets another key.
    pub(super) fn forget_sender_keys(&mut self) {
        for sender in self.senders.values_mut() {
            sender.key = None;
        }
    }

    /// Whether this member holds an old cluster key alongside the newest.
    #[must_use]
    pub fn is_rotating(&self) -> bool {
        self.keyring.oldest() != self.keyring.newest()
    }

    /// Compares this member's newest key with what another member advertises. Without a
    /// fingerprint, as from the public codec, equal epochs count as equal keys.
    fn compare_keys(&self, other: &Description<'_>) -> KeyMatch {
        let own = self.profile();
        if other.installed != own.installed {
            // A member that has finished this rotation may already have begun the next.
            return match other.ready == own.installed {
                true => KeyMatch::Same,
                false => KeyMatch::Missing,
            };
        }
        let has_fingerprint = other.reach & REACH_FINGERPRINT != 0;
        match (own.fingerprint, other.fingerprint) {
            (Some(ours), Some(theirs)) if ours != theirs => KeyMatch::Different,
            (Some(_), None) if has_fingerprint && self.is_rotating() => KeyMatch::Unknown,
            _ => KeyMatch::Same,
        }
    }

    fn key_match(&self, record: &Record) -> KeyMatch {
        self.compare_keys(&record.profile.describe(record.incarnation))
    }

    /// Whether this member shares a cluster key with the one described. A member is only sure to
    /// hold its newest key (`installed`) and the newest that it has seen everyone install
    /// (`ready`), because it may discard an older one at any time (G-62).
    #[inline]
    pub(super) fn shares_key_with(&self, other: &Description<'_>) -> bool {
        let own = self.profile();
        let has = |epoch| epoch == other.installed || epoch == other.ready;
        let shares_old_key = own.ready != own.installed && has(own.ready);
        shares_old_key || (has(own.installed) && self.compare_keys(other) != KeyMatch::Different)
    }

    /// Selects the cluster key for a datagram to a member. It is the old one until that member is
    /// ready or uses the new one itself, because until then it may still replace its new key. Once
    /// all live members have the new key, dead members get that, because their records are outdated.
    #[inline]
    pub(super) fn epoch_for(&self, record: &Record) -> u8 {
        let (oldest, newest) = (self.keyring.oldest(), self.keyring.newest());
        if oldest == newest || (self.is_retiring(oldest) && !record.state.is_present()) {
            return newest;
        }
        let last_key = self
            .senders
            .get(&record.sid)
            .and_then(|sender| sender.key.as_ref());
        let uses_newest = last_key.is_some_and(|key| key.epoch() == newest);
        let relies_on_oldest = [record.profile.installed, record.profile.ready].contains(&oldest)
            || self.key_match(record) == KeyMatch::Different;
        if relies_on_oldest && !uses_newest {
            oldest
        } else {
            newest
        }
    }

    /// Whether the cluster key numbered `epoch` is the old one, and about to be discarded because
    /// all members have the new one. It is then accepted only from known live members, and in join
    /// requests so that they can be refused.
    #[inline]
    pub(super) fn is_retiring(&self, epoch: u8) -> bool {
        let newest = self.keyring.newest();
        epoch != newest && self.profile().ready == newest
    }

    /// Handles a seed's reply that the cluster key numbered `epoch` is about to be discarded. A
    /// member that knows no other member cannot join without a newer key, so it stops unless it
    /// gets one soon.
    pub(super) fn refused_for_key(&mut self, now: Time, epoch: u8) {
        if self.is_alone() && epoch == self.keyring.newest() {
            let give_up_at = now.after_millis(NEXT_KEY_WAIT_MS);
            self.key_retirement.give_up_at.get_or_insert(give_up_at);
            self.key_retirement.is_provisional = true;
        }
    }

    /// Advances a key rotation, once per probe interval. When all members have the new key, this
    /// member advertises that it is ready. When all are ready, it schedules discarding the old key.
    pub(super) fn tick_rotation(&mut self, now: Time) {
        self.leave_if_key_is_lost(now);
        if !self.is_rotating() || self.leaving {
            return;
        }
        if self.is_alone() && !self.key_retirement.is_provisional {
            let at = now.after_millis(SEED_WAIT_MS);
            self.key_retirement.provisional_at.get_or_insert(at);
        }
        self.request_descriptions();
        let rotation = self.rotation();
        let epoch = rotation.epoch;
        let retirement = &mut self.key_retirement;
        retirement.has_resumed |= retirement.is_provisional && rotation.in_progress;
        // A joiner that knows nobody yet cannot tell whether the others have its key (G-64).
        let all_installed = rotation.installed == rotation.present
            && rotation.mismatched.is_empty()
            && !self.is_alone();
        if all_installed && self.profile().ready != epoch {
            self.update_description(now, |profile| profile.ready = epoch);
        }
        if !all_installed || rotation.ready != rotation.present {
            self.key_retirement.retire_at = None;
        } else if self.key_retirement.retire_at.is_none() {
            let settling = self.settings.dissemination_nanos(rotation.present);
            self.key_retirement.retire_at = Some(now.after_nanos(settling));
        }
    }

    /// Asks the members that block the rotation for their own description, if the stored one may be
    /// incomplete or outdated. Digests reveal neither: a relay may have dropped the fingerprint,
    /// and an incarnation can arrive without the description that came with it.
    fn request_descriptions(&mut self) {
        let newest = self.keyring.newest();
        let is_doubtful = |record: &Record| {
            let may_be_outdated = record.incarnation > record.profile.version;
            match self.key_match(record) {
                KeyMatch::Unknown => true,
                KeyMatch::Same if record.profile.ready == newest => false,
                _ => may_be_outdated,
            }
        };
        let doubtful: Vec<(u32, u64)> = self
            .participants()
            .filter(|&(slot, record)| slot != self.own_slot && record.state.is_present())
            .filter(|(_, record)| is_doubtful(record))
            .map(|(slot, record)| (slot, record.sid))
            .take(DESCRIPTION_REQUESTS_MAX)
            .collect();
        for (slot, sid) in doubtful {
            let mut body = Vec::new();
            Message::Want(&sid.to_le_bytes()).encode(&mut body);
            self.send_to_slot(slot, Content::Body(body));
        }
    }

    /// Makes an observer leave once the others are about to discard its key (G-65).
    pub(super) fn leave_if_key_is_lost(&mut self, now: Time) {
        if !self.is_sealed() || self.leave_by.is_some() || !self.profile().is_observer() {
            return;
        }
        let next = self.keyring.newest().wrapping_add(1);
        if (self.participants()).any(|(_, record)| record.profile.ready == next) {
            self.report_end(EventKind::KeyRetired);
            self.leave(now);
        }
    }

    /// The records of the members that take part in rotations: all but observers.
    pub(super) fn participants(&self) -> impl Iterator<Item = (u32, &Record)> {
        let records = self.table.iter();
        records.filter(|(_, record)| !record.profile.is_observer())
    }

    /// Discards the old cluster key when that is due. Datagrams recorded under that key can then no
    /// longer be replayed, so the tombstones that guard against such replays are cleared too.
    pub(super) fn tick_key_retirement(&mut self, now: Time) {
        let timers = &mut self.key_retirement;
        let gives_up = timers.give_up_at.take_if(|at| *at <= now).is_some();
        let retires = timers.retire_at.take_if(|at| *at <= now).is_some();
        if timers.provisional_at.take_if(|at| *at <= now).is_some() && self.is_alone() {
            self.key_retirement.is_provisional = true;
        }
        if gives_up && self.is_alone() {
            self.end(EventKind::KeyRetired);
        }
        // A member may have replaced its key since the timer was set.
        if retires && self.rotation().mismatched.is_empty() {
            self.keyring.retire();
            self.tombstones.clear();
        }
    }
}
