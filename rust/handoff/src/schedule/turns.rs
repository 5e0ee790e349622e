//! Lets jobs that share a key run one at a time, in the order of their arrival.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use foldhash::HashMap;

/// The jobs that wait for their turn. The job that has a key's turn is kept by the caller, so a
/// key occupies one thread however long its backlog is.
pub struct Turns<J> {
    /// For each key whose turn is taken, the jobs that wait for it.
    waiting: HashMap<u64, VecDeque<J>>,
    len: usize,
}

impl<J> Default for Turns<J> {
    fn default() -> Self {
        Turns {
            waiting: HashMap::default(),
            len: 0,
        }
    }
}

impl<J> Turns<J> {
    /// The number of jobs that wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no job waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the job if it gets the turn of `key` now. Otherwise it waits.
    #[inline]
    pub fn arrive(&mut self, key: u64, job: J) -> Option<J> {
        match self.waiting.entry(key) {
            Entry::Vacant(free) => {
                free.insert(VecDeque::new());
                Some(job)
            }
            Entry::Occupied(taken) => {
                taken.into_mut().push_back(job);
                self.len += 1;
                None
            }
        }
    }

    /// Ends a turn of `key`, and returns the job that gets the next.
    #[inline]
    pub fn end(&mut self, key: u64) -> Option<J> {
        let next = self.waiting.get_mut(&key)?.pop_front();
        match next {
            Some(_) => self.len -= 1,
            None => drop(self.waiting.remove(&key)),
        }
        next
    }

    /// Iterates over the jobs that wait.
    pub fn iter(&self) -> impl Iterator<Item = &J> {
        self.waiting.values().flatten()
    }

    /// Iterates over the oldest job that waits for each key.
    pub fn oldest(&self) -> impl Iterator<Item = &J> {
        self.waiting.values().filter_map(VecDeque::front)
    }

    /// Frees all keys, and returns the jobs that have waited.
    pub fn clear(&mut self) -> Vec<J> {
        self.len = 0;
        self.waiting.drain().flat_map(|(_, jobs)| jobs).collect()
    }
}
