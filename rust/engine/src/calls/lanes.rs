//! Round-robin queues by subject. A blocked queue does not hold up the others.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Subjects that may refuse in one look. The next look begins with the others.
pub(super) const REFUSALS_MAX: usize = 256;

/// What became of an entry that was offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Offered {
    Taken,
    /// There is no room for its subject.
    Refused,
    /// There is no room for whoever asks.
    Held,
    /// There is no room for anything.
    Full,
}

/// Queued entries, by subject and in order.
#[derive(Debug)]
pub(super) struct Lanes<T> {
    lanes: HashMap<Arc<str>, VecDeque<T>>,
    /// The subjects in the order of their turns: a table of hashes has none that can be repeated.
    turns: VecDeque<Arc<str>>,
    /// Subjects that had no turn since there was news of room.
    left: usize,
}

impl<T> Default for Lanes<T> {
    fn default() -> Lanes<T> {
        Lanes {
            lanes: HashMap::new(),
            turns: VecDeque::new(),
            left: 0,
        }
    }
}

impl<T> Lanes<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(super) fn has(&self, subject: &str) -> bool {
        self.lanes.contains_key(subject)
    }

    pub(super) fn push(&mut self, subject: &str, entry: T) {
        if let Some(lane) = self.lanes.get_mut(subject) {
            return lane.push_back(entry);
        }
        let subject: Arc<str> = subject.into();
        self.turns.push_back(Arc::clone(&subject));
        self.lanes.insert(subject, [entry].into());
    }

    /// There may be room: each subject gets a turn.
    pub(super) fn renew(&mut self) {
        self.left = self.turns.len();
    }

    /// Whether there are subjects that had no turn, although there may be room for them.
    pub(super) fn has_turns(&self) -> bool {
        self.left > 0
    }

    /// Offers the first entry of each subject, and the next as long as they are taken, until so many
    /// subjects have refused. Returns what became of the last entry.
    pub(super) fn offer(
        &mut self,
        refusals: &mut usize,
        mut take: impl FnMut(&str, &T) -> Offered,
    ) -> Offered {
        let mut offered = Offered::Taken;
        while self.left > 0 && *refusals > 0 {
            self.left -= 1;
            let Some(subject) = self.turns.pop_front() else {
                break;
            };
            let Some(lane) = self.lanes.get_mut(&subject) else {
                continue;
            };
            offered = Offered::Taken;
            while let (Some(entry), Offered::Taken) = (lane.front(), offered) {
                offered = take(&subject, entry);
                if offered == Offered::Taken {
                    lane.pop_front();
                }
            }
            if lane.is_empty() {
                self.lanes.remove(&subject);
                continue;
            }
            *refusals -= 1;
            if offered != Offered::Refused {
                self.turns.push_front(subject);
                self.left = 0;
                break;
            }
            self.turns.push_back(subject);
        }
        offered
    }

    /// All that waits, in no order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.lanes.values().flatten()
    }

    /// Keeps only some entries.
    pub(super) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        let lanes = &mut self.lanes;
        self.turns.retain(|subject| {
            let Some(lane) = lanes.get_mut(subject) else {
                return false;
            };
            lane.retain(&keep);
            let is_used = !lane.is_empty();
            if !is_used {
                lanes.remove(subject);
            }
            is_used
        });
        self.left = self.left.min(self.turns.len());
    }

    /// All that waits, subject by subject.
    pub(super) fn into_lanes(mut self) -> impl Iterator<Item = (Arc<str>, VecDeque<T>)> {
        let turns = std::mem::take(&mut self.turns).into_iter();
        turns.filter_map(move |subject| self.lanes.remove_entry(&subject))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(entries: &[(&str, u32)]) -> Lanes<u32> {
        let mut lanes = Lanes::default();
        entries
            .iter()
            .for_each(|(subject, entry)| lanes.push(subject, *entry));
        lanes
    }

    #[test]
    fn a_subject_that_is_refused_stops_no_other() {
        let mut lanes = filled(&[("slow", 1), ("quick", 2), ("slow", 3), ("quick", 4)]);
        lanes.renew();
        let mut taken = Vec::new();
        let offered = lanes.offer(&mut REFUSALS_MAX.clone(), |subject, entry| match subject {
            "quick" => {
                taken.push(*entry);
                Offered::Taken
            }
            _ => Offered::Refused,
        });
        assert_eq!((taken, offered), (vec![2, 4], Offered::Taken));
        assert!(lanes.has("slow") && !lanes.has("quick"));
    }

    #[test]
    fn a_full_connection_is_asked_once() {
        let mut lanes = filled(&[("a", 1), ("b", 2)]);
        for _ in 0..2 {
            lanes.renew();
            let mut seen = Vec::new();
            let offered = lanes.offer(&mut REFUSALS_MAX.clone(), |_, entry| {
                seen.push(*entry);
                Offered::Full
            });
            assert_eq!((seen, offered), (vec![1], Offered::Full));
            assert!(!lanes.has_turns());
        }
    }

    #[test]
    fn one_look_is_bounded_and_each_subject_gets_one_turn() {
        let names: Vec<String> = (0..REFUSALS_MAX * 2).map(|n| n.to_string()).collect();
        let mut lanes = Lanes::default();
        names.iter().for_each(|name| lanes.push(name, ()));
        let mut seen = Vec::new();
        lanes.renew();
        for has_more in [true, false, false] {
            lanes.offer(&mut REFUSALS_MAX.clone(), |subject, ()| {
                seen.push(subject.to_owned());
                Offered::Refused
            });
            assert_eq!(lanes.has_turns(), has_more);
        }
        assert_eq!(seen, names);
    }

    #[test]
    fn what_is_not_kept_leaves_no_lane() {
        let mut lanes = filled(&[("a", 1), ("b", 2), ("a", 3)]);
        lanes.retain(|entry| *entry == 2);
        assert!(!lanes.has("a"));
        let left: Vec<_> = lanes.into_lanes().collect();
        assert_eq!(left, [("b".into(), [2].into())]);
    }
}
