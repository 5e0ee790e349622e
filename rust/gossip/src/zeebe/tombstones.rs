//! Tombstones of removed members.

use std::collections::{BTreeMap, VecDeque};

/// The last incarnation number of each removed member, so that outdated rumours cannot revive it.
/// At `count_max` entries, the oldest is evicted.
#[derive(Debug)]
pub(super) struct Tombstones {
    incarnations: BTreeMap<String, i64>,
    order: VecDeque<String>,
    count_max: usize,
}

impl Tombstones {
    pub(super) const fn new(count_max: usize) -> Self {
        Self {
            incarnations: BTreeMap::new(),
            order: VecDeque::new(),
            count_max,
        }
    }

    pub(super) fn insert(&mut self, id: &str, incarnation: i64) {
        self.remove(id);
        if self.order.len() >= self.count_max
            && let Some(oldest) = self.order.pop_front()
        {
            self.incarnations.remove(&oldest);
        }
        self.incarnations.insert(id.to_owned(), incarnation);
        self.order.push_back(id.to_owned());
    }

    pub(super) fn remove(&mut self, id: &str) {
        if self.incarnations.remove(id).is_some() {
            self.order.retain(|other| other != id);
        }
    }

    /// Whether the member was removed at `incarnation` or a later one.
    pub(super) fn covers(&self, id: &str, incarnation: i64) -> bool {
        self.incarnations
            .get(id)
            .is_some_and(|last| incarnation <= *last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_tombstone_is_evicted_when_full() {
        let mut tombstones = Tombstones::new(2);
        tombstones.insert("a", 5);
        tombstones.insert("b", 5);
        assert!(tombstones.covers("a", 5) && !tombstones.covers("a", 6));
        tombstones.insert("a", 7);
        assert!(tombstones.covers("a", 6) && tombstones.covers("b", 4));
        tombstones.insert("c", 1);
        assert!(
            !tombstones.covers("b", 4) && tombstones.covers("a", 7) && tombstones.covers("c", 1)
        );
        tombstones.remove("a");
        assert!(!tombstones.covers("a", 0));
    }
}
