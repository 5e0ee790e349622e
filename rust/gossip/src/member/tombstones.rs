//! Tombstones: the ids of members that were removed from the member table, kept so that old
//! messages cannot bring them back (G-9).

use std::collections::{BTreeMap, VecDeque};

use crate::limits::TOMBSTONES_MAX;

/// What is remembered about a member id after its removal from the member table: how that member
/// ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tombstone {
    /// The member left, or was replaced by a restart with a new id. The old id is never accepted
    /// again.
    Final,
    /// The member was declared dead. It may really be alive behind a long partition, so it can
    /// return if it advertises a higher incarnation number.
    Dead {
        /// The member's incarnation number when it was declared dead.
        incarnation: u32,
        /// The highest datagram counter accepted from the member. Datagrams up to this one may be
        /// replays, and are dropped.
        counter: u64,
    },
}

/// The ids of up to 131,072 removed members, so that replayed datagrams cannot revive them. The ids
/// are cleared after a key rotation, because datagrams recorded under the old key no longer
/// authenticate.
#[derive(Clone, Debug, Default)]
pub struct Tombstones {
    ids: BTreeMap<u64, Tombstone>,
    order: VecDeque<u64>,
}

impl Tombstones {
    /// Returns the tombstone of the member id `sid`, if it has one.
    #[inline]
    #[must_use]
    pub fn get(&self, sid: u64) -> Option<Tombstone> {
        if self.ids.is_empty() {
            return None;
        }
        self.ids.get(&sid).copied()
    }

    /// Whether the member with the id `sid` has left or was replaced by a restart, so that this id
    /// can never return.
    #[inline]
    #[must_use]
    pub fn is_final(&self, sid: u64) -> bool {
        self.get(sid) == Some(Tombstone::Final)
    }

    /// Adds or replaces the tombstone of `sid`, evicting the oldest if the set is full.
    pub fn add(&mut self, sid: u64, tombstone: Tombstone) {
        if self.ids.insert(sid, tombstone).is_some() {
            return;
        }
        self.order.push_back(sid);
        if self.order.len() > TOMBSTONES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
    }

    /// Removes the tombstone of `sid`.
    pub fn remove(&mut self, sid: u64) {
        if self.ids.remove(&sid).is_some() {
            self.order.retain(|&other| other != sid);
        }
    }

    /// The number of tombstones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Whether there are no tombstones.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Removes all tombstones.
    pub fn clear(&mut self) {
        self.ids.clear();
        self.order.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn g_9_the_oldest_tombstone_is_evicted_at_the_limit() {
        let mut tombstones = Tombstones::default();
        (1..=TOMBSTONES_MAX as u64).for_each(|sid| tombstones.add(sid, Tombstone::Final));
        tombstones.add(1, Tombstone::Final);
        assert!(tombstones.is_final(1) && tombstones.len() == TOMBSTONES_MAX);
        tombstones.add(u64::MAX, Tombstone::Final);
        assert!(
            !tombstones.is_final(1) && tombstones.is_final(2) && tombstones.len() == TOMBSTONES_MAX
        );
        tombstones.clear();
        assert!(!tombstones.is_final(2) && tombstones.is_empty());
    }

    #[test]
    fn g_9_a_removed_tombstone_can_be_added_again() {
        let mut tombstones = Tombstones::default();
        let dead = |incarnation| Tombstone::Dead {
            incarnation,
            counter: 5,
        };
        tombstones.add(7, dead(1));
        assert!(tombstones.get(7) == Some(dead(1)) && !tombstones.is_final(7));
        tombstones.remove(7);
        assert_eq!((tombstones.get(7), tombstones.len()), (None, 0));
        tombstones.add(7, dead(2));
        tombstones.add(7, Tombstone::Final);
        assert!(tombstones.is_final(7) && tombstones.len() == 1);
    }
}
