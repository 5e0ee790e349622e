//! A table of handler calls, from which a connection's entries can be removed without a search.

use std::mem::{replace, take};

use foldhash::HashMap;
use ztransport_engine::ConnectionKey;

use crate::handlers::workers::JobKey;

/// A map from [`JobKey`] to `V`, with one inner map for each connection.
///
/// Calls arrive and finish in runs from one connection. So the inner map that was changed last
/// stays outside the outer one, which saves a lookup, and an allocation whenever it runs empty.
pub(crate) struct ByConnection<V> {
    latest: (ConnectionKey, HashMap<JobKey, V>),
    /// None of these is empty.
    others: HashMap<ConnectionKey, HashMap<JobKey, V>>,
    len: usize,
}

impl<V> Default for ByConnection<V> {
    fn default() -> Self {
        ByConnection {
            latest: Default::default(),
            others: HashMap::default(),
            len: 0,
        }
    }
}

impl<V> ByConnection<V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(crate) fn get(&self, key: JobKey) -> Option<&V> {
        match key.connection() == self.latest.0 {
            true => self.latest.1.get(&key),
            false => self.others.get(&key.connection())?.get(&key),
        }
    }

    #[inline]
    pub(crate) fn contains(&self, key: JobKey) -> bool {
        self.get(key).is_some()
    }

    #[inline]
    pub(crate) fn insert(&mut self, key: JobKey, value: V) -> Option<V> {
        let replaced = self.of(key.connection()).insert(key, value);
        self.len += usize::from(replaced.is_none());
        replaced
    }

    #[inline]
    pub(crate) fn remove(&mut self, key: JobKey) -> Option<V> {
        let removed = self.of(key.connection()).remove(&key)?;
        self.len -= 1;
        Some(removed)
    }

    /// Removes and returns the entries of a connection's requests. Those of its streams stay.
    pub(crate) fn remove_requests(&mut self, from: ConnectionKey) -> Vec<(JobKey, V)> {
        let is_request = |key: &JobKey, _: &mut V| matches!(key, JobKey::Call(_));
        let removed: Vec<_> = self.of(from).extract_if(is_request).collect();
        self.len -= removed.len();
        removed
    }

    #[inline]
    fn of(&mut self, connection: ConnectionKey) -> &mut HashMap<JobKey, V> {
        if connection != self.latest.0 {
            self.switch_to(connection);
        }
        &mut self.latest.1
    }

    fn switch_to(&mut self, connection: ConnectionKey) {
        let (former, entries) = (replace(&mut self.latest.0, connection), &mut self.latest.1);
        if !entries.is_empty() {
            self.others.insert(former, take(entries));
        }
        if let Some(own) = self.others.remove(&connection) {
            *entries = own;
        }
    }
}
