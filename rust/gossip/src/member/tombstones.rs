//! Tombstones of forgotten generations (G-9).

use std::collections::{BTreeMap, VecDeque};

use crate::limits::TOMBSTONES_MAX;

/// The record of how a forgotten generation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tombstone {
    /// The generation left or was superseded by a later one, and is never accepted again.
    Final,
    /// The generation was declared dead. It may be alive behind a partition that outlasted its
    /// record, so it can return in a later incarnation.
    Dead {
        /// The incarnation in which it was declared dead.
        incarnation: u32,
        /// The highest datagram counter accepted from it. Datagrams up to this one may be replays.
        counter: u64,
    },
}

/// The ids of up to 131,072 forgotten generations, so that replayed datagrams cannot revive them. A
/// key rotation invalidates such recordings and clears the ids.
#[derive(Clone, Debug, Default)]
pub struct Tombstones {
    ids: BTreeMap<u64, Tombstone>,
    order: VecDeque<u64>,
}

impl Tombstones {
    /// Returns the tombstone of the generation `sid`, if it has one.
    #[inline]
    #[must_use]
    pub fn get(&self, sid: u64) -> Option<Tombstone> {
        if self.ids.is_empty() {
            return None;
        }
        self.ids.get(&sid).copied()
    }

    /// Whether the generation `sid` left or was superseded, and so can never return.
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
