//! Cluster key rotation (G-60 to G-62).

#[cfg(test)]
mod model;

use crate::error::Misuse;
use crate::limits::KEY_BYTES;
use crate::time::Time;

use super::{EventKind, Node};

/// The timer for discarding the old cluster key.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyRetirement {
    retire_at: Option<Time>,
}

impl KeyRetirement {
    pub(super) const fn deadline(&self) -> Option<Time> {
        self.retire_at
    }
}

/// The progress of a change of the cluster key, as this member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The number (epoch) of the newest installed cluster key.
    pub epoch: u8,
    /// Whether the rotation is in progress here: the old key is still installed.
    pub in_progress: bool,
    /// Number of members that are alive or suspected, including the local one.
    pub present: u32,
    /// Number of alive or suspected members that have installed the newest cluster key.
    pub installed: u32,
    /// Number of alive or suspected members that have seen all others install the newest cluster
    /// key.
    pub ready: u32,
    /// The names of up to 32 alive or suspected members that have not installed the newest cluster
    /// key.
    pub laggards: Vec<Box<str>>,
}

const LAGGARDS_MAX: usize = 32;

impl Node {
    /// Installs the next cluster key and starts a rotation. Install it on every member, in any
    /// order and at any time, over a channel that does not depend on the old key.
    ///
    /// Each member advertises that it has the key, and uses it towards members that have it too.
    /// Once it has seen all members install it, it advertises that it is ready. The old key is
    /// discarded one dissemination time after all members are ready.
    ///
    /// # Errors
    /// [`Misuse`] in plaintext, after leaving, during another rotation, or if `epoch` is not one
    /// above the newest (modulo 256).
    pub fn install_key(
        &mut self,
        now: Time,
        epoch: u8,
        key: &[u8; KEY_BYTES],
    ) -> Result<(), Misuse> {
        if self.leaving || self.departed {
            return Err(Misuse::Departed);
        }
        self.keyring.install(epoch, key)?;
        // Members that have only the new key were ignored until now, so run anti-entropy soon to
        // learn of them.
        self.sync.expedite();
        self.update_description(now, |profile| profile.installed = epoch);
        self.tick_rotation(now);
        Ok(())
    }

    /// Reports the progress of the current key rotation.
    #[must_use]
    pub fn rotation(&self) -> Rotation {
        let epoch = self.keyring.newest();
        let mut rotation = Rotation {
            epoch,
            in_progress: self.keyring.oldest() != epoch,
            present: 0,
            installed: 0,
            ready: 0,
            laggards: Vec::new(),
        };
        for (_, record) in self
            .table
            .iter()
            .filter(|(_, record)| record.state.is_present())
        {
            let installed = record.profile.installed == epoch;
            rotation.present += 1;
            rotation.installed += u32::from(installed);
            rotation.ready += u32::from(record.profile.ready == epoch);
            if !installed && rotation.laggards.len() < LAGGARDS_MAX {
                rotation.laggards.push(record.profile.name.clone());
            }
        }
        rotation
    }

    /// Whether this member certainly shares a cluster key with one that advertises these key
    /// numbers. A member is only sure to hold its newest key (`installed`) and the newest that it
    /// has seen everyone install (`ready`), because it may discard an older one at any time (G-62).
    #[inline]
    pub(super) fn shares_key_with(&self, installed: u8, ready: u8) -> bool {
        let own = self.profile();
        let has = |epoch| epoch == own.installed || epoch == own.ready;
        has(installed) || has(ready)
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
    /// member that has no newer key and knows no other member can never join, so it stops.
    pub(super) fn refused_for_key(&mut self, epoch: u8) {
        if self.is_alone() && epoch == self.keyring.newest() {
            self.end(EventKind::KeyRetired);
        }
    }

    /// Advances a key rotation, once per probe interval. When all members have the new key, this
    /// member advertises that it is ready. When all are ready, it schedules discarding the old key.
    pub(super) fn tick_rotation(&mut self, now: Time) {
        if self.keyring.oldest() == self.keyring.newest() || self.leaving {
            return;
        }
        let rotation = self.rotation();
        let epoch = rotation.epoch;
        if rotation.installed == rotation.present && self.profile().ready != epoch {
            self.update_description(now, |profile| profile.ready = epoch);
        }
        let all_ready =
            rotation.ready == rotation.present && rotation.installed == rotation.present;
        if !all_ready {
            self.key_retirement.retire_at = None;
        } else if self.key_retirement.retire_at.is_none() {
            let settling = self.settings.dissemination_nanos(rotation.present);
            self.key_retirement.retire_at = Some(now.after_nanos(settling));
        }
    }

    /// Discards the old cluster key when that is due. Datagrams recorded under that key can then no
    /// longer be replayed, so the tombstones that guard against such replays are cleared too.
    pub(super) fn tick_key_retirement(&mut self, now: Time) {
        if self.key_retirement.retire_at.is_some_and(|at| at <= now) {
            self.key_retirement.retire_at = None;
            self.keyring.retire();
            self.tombstones.clear();
        }
    }
}
