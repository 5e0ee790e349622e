//! Queues of unsent calls, served round-robin by caller and then by subject, so that a caller
//! without flow-control credit does not hold up the others.

use std::collections::{HashMap, VecDeque};

use super::subjects::{BLOCKED_SUBJECTS_MAX, Offered, SubjectQueues};

/// The queued calls for one peer, keyed by caller id. A caller is the application, or a connection
/// whose requests are being forwarded.
#[derive(Debug)]
pub(super) struct CallerQueues<T> {
    queues: HashMap<u64, SubjectQueues<T>>,
    /// The callers in round-robin order.
    order: VecDeque<u64>,
}

impl<T> Default for CallerQueues<T> {
    fn default() -> CallerQueues<T> {
        CallerQueues {
            queues: HashMap::new(),
            order: VecDeque::new(),
        }
    }
}

impl<T> CallerQueues<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn has(&self, caller_id: u64, subject: &str) -> bool {
        let queues = self.queues.get(&caller_id);
        queues.is_some_and(|queues| queues.has(subject))
    }

    pub(super) fn push(&mut self, caller_id: u64, subject: &str, entry: T) {
        let queues = self.queues.entry(caller_id).or_insert_with(|| {
            self.order.push_back(caller_id);
            SubjectQueues::default()
        });
        queues.push(subject, entry);
    }

    /// Starts a round: a pass in which `offer` tries every subject of every caller once. Call it
    /// when flow-control credit may have arrived.
    pub(super) fn start_round(&mut self) {
        self.queues
            .values_mut()
            .for_each(SubjectQueues::start_round);
    }

    /// Makes `offer` try each subject of one caller once more. Returns `true` if that caller had no
    /// subjects left to try before.
    pub(super) fn start_round_for(&mut self, caller_id: u64) -> bool {
        let queues = self.queues.get_mut(&caller_id);
        queues.is_some_and(|queues| {
            let was_idle = !queues.has_unvisited();
            queues.start_round();
            was_idle
        })
    }

    /// Passes queued entries to `take`, which tries to send them, caller by caller. Returns `true`
    /// if it stopped after `BLOCKED_SUBJECTS_MAX` subjects without credit, with others still
    /// untried.
    pub(super) fn offer(&mut self, mut take: impl FnMut(&str, &T) -> Offered) -> bool {
        let mut blocked_left = BLOCKED_SUBJECTS_MAX;
        for _ in 0..self.order.len() {
            let Some(caller_id) = self.order.pop_front() else {
                break;
            };
            let Some(queues) = self.queues.get_mut(&caller_id) else {
                continue;
            };
            let offered = queues.offer(&mut blocked_left, &mut take);
            if queues.is_empty() {
                self.queues.remove(&caller_id);
                continue;
            }
            if offered == Offered::ConnectionBlocked {
                self.order.push_front(caller_id);
                return false;
            }
            self.order.push_back(caller_id);
            if blocked_left == 0 {
                break;
            }
        }
        self.queues.values().any(SubjectQueues::has_unvisited)
    }

    /// Removes the entries for which `keep` is false, and the queues that become empty.
    pub(super) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        let queues = &mut self.queues;
        queues.values_mut().for_each(|queues| queues.retain(&keep));
        queues.retain(|_, queues| !queues.is_empty());
        self.order
            .retain(|caller_id| queues.contains_key(caller_id));
    }

    /// Returns all queued entries, grouped by caller and then by subject.
    pub(super) fn into_entries(mut self) -> impl Iterator<Item = T> {
        let order = std::mem::take(&mut self.order).into_iter();
        let queues = order.filter_map(move |caller_id| self.queues.remove(&caller_id));
        queues
            .flat_map(SubjectQueues::into_queues)
            .flat_map(|(_, queue)| queue)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GREEDY: u64 = 1;
    const OTHER: u64 = 2;

    fn filled(subjects: usize) -> CallerQueues<u64> {
        let mut callers = CallerQueues::default();
        (0..subjects).for_each(|n| callers.push(GREEDY, &format!("poll.{n}"), GREEDY));
        callers.push(OTHER, "poll.0", OTHER);
        callers.start_round();
        callers
    }

    #[test]
    fn a_blocked_caller_is_tried_once_and_does_not_block_others() {
        let mut callers = filled(2 * BLOCKED_SUBJECTS_MAX);
        let mut seen = Vec::new();
        let has_more = callers.offer(|_, entry| {
            seen.push(*entry);
            match *entry {
                GREEDY => Offered::CallerBlocked,
                _ => Offered::Consumed,
            }
        });
        assert_eq!((seen, has_more), (vec![GREEDY, OTHER], false));
        assert!(callers.has(GREEDY, "poll.0") && !callers.has(OTHER, "poll.0"));
    }

    #[test]
    fn sending_pauses_after_too_many_blocked_subjects_and_resumes_with_another_caller() {
        let mut callers = filled(BLOCKED_SUBJECTS_MAX + 1);
        let mut seen = Vec::new();
        for has_more in [true, false] {
            let offered = callers.offer(|_, entry| {
                seen.push(*entry);
                Offered::SubjectBlocked
            });
            assert_eq!(offered, has_more);
        }
        assert_eq!(seen[BLOCKED_SUBJECTS_MAX..], [OTHER, GREEDY]);
    }

    #[test]
    fn a_blocked_connection_stops_sending_and_the_same_caller_is_tried_first_next_time() {
        let mut callers = filled(3);
        for _ in 0..2 {
            callers.start_round();
            let mut seen = Vec::new();
            let has_more = callers.offer(|_, entry| {
                seen.push(*entry);
                Offered::ConnectionBlocked
            });
            assert_eq!((seen, has_more), (vec![GREEDY], false));
        }
        callers.retain(|entry| *entry == OTHER);
        assert_eq!(callers.into_entries().collect::<Vec<_>>(), [OTHER]);
    }
}
