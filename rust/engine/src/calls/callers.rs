//! Queued calls by caller and then by subject, so that no caller waits behind another.

use std::collections::{HashMap, VecDeque};

use super::lanes::{Lanes, Offered, REFUSALS_MAX};

/// The queued calls for one peer, under the caller ids of that peer's codec.
#[derive(Debug)]
pub(super) struct Callers<T> {
    lanes: HashMap<u64, Lanes<T>>,
    /// The callers in the order of their turns.
    turns: VecDeque<u64>,
}

impl<T> Default for Callers<T> {
    fn default() -> Callers<T> {
        Callers {
            lanes: HashMap::new(),
            turns: VecDeque::new(),
        }
    }
}

impl<T> Callers<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(super) fn has(&self, caller: u64, subject: &str) -> bool {
        let lanes = self.lanes.get(&caller);
        lanes.is_some_and(|lanes| lanes.has(subject))
    }

    pub(super) fn push(&mut self, caller: u64, subject: &str, entry: T) {
        let lanes = self.lanes.entry(caller).or_insert_with(|| {
            self.turns.push_back(caller);
            Lanes::default()
        });
        lanes.push(subject, entry);
    }

    /// There may be room: each caller gets a turn for each of its subjects.
    pub(super) fn renew(&mut self) {
        self.lanes.values_mut().for_each(Lanes::renew);
    }

    /// There may be room for this caller. Returns whether it had no turn to come.
    pub(super) fn renew_one(&mut self, caller: u64) -> bool {
        let lanes = self.lanes.get_mut(&caller);
        lanes.is_some_and(|lanes| {
            let is_news = !lanes.has_turns();
            lanes.renew();
            is_news
        })
    }

    /// Offers what waits, caller by caller. Returns whether some had no turn, although there may be room
    /// for them.
    pub(super) fn offer(&mut self, mut take: impl FnMut(&str, &T) -> Offered) -> bool {
        let mut refusals = REFUSALS_MAX;
        for _ in 0..self.turns.len() {
            let Some(caller) = self.turns.pop_front() else {
                break;
            };
            let Some(lanes) = self.lanes.get_mut(&caller) else {
                continue;
            };
            let offered = lanes.offer(&mut refusals, &mut take);
            if lanes.is_empty() {
                self.lanes.remove(&caller);
                continue;
            }
            if offered == Offered::Full {
                self.turns.push_front(caller);
                return false;
            }
            self.turns.push_back(caller);
            if refusals == 0 {
                break;
            }
        }
        self.lanes.values().any(Lanes::has_turns)
    }

    /// Keeps only some entries.
    pub(super) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        let lanes = &mut self.lanes;
        lanes.values_mut().for_each(|lanes| lanes.retain(&keep));
        lanes.retain(|_, lanes| !lanes.is_empty());
        self.turns.retain(|caller| lanes.contains_key(caller));
    }

    /// All that waits, caller by caller and subject by subject.
    pub(super) fn into_entries(mut self) -> impl Iterator<Item = T> {
        let turns = std::mem::take(&mut self.turns).into_iter();
        let lanes = turns.filter_map(move |caller| self.lanes.remove(&caller));
        lanes.flat_map(Lanes::into_lanes).flat_map(|(_, lane)| lane)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GREEDY: u64 = 1;
    const OTHER: u64 = 2;

    fn filled(subjects: usize) -> Callers<u64> {
        let mut callers = Callers::default();
        (0..subjects).for_each(|n| callers.push(GREEDY, &format!("poll.{n}"), GREEDY));
        callers.push(OTHER, "poll.0", OTHER);
        callers.renew();
        callers
    }

    #[test]
    fn a_caller_that_is_held_back_is_asked_once_and_stops_no_other() {
        let mut callers = filled(2 * REFUSALS_MAX);
        let mut seen = Vec::new();
        let has_more = callers.offer(|_, entry| {
            seen.push(*entry);
            match *entry {
                GREEDY => Offered::Held,
                _ => Offered::Taken,
            }
        });
        assert_eq!((seen, has_more), (vec![GREEDY, OTHER], false));
        assert!(callers.has(GREEDY, "poll.0") && !callers.has(OTHER, "poll.0"));
    }

    #[test]
    fn one_look_is_bounded_and_the_next_begins_with_the_others() {
        let mut callers = filled(REFUSALS_MAX + 1);
        let mut seen = Vec::new();
        for has_more in [true, false] {
            let offered = callers.offer(|_, entry| {
                seen.push(*entry);
                Offered::Refused
            });
            assert_eq!(offered, has_more);
        }
        assert_eq!(seen[REFUSALS_MAX..], [OTHER, GREEDY]);
    }

    #[test]
    fn a_full_connection_ends_the_look_and_the_caller_keeps_its_turn() {
        let mut callers = filled(3);
        for _ in 0..2 {
            callers.renew();
            let mut seen = Vec::new();
            let has_more = callers.offer(|_, entry| {
                seen.push(*entry);
                Offered::Full
            });
            assert_eq!((seen, has_more), (vec![GREEDY], false));
        }
        callers.retain(|entry| *entry == OTHER);
        assert_eq!(callers.into_entries().collect::<Vec<_>>(), [OTHER]);
    }
}
