//! Round-robin queues by subject. A blocked queue does not hold up the others.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// The maximum number of subjects without credit that one call of `SubjectQueues::offer` tries,
/// which bounds its running time. The next call continues with the remaining subjects.
pub(super) const BLOCKED_SUBJECTS_MAX: usize = 256;

/// The result of trying to send a queue's entry, which is a call or a one-way message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Offered {
    /// The entry was sent, has failed or was stale, and leaves the queue.
    Consumed,
    /// The entry's subject has no credit; other subjects may have.
    SubjectBlocked,
    /// The entry's caller (the application, or a connection whose requests are forwarded) has used
    /// up its share of the request credit. Other callers may still send.
    CallerBlocked,
    /// The connection accepts nothing at present.
    ConnectionBlocked,
}

/// One FIFO queue for each subject.
#[derive(Debug)]
pub(super) struct SubjectQueues<T> {
    queues: HashMap<Arc<str>, VecDeque<T>>,
    /// The subjects in round-robin order. The hash map's own order would not be deterministic.
    order: VecDeque<Arc<str>>,
    /// The number of subjects that `offer` has not tried since the last `start_round`.
    unvisited: usize,
}

impl<T> Default for SubjectQueues<T> {
    fn default() -> SubjectQueues<T> {
        SubjectQueues {
            queues: HashMap::new(),
            order: VecDeque::new(),
            unvisited: 0,
        }
    }
}

impl<T> SubjectQueues<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn has(&self, subject: &str) -> bool {
        self.queues.contains_key(subject)
    }

    pub(super) fn push(&mut self, subject: &str, entry: T) {
        if let Some(queue) = self.queues.get_mut(subject) {
            return queue.push_back(entry);
        }
        let subject: Arc<str> = subject.into();
        self.order.push_back(Arc::clone(&subject));
        self.queues.insert(subject, [entry].into());
    }

    /// Starts a round: a pass in which `offer` tries every subject once. Call it when flow-control
    /// credit may have arrived.
    pub(super) fn start_round(&mut self) {
        self.unvisited = self.order.len();
    }

    /// Whether some subjects have not been tried since the last `start_round`.
    pub(super) fn has_unvisited(&self) -> bool {
        self.unvisited > 0
    }

    /// Passes each subject's entries to `take`, which tries to send them, until one is blocked.
    /// Every blocked subject decrements `blocked_left`, and the method returns when that reaches
    /// zero. Returns the result of the last call of `take`.
    pub(super) fn offer(
        &mut self,
        blocked_left: &mut usize,
        mut take: impl FnMut(&str, &T) -> Offered,
    ) -> Offered {
        let mut offered = Offered::Consumed;
        while self.unvisited > 0 && *blocked_left > 0 {
            self.unvisited -= 1;
            let Some(subject) = self.order.pop_front() else {
                break;
            };
            let Some(queue) = self.queues.get_mut(&subject) else {
                continue;
            };
            offered = Offered::Consumed;
            while let (Some(entry), Offered::Consumed) = (queue.front(), offered) {
                offered = take(&subject, entry);
                if offered == Offered::Consumed {
                    queue.pop_front();
                }
            }
            if queue.is_empty() {
                self.queues.remove(&subject);
                continue;
            }
            *blocked_left -= 1;
            if offered != Offered::SubjectBlocked {
                self.order.push_front(subject);
                self.unvisited = 0;
                break;
            }
            self.order.push_back(subject);
        }
        offered
    }

    /// Iterates over all queued entries in arbitrary order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.queues.values().flatten()
    }

    /// Removes the entries for which `keep` is false, and the queues that become empty.
    pub(super) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        let queues = &mut self.queues;
        self.order.retain(|subject| {
            let Some(queue) = queues.get_mut(subject) else {
                return false;
            };
            queue.retain(&keep);
            let is_used = !queue.is_empty();
            if !is_used {
                queues.remove(subject);
            }
            is_used
        });
        self.unvisited = self.unvisited.min(self.order.len());
    }

    /// Returns each subject with its queue, in round-robin order.
    pub(super) fn into_queues(mut self) -> impl Iterator<Item = (Arc<str>, VecDeque<T>)> {
        let order = std::mem::take(&mut self.order).into_iter();
        order.filter_map(move |subject| self.queues.remove_entry(&subject))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(entries: &[(&str, u32)]) -> SubjectQueues<u32> {
        let mut queues = SubjectQueues::default();
        entries
            .iter()
            .for_each(|(subject, entry)| queues.push(subject, *entry));
        queues
    }

    #[test]
    fn a_blocked_subject_does_not_block_others() {
        let mut queues = filled(&[("slow", 1), ("quick", 2), ("slow", 3), ("quick", 4)]);
        queues.start_round();
        let mut taken = Vec::new();
        let offered = queues.offer(
            &mut BLOCKED_SUBJECTS_MAX.clone(),
            |subject, entry| match subject {
                "quick" => {
                    taken.push(*entry);
                    Offered::Consumed
                }
                _ => Offered::SubjectBlocked,
            },
        );
        assert_eq!((taken, offered), (vec![2, 4], Offered::Consumed));
        assert!(queues.has("slow") && !queues.has("quick"));
    }

    #[test]
    fn a_blocked_connection_ends_the_pass_over_the_subjects_after_one_attempt() {
        let mut queues = filled(&[("a", 1), ("b", 2)]);
        for _ in 0..2 {
            queues.start_round();
            let mut seen = Vec::new();
            let offered = queues.offer(&mut BLOCKED_SUBJECTS_MAX.clone(), |_, entry| {
                seen.push(*entry);
                Offered::ConnectionBlocked
            });
            assert_eq!((seen, offered), (vec![1], Offered::ConnectionBlocked));
            assert!(!queues.has_unvisited());
        }
    }

    #[test]
    fn each_blocked_subject_is_tried_once_and_one_call_tries_a_bounded_number() {
        let names: Vec<String> = (0..BLOCKED_SUBJECTS_MAX * 2)
            .map(|n| n.to_string())
            .collect();
        let mut queues = SubjectQueues::default();
        names.iter().for_each(|name| queues.push(name, ()));
        let mut seen = Vec::new();
        queues.start_round();
        for has_more in [true, false, false] {
            queues.offer(&mut BLOCKED_SUBJECTS_MAX.clone(), |subject, ()| {
                seen.push(subject.to_owned());
                Offered::SubjectBlocked
            });
            assert_eq!(queues.has_unvisited(), has_more);
        }
        assert_eq!(seen, names);
    }

    #[test]
    fn retain_removes_queues_that_become_empty() {
        let mut queues = filled(&[("a", 1), ("b", 2), ("a", 3)]);
        queues.retain(|entry| *entry == 2);
        assert!(!queues.has("a"));
        let left: Vec<_> = queues.into_queues().collect();
        assert_eq!(left, [("b".into(), [2].into())]);
    }
}
