//! The retransmission queue of rumours (G-50, G-51).

use crate::limits::{FAST_RUMOURS_MAX, MEMBERS_CEILING};

use super::slots::BySlot;

/// A rumour's priority. Earlier variants are sent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// The local member's own refutation, update or leave.
    Own,
    /// Another member has left.
    Leave,
    /// A member was declared dead.
    Death,
    /// A member is newly suspected.
    Suspicion,
    /// Another member has also failed to probe a member that is already suspected.
    Confirmation,
    /// Another member has proved to be alive after it was suspected.
    Refutation,
    /// A member has joined.
    Join,
    /// A member has changed what it advertises, such as its properties, or has returned after being
    /// declared dead.
    Description,
}

/// A queued rumour about one member. The member's state is not stored here, but read from the
/// member table when the rumour is sent. The struct is packed, because a partition queues rumours
/// about half the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(Rust, packed(4))]
pub(super) struct Rumour {
    pub(super) rank: Rank,
    /// Whether to send the member's name, address and properties instead of only its state.
    pub(super) with_description: bool,
    /// The id of the member that suspected the rumour's subject or declared it dead; otherwise 0.
    pub(super) by: u64,
    /// The accuser's Lifeguard health score; above 0, the accuser may itself be the slow one.
    pub(super) health: u8,
}

impl Rumour {
    /// Whether the rumour's first gossip rounds use the short interval. Joins, updates, deaths and
    /// leaves do, because applications wait for them. Suspicions and refutations do not: they have
    /// seconds to spread, and CPU-starved members produce them continuously.
    pub(super) const fn needs_fast_dissemination(&self) -> bool {
        self.with_description || matches!(self.rank, Rank::Death | Rank::Leave)
    }
}

/// A rumour's sort key; the smallest is sent first. From the top bit down it packs: a bit that is
/// clear for rumours about the local member, the times sent, the rank, the inverted serial number
/// (so the newest goes first), and the member's table slot in 17 bits.
type Key = u64;

const SLOT_BITS: u32 = 17;
const _: () = assert!(MEMBERS_CEILING < 1 << SLOT_BITS);
/// Marks the place in `Rumours::order` of a rumour that has been sent often enough, until `sort`
/// removes it.
const EXPIRED: Key = u64::MAX;
/// A datagram counts as full after this many rumours have not fitted.
const SKIPS_MAX: u32 = 4;

#[derive(Clone, Copy, Debug)]
struct Entry {
    rumour: Rumour,
    sends: u16,
    /// Number of the rumour's first transmissions during which gossip rounds use the short
    /// interval.
    fast_sends: u16,
    serial: u32,
}

impl Entry {
    const fn is_fast(&self) -> bool {
        self.sends < self.fast_sends
    }
}

/// The queue of rumours to retransmit. It has at most one per member; a newer one replaces the
/// older.
#[derive(Debug, Default)]
pub(super) struct Rumours {
    /// Sort keys in descending order. The next rumour to send is last, so that inserting a new one
    /// moves few elements.
    order: Vec<Key>,
    entries: BySlot<Entry>,
    /// Number of queued rumours that still need gossip rounds at the short interval.
    fast_count: usize,
    serial: u32,
}

const fn key(slot: u32, entry: &Entry) -> Key {
    let rank = entry.rumour.rank;
    let others = !matches!(rank, Rank::Own) as u64;
    let order = others << 63 | (entry.sends as u64) << 52 | (rank as u64) << 49;
    order | (!entry.serial as u64) << SLOT_BITS | slot as u64
}

const fn slot_of(key: Key) -> u32 {
    (key & ((1 << SLOT_BITS) - 1)) as u32
}

impl Rumours {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether the next gossip round should use the short interval. A long queue disables that, to
    /// bound the send rate when many members change at once.
    pub(super) fn needs_fast_rounds(&self) -> bool {
        self.fast_count > 0 && self.len() <= FAST_RUMOURS_MAX
    }

    /// Queues a rumour about the member in `slot`, replacing any earlier one. Gossip rounds use the
    /// short interval until it has been sent `fast_sends` times.
    pub(super) fn push(&mut self, slot: u32, rumour: Rumour, fast_sends: u16) {
        self.remove(slot);
        self.serial = self.serial.wrapping_add(1);
        let entry = Entry {
            rumour,
            sends: 0,
            fast_sends,
            serial: self.serial,
        };
        self.fast_count += usize::from(entry.is_fast());
        let key = key(slot, &entry);
        self.order.insert(self.position(&key), key);
        self.entries.insert(slot, entry);
    }

    pub(super) fn remove(&mut self, slot: u32) {
        if let Some(entry) = self.entries.remove(&slot) {
            self.fast_count -= usize::from(entry.is_fast());
            let position = self.position(&key(slot, &entry));
            self.order.remove(position);
        }
    }

    /// The index in `order` at which `key` is, or would be inserted.
    fn position(&self, key: &Key) -> usize {
        self.order.partition_point(|other| other > key)
    }

    pub(super) fn get(&self, slot: u32) -> Option<Rumour> {
        self.entries.get(&slot).map(|entry| entry.rumour)
    }

    /// Offers rumours to `take` in priority order, until it has refused a few because they do not
    /// fit. The rumour about the member in the slot `without` is skipped.
    ///
    /// An accepted rumour counts as sent once, and leaves the queue when it has been sent
    /// `sends_max` times for its rank. Returns the number accepted.
    pub(super) fn offer(
        &mut self,
        without: Option<u32>,
        mut take: impl FnMut(u32, Rumour) -> bool,
        sends_max: impl Fn(Rank) -> u16,
    ) -> u64 {
        let (mut taken, mut skips, mut lowest_visited) = (0, 0, self.order.len());
        for index in (0..self.order.len()).rev() {
            lowest_visited = index;
            let slot = slot_of(self.order[index]);
            let Some(rumour) = self.get(slot).filter(|_| Some(slot) != without) else {
                continue;
            };
            if take(slot, rumour) {
                taken += 1;
                self.count_send(index, sends_max(rumour.rank));
            } else {
                skips += 1;
                if skips >= SKIPS_MAX {
                    break;
                }
            }
        }
        if taken > 0 {
            self.sort(lowest_visited);
        }
        taken
    }

    /// Counts one transmission of the rumour at `index`. This changes its sort key, so the caller
    /// must then call `sort`.
    fn count_send(&mut self, index: usize, sends_max: u16) {
        let slot = slot_of(self.order[index]);
        let Some(entry) = self.entries.get_mut(&slot) else {
            return;
        };
        self.fast_count -= usize::from(entry.is_fast());
        entry.sends += 1;
        if entry.sends >= sends_max {
            self.entries.remove(&slot);
            self.order[index] = EXPIRED;
        } else {
            self.fast_count += usize::from(entry.is_fast());
            self.order[index] = key(slot, entry);
        }
    }

    /// Restores the order after keys from `start` on have changed, by merging them into the sorted
    /// prefix. Each run of unchanged keys is moved once, as a block.
    fn sort(&mut self, start: usize) {
        let mut changed = self.order.split_off(start);
        changed.retain(|&key| key != EXPIRED);
        changed.sort_unstable();
        let (mut read, mut write) = (start, start + changed.len());
        self.order.resize(write, EXPIRED);
        for key in changed {
            let position = self.order[..read].partition_point(|&other| other > key);
            write -= read - position;
            self.order.copy_within(position..read, write);
            read = position;
            write -= 1;
            self.order[write] = key;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rumour(rank: Rank) -> Rumour {
        Rumour {
            rank,
            with_description: false,
            by: 0,
            health: 0,
        }
    }

    fn order(rumours: &mut Rumours) -> Vec<u32> {
        let mut slots = Vec::new();
        let look = |slot, _| {
            slots.push(slot);
            false
        };
        rumours.offer(None, look, |_| 0);
        slots
    }

    /// Simulates sending a datagram that carries only the rumour about the member in `slot`.
    fn send(rumours: &mut Rumours, slot: u32, sends_max: u16) {
        rumours.offer(None, |offered, _| offered == slot, |_| sends_max);
    }

    #[test]
    fn g_50_the_local_members_rumour_goes_first_then_the_least_sent_then_the_most_urgent() {
        let mut rumours = Rumours::default();
        let ranks = [Rank::Suspicion, Rank::Death, Rank::Death, Rank::Own];
        for (slot, rank) in (0..).zip(ranks) {
            rumours.push(slot, rumour(rank), 0);
        }
        assert_eq!(order(&mut rumours), [3, 2, 1, 0]);
        send(&mut rumours, 2, 5);
        assert_eq!(order(&mut rumours), [3, 1, 0, 2]);
        (0..4).for_each(|_| send(&mut rumours, 3, 5));
        assert_eq!(order(&mut rumours), [3, 1, 0, 2]);
        send(&mut rumours, 3, 5);
        assert_eq!(order(&mut rumours), [1, 0, 2]);
    }

    #[test]
    fn g_50_the_least_sent_rumours_go_first_in_a_long_queue() {
        let mut rumours = Rumours::default();
        (0..1_000).for_each(|slot| rumours.push(slot, rumour(Rank::Description), 0));
        for _ in 0..200 {
            let mut capacity = 7;
            let take = |_, _| {
                capacity -= 1;
                capacity >= 0
            };
            assert_eq!(rumours.offer(Some(5), take, |_| 9), 7);
        }
        let mut sends: Vec<u16> = rumours.entries.values().map(|entry| entry.sends).collect();
        sends.sort_unstable();
        assert_eq!((sends[0], sends[1], sends[999]), (0, 1, 2));
        assert!(rumours.order.is_sorted_by(|one, other| one > other));
    }

    #[test]
    fn g_51_a_newer_rumour_about_a_member_replaces_the_older_and_restarts_the_send_count() {
        let mut rumours = Rumours::default();
        rumours.push(7, rumour(Rank::Suspicion), 0);
        send(&mut rumours, 7, 3);
        rumours.push(7, rumour(Rank::Refutation), 0);
        assert_eq!(rumours.get(7), Some(rumour(Rank::Refutation)));
        (0..2).for_each(|_| send(&mut rumours, 7, 3));
        assert_eq!(rumours.len(), 1);
        send(&mut rumours, 7, 3);
        assert!(rumours.is_empty() && order(&mut rumours).is_empty());
        send(&mut rumours, 7, 3);
    }

    #[test]
    fn g_52_short_gossip_intervals_end_after_a_rumours_first_sends_or_when_it_expires() {
        let mut rumours = Rumours::default();
        rumours.push(1, rumour(Rank::Death), 2);
        send(&mut rumours, 1, 4);
        assert!(rumours.needs_fast_rounds());
        send(&mut rumours, 1, 4);
        assert!(!rumours.needs_fast_rounds() && rumours.len() == 1);
        rumours.push(1, rumour(Rank::Death), 2);
        assert!(rumours.needs_fast_rounds());
        send(&mut rumours, 1, 1);
        assert!(!rumours.needs_fast_rounds() && rumours.is_empty());
    }

    #[test]
    fn g_52_a_long_rumour_queue_disables_short_gossip_intervals() {
        let mut rumours = Rumours::default();
        (0..FAST_RUMOURS_MAX as u32).for_each(|slot| rumours.push(slot, rumour(Rank::Death), 1));
        assert!(rumours.needs_fast_rounds());
        rumours.push(u32::MAX, rumour(Rank::Death), 1);
        assert!(!rumours.needs_fast_rounds());
        rumours.remove(0);
        assert!(rumours.needs_fast_rounds());
    }
}
