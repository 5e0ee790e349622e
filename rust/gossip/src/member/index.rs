//! A copy-on-write index that finds a member's position (slot) in the member table, from the hash
//! of its id or name.

use std::sync::Arc;

const SHARDS: usize = 256;

/// Maps hashes to table slots, in 256 sorted shards. A keyed hash keeps the shards short. A shard
/// is copied on write, so thousands of simulated members can share one index and keep it in cache.
#[derive(Clone, Debug)]
pub(super) struct Index {
    shards: Arc<[Shard]>,
}

type Shard = Arc<[(u64, u32)]>;

impl Index {
    pub(super) fn new() -> Self {
        Self {
            shards: vec![Shard::from([]); SHARDS].into(),
        }
    }

    const fn shard(hash: u64) -> usize {
        (hash >> 56) as usize
    }

    /// Returns the first slot stored under `hash` for which `matches` is true.
    #[inline]
    pub(super) fn find(&self, hash: u64, mut matches: impl FnMut(u32) -> bool) -> Option<u32> {
        let shard = &self.shards[Self::shard(hash)];
        let start = shard.partition_point(|&(other, _)| other < hash);
        let same = shard[start..]
            .iter()
            .take_while(|&&(other, _)| other == hash);
        same.map(|&(_, slot)| slot).find(|&slot| matches(slot))
    }

    pub(super) fn insert(&mut self, hash: u64, slot: u32) {
        let shard = &mut Arc::make_mut(&mut self.shards)[Self::shard(hash)];
        let at = shard.partition_point(|&entry| entry < (hash, slot));
        let (before, after) = shard.split_at(at);
        *shard = [before, &[(hash, slot)], after].concat().into();
    }

    pub(super) fn remove(&mut self, hash: u64, slot: u32) {
        let shard = &mut Arc::make_mut(&mut self.shards)[Self::shard(hash)];
        let others = shard.iter().filter(|&&entry| entry != (hash, slot));
        *shard = others.copied().collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_with_colliding_hashes_are_found_and_removed_separately() {
        let mut index = Index::new();
        for slot in [3, 1, 2] {
            index.insert(77, slot);
        }
        index.insert(78, 9);
        assert_eq!(index.find(77, |slot| slot == 2), Some(2));
        assert_eq!(index.find(77, |slot| slot == 9), None);
        let copy = index.clone();
        index.remove(77, 2);
        assert_eq!(index.find(77, |slot| slot == 2), None);
        assert_eq!(copy.find(77, |slot| slot == 2), Some(2));
    }
}
