//! A priority queue of deadlines, each with the id of its request.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::time::Time;

/// The number of stale entries (deadlines of finished requests) that the heap tolerates before it
/// is compacted, in addition to one for each unfinished request.
const STALE_MAX: usize = 64;

/// A min-heap of deadlines with lazy deletion: the entry of a finished request stays until its
/// deadline or the next compaction.
#[derive(Clone, Debug, Default)]
pub struct Deadlines {
    heap: BinaryHeap<Reverse<(Time, u64)>>,
}

impl Deadlines {
    /// Adds a deadline for request `id`. `live` is the number of unfinished requests. If most
    /// entries thus belong to finished ones, the heap first drops those for which `is_live` returns
    /// `false`.
    #[inline]
    pub fn push(&mut self, deadline: Time, id: u64, live: usize, is_live: impl Fn(u64) -> bool) {
        if self.heap.len() > 2 * live + STALE_MAX {
            self.heap.retain(|Reverse((_, id))| is_live(*id));
        }
        self.heap.push(Reverse((deadline, id)));
    }

    /// The earliest deadline in the heap. Deletion is lazy, so it may be that of a finished
    /// request.
    #[inline]
    #[must_use]
    pub fn next(&self) -> Option<Time> {
        self.heap.peek().map(|Reverse((deadline, _))| *deadline)
    }

    /// Removes and returns an id whose deadline is at or before `now`. Deletion is lazy, so that
    /// request may already have finished.
    pub fn pop_due(&mut self, now: Time) -> Option<u64> {
        if self.next()? > now {
            return None;
        }
        self.heap.pop().map(|Reverse((_, id))| id)
    }

    /// Releases excess capacity.
    pub fn shrink(&mut self) {
        self.heap.shrink_to(2 * self.heap.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_expire_in_order_and_never_early() {
        let mut deadlines = Deadlines::default();
        for nanos in [30, 10, 20] {
            deadlines.push(Time::from_nanos(nanos), nanos, 3, |_| true);
        }
        assert_eq!(deadlines.next(), Some(Time::from_nanos(10)));
        assert_eq!(deadlines.pop_due(Time::from_nanos(9)), None);
        assert_eq!(deadlines.pop_due(Time::from_nanos(10)), Some(10));
        assert_eq!(deadlines.pop_due(Time::from_nanos(30)), Some(20));
        assert_eq!(deadlines.pop_due(Time::from_nanos(30)), Some(30));
        assert!(deadlines.next().is_none());
    }

    #[test]
    fn deadlines_of_finished_requests_do_not_accumulate_in_the_heap() {
        let mut deadlines = Deadlines::default();
        for id in 0..10_000 {
            deadlines.push(Time::from_nanos(id), id, 1, |live| live == id);
            assert!(deadlines.heap.len() <= 2 + STALE_MAX + 1);
        }
    }
}
