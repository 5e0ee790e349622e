//! The table of all known members, including the local one.

use std::sync::Arc;

use crate::limits::BUCKETS;
use crate::random::{Random, mix};
use crate::time::Time;
use crate::wire::State;

use super::index::Index;
use super::pages::Pages;
use super::{Precedence, Profile};

/// One member's entry in the table of all known members.
#[derive(Clone, Debug)]
pub struct Record {
    /// The member's random id, which changes whenever the member restarts.
    pub sid: u64,
    /// The time of the member's last change of state or incarnation.
    pub since: Time,
    /// The latest known name, address and properties of the member.
    pub profile: Arc<Profile>,
    /// The member's latest known incarnation.
    pub incarnation: u32,
    /// Whether the member is alive, suspected, dead or has left.
    pub state: State,
}

impl Record {
    /// The rank of this record's state. A report about the member replaces the state only if it
    /// ranks higher.
    #[inline]
    #[must_use]
    pub fn precedence(&self) -> Precedence {
        Precedence::new(self.profile.generation, self.incarnation, self.state)
    }
}

/// One member's table of all members: its *view* of the cluster. Each record occupies a stable
/// numbered slot, and is indexed by id and by name. A hash of the alive and suspected members (the
/// digest) is updated with every change, so that two views can be compared cheaply.
#[derive(Clone, Debug)]
pub struct Table {
    slots: Pages<Option<Record>>,
    free: Vec<u32>,
    by_sid: Index,
    by_name: Index,
    digest_key: u64,
    index_key: u64,
    present: u32,
    len: u32,
    state_changes: u64,
    digest: u64,
    buckets: Vec<u64>,
}

impl Table {
    /// Creates an empty view. `digest_key` must be the same throughout the cluster, so that digests
    /// are comparable. `index_key` is a local secret, so that peers cannot cause hash collisions.
    #[must_use]
    pub fn new(digest_key: u64, index_key: u64) -> Self {
        Self {
            slots: Pages::new(),
            free: Vec::new(),
            by_sid: Index::new(),
            by_name: Index::new(),
            digest_key,
            index_key,
            present: 0,
            len: 0,
            state_changes: 0,
            digest: 0,
            buckets: vec![0; BUCKETS],
        }
    }

    /// The number of members that are alive or suspected.
    #[inline]
    #[must_use]
    pub const fn present(&self) -> u32 {
        self.present
    }

    /// A counter that advances whenever a present member is added or removed, or any member changes
    /// its state. An update of a member's description leaves it unchanged.
    #[must_use]
    pub const fn state_changes(&self) -> u64 {
        self.state_changes
    }

    /// The number of members in any state.
    #[must_use]
    pub const fn len(&self) -> u32 {
        self.len
    }

    /// Whether the view has no members.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of slots, including free ones. Every slot number is below it.
    #[must_use]
    pub const fn slots(&self) -> u32 {
        self.slots.len() as u32
    }

    /// A hash of the table, by which two members detect that their tables differ. It is the sum of
    /// a keyed hash of each alive or suspected member's id, generation, incarnation and state.
    #[inline]
    #[must_use]
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// The table's hash, split into 256 partial sums by a hash of the member id. Comparing these
    /// shows in which members two tables may differ.
    #[must_use]
    pub fn buckets(&self) -> &[u64] {
        &self.buckets
    }

    /// The index in `buckets` of the partial hash that covers the member with the id `sid`.
    #[inline]
    #[must_use]
    pub const fn bucket_of(&self, sid: u64) -> usize {
        (mix(sid ^ self.digest_key) >> 56) as usize
    }

    /// The record in `slot`, unless the slot is free.
    #[inline]
    #[must_use]
    pub fn get(&self, slot: u32) -> Option<&Record> {
        self.slots.get(slot as usize)?.as_ref()
    }

    /// Finds the slot of the member with the id `sid`.
    #[inline]
    #[must_use]
    pub fn find(&self, sid: u64) -> Option<u32> {
        let hash = mix(sid ^ self.index_key);
        self.by_sid.find(hash, |_| true)
    }

    /// Finds the slot of the member with this name. After a restart, that is its latest known run.
    #[must_use]
    pub fn find_name(&self, name: &str) -> Option<u32> {
        self.by_name.find(self.name_hash(name), |slot| {
            self.get(slot)
                .is_some_and(|record| &*record.profile.name == name)
        })
    }

    fn name_hash(&self, name: &str) -> u64 {
        let words = name.as_bytes().chunks(8).map(|chunk| {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            u64::from_le_bytes(word)
        });
        words.fold(self.index_key ^ name.len() as u64, |hash, word| {
            mix(hash.wrapping_add(0x9E37_79B9_7F4A_7C15) ^ word)
        })
    }

    /// Adds a member whose id and name are both new, and returns its slot.
    pub fn insert(&mut self, record: Record) -> u32 {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots() - 1
        });
        self.put(slot, record);
        slot
    }

    /// Replaces the record in `slot` with that of a later run (generation) of the member with the
    /// same name.
    pub fn replace(&mut self, slot: u32, record: Record) {
        self.take(slot);
        self.put(slot, record);
    }

    /// Removes the member in `slot` and frees the slot.
    pub fn remove(&mut self, slot: u32) {
        if self.take(slot) {
            self.free.push(slot);
        }
    }

    fn put(&mut self, slot: u32, record: Record) {
        self.by_sid.insert(mix(record.sid ^ self.index_key), slot);
        self.by_name
            .insert(self.name_hash(&record.profile.name), slot);
        self.len += 1;
        self.count(&record, true);
        if let Some(entry) = self.slots.get_mut(slot as usize) {
            *entry = Some(record);
        }
    }

    fn take(&mut self, slot: u32) -> bool {
        let Some(record) = self.slots.get_mut(slot as usize).and_then(Option::take) else {
            return false;
        };
        self.by_sid.remove(mix(record.sid ^ self.index_key), slot);
        self.by_name
            .remove(self.name_hash(&record.profile.name), slot);
        self.len -= 1;
        self.count(&record, false);
        true
    }

    /// Adds a record to the table's hash and to its count of alive or suspected members, or
    /// subtracts it if `add` is false.
    fn count(&mut self, record: &Record, add: bool) {
        let hash = fingerprint(self.digest_key, record);
        let present = u32::from(record.state.is_present());
        self.state_changes += u64::from(present);
        let (hash, present) = if add {
            (hash, present)
        } else {
            (hash.wrapping_neg(), present.wrapping_neg())
        };
        self.adjust_digest(record.sid, hash, present);
    }

    /// Adds `hash` to the table's hash and to the bucket of the member `sid`, and `present` to the
    /// count of alive or suspected members. The additions wrap, so a negated value subtracts.
    fn adjust_digest(&mut self, sid: u64, hash: u64, present: u32) {
        let bucket = self.bucket_of(sid);
        self.digest = self.digest.wrapping_add(hash);
        self.buckets[bucket] = self.buckets[bucket].wrapping_add(hash);
        self.present = self.present.wrapping_add(present);
    }

    /// Modifies the record in `slot` and updates the table's hash. `change` must keep the member's
    /// id and name, because the indexes are not updated.
    pub fn update(&mut self, slot: u32, change: impl FnOnce(&mut Record)) {
        let entry = self.slots.get_mut(slot as usize);
        let Some(record) = entry.and_then(Option::as_mut) else {
            return;
        };
        let key = self.digest_key;
        let contribution = |record: &Record| {
            let present = u32::from(record.state.is_present());
            (fingerprint(key, record), present)
        };
        let (sid, state, before) = (record.sid, record.state, contribution(record));
        change(record);
        self.state_changes += u64::from(record.state != state);
        debug_assert!(record.sid == sid, "a generation keeps its id");
        let after = contribution(record);
        let hash = after.0.wrapping_sub(before.0);
        self.adjust_digest(sid, hash, after.1.wrapping_sub(before.1));
    }

    /// Iterates over all records with their slots.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &Record)> {
        let slots = self.slots.iter().enumerate();
        slots.filter_map(|(slot, record)| record.as_ref().map(|record| (slot as u32, record)))
    }

    /// Picks an eligible member uniformly at random. It tries random slots first, so many that it
    /// rarely has to scan the table unless only a few dozen members are eligible.
    pub fn pick(
        &self,
        random: &mut Random,
        eligible: impl Fn(u32, &Record) -> bool,
    ) -> Option<u32> {
        let slots = self.slots();
        if slots == 0 {
            return None;
        }
        let check = |slot: &u32| {
            self.get(*slot)
                .is_some_and(|record| eligible(*slot, record))
        };
        for _ in 0..(slots / 16).max(16) {
            let slot = random.below(slots.into()) as u32;
            if check(&slot) {
                return Some(slot);
            }
        }
        let candidates = self.iter().filter(|(slot, record)| eligible(*slot, record));
        let mut found = Vec::new();
        // `for_each` walks the pages in nested loops, which is faster than `collect`.
        candidates.for_each(|(slot, _)| found.push(slot));
        let index = random.below(found.len() as u64);
        found.get(index as usize).copied()
    }
}

/// The amount that a record adds to the hash of the whole table. Members that are dead or have left
/// add nothing.
fn fingerprint(digest_key: u64, record: &Record) -> u64 {
    if !record.state.is_present() {
        return 0;
    }
    let claim = u64::from(record.incarnation) << 8 | record.state as u64;
    let generation = mix(record.sid ^ digest_key) ^ record.profile.generation;
    mix(mix(generation) ^ claim)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Address;

    fn record(sid: u64, name: &str) -> Record {
        let profile = Profile {
            sid,
            generation: 1,
            version: 0,
            reach: 1,
            installed: 0,
            ready: 0,
            address: Address::v4([127, 0, 0, 1], sid as u16),
            name: name.into(),
            properties: Box::default(),
            fingerprint: None,
        };
        Record {
            sid,
            since: Time::ZERO,
            profile: Arc::new(profile),
            incarnation: 0,
            state: State::Alive,
        }
    }

    #[test]
    fn members_are_found_by_id_and_name() {
        let mut table = Table::new(1, 2);
        let slots: Vec<u32> = (1..=300)
            .map(|sid| table.insert(record(sid, &format!("member number {sid}"))))
            .collect();
        for (sid, slot) in (1..=300).zip(slots) {
            assert_eq!(table.find(sid), Some(slot));
            assert_eq!(table.find_name(&format!("member number {sid}")), Some(slot));
        }
        table.remove(7);
        assert_eq!(
            (table.find(8), table.find_name("member number 8")),
            (None, None)
        );
        assert_eq!(table.insert(record(301, "x")), 7);
        table.replace(7, record(302, "x"));
        assert_eq!((table.find(301), table.find_name("x")), (None, Some(7)));
        assert_eq!((table.len(), table.present()), (300, 300));
    }

    #[test]
    fn g_40_member_tables_with_the_same_live_members_have_equal_digests() {
        let mut one = Table::new(5, 1);
        let mut other = Table::new(5, 2);
        for sid in 1..=50 {
            one.insert(record(sid, &sid.to_string()));
        }
        for sid in (1..=50).rev() {
            other.insert(record(sid, &sid.to_string()));
        }
        assert_eq!(
            (one.digest(), one.buckets()),
            (other.digest(), other.buckets())
        );
        let (slot, other_slot) = (one.find(9).unwrap(), other.find(9).unwrap());
        one.update(slot, |record| record.state = State::Suspect);
        assert_ne!(one.digest(), other.digest());
        let differ = one
            .buckets()
            .iter()
            .zip(other.buckets())
            .filter(|(a, b)| a != b);
        assert_eq!(differ.count(), 1);
        other.update(other_slot, |record| record.state = State::Suspect);
        assert_eq!(one.digest(), other.digest());
        one.update(slot, |record| record.state = State::Dead);
        other.remove(other_slot);
        assert_eq!(
            (one.digest(), one.present()),
            (other.digest(), other.present())
        );
    }

    #[test]
    fn random_picks_cover_all_eligible_members_and_no_others() {
        let mut table = Table::new(0, 0);
        for sid in 1..=20 {
            table.insert(record(sid, &sid.to_string()));
        }
        let mut random = Random::new(1);
        let mut seen = [0; 20];
        (0..2_000).for_each(|_| {
            let slot = table.pick(&mut random, |slot, _| slot != 3).unwrap();
            seen[slot as usize] += 1;
        });
        assert!(seen[3] == 0 && seen.iter().filter(|&&count| count > 50).count() == 19);
        assert_eq!(table.pick(&mut random, |_, _| false), None);
    }

    #[test]
    fn random_picks_are_even_when_few_neighbouring_slots_are_eligible() {
        let mut table = Table::new(0, 0);
        for sid in 1..=400 {
            table.insert(record(sid, &sid.to_string()));
        }
        let mut random = Random::new(1);
        let mut seen = [0; 10];
        for _ in 0..2_000 {
            seen[table.pick(&mut random, |slot, _| slot < 10).unwrap() as usize] += 1;
        }
        assert!(seen.iter().all(|n| (150..250).contains(n)), "{seen:?}");
    }
}
