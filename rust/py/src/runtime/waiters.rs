//! The waiter table: from a token to what is resumed.

use pyo3::prelude::*;
use pyo3::types::PyList;
use slab::Slab;
use ztransport_engine::CallKey;

/// Tokens carry the slot below and a serial number above; the engine owns the top bit.
const SERIAL_SHIFT: u32 = 32;
const SERIAL_MASK: u32 = (1 << 31) - 1;

/// What a token stands for.
pub(crate) enum Entry<W> {
    /// One request.
    Call {
        waiter: Py<W>,
        call: Option<CallKey>,
    },
    /// One request of a batch.
    Part {
        group: usize,
        position: usize,
        call: Option<CallKey>,
    },
    /// The whole batch.
    Group { waiter: Py<W>, group: usize },
    /// Anything else: credit, data, an end.
    Signal { waiter: Py<W> },
}

/// The results of a batch, in order; none where one is missing.
type Results = Vec<Option<Py<PyAny>>>;

/// A batch of requests that one task waits for.
struct Group {
    token: u64,
    results: Results,
    parts: Vec<u64>,
    left: usize,
}

struct Slot<W> {
    serial: u32,
    entry: Entry<W>,
}

/// Every sleep of one engine. `W` is the Python object that a task awaits.
pub(crate) struct Waiters<W> {
    slots: Slab<Slot<W>>,
    groups: Slab<Group>,
    serial: u32,
}

impl<W> Default for Waiters<W> {
    fn default() -> Self {
        Waiters {
            slots: Slab::new(),
            groups: Slab::new(),
            serial: 0,
        }
    }
}

impl<W> Waiters<W> {
    /// The token of the next entry.
    #[inline]
    pub(crate) fn next_token(&self) -> u64 {
        let serial = self.serial.wrapping_add(1) & SERIAL_MASK;
        u64::from(serial) << SERIAL_SHIFT | self.slots.vacant_key() as u64
    }

    /// Adds an entry and returns its token.
    #[inline]
    pub(crate) fn insert(&mut self, entry: Entry<W>) -> u64 {
        let token = self.next_token();
        self.serial = serial_of(token);
        self.slots.insert(Slot {
            serial: self.serial,
            entry,
        });
        token
    }

    /// Adds a token to a list, and now and then removes those of tasks that have given up.
    pub(crate) fn enlist(&self, tokens: &mut Vec<u64>, token: u64) {
        if tokens.len() == tokens.capacity() {
            tokens.retain(|token| self.get(*token).is_some());
            tokens.reserve(tokens.len());
        }
        tokens.push(token);
    }

    pub(crate) fn waiter(&self, py: Python<'_>, token: u64) -> Option<Py<W>> {
        match self.get(token)? {
            Entry::Call { waiter, .. } | Entry::Group { waiter, .. } | Entry::Signal { waiter } => {
                Some(waiter.clone_ref(py))
            }
            Entry::Part { .. } => None,
        }
    }

    pub(crate) fn get(&self, token: u64) -> Option<&Entry<W>> {
        let slot = self.slots.get(slot_of(token))?;
        (slot.serial == serial_of(token)).then_some(&slot.entry)
    }

    /// Notes which call a token stands for, so that it can be cancelled.
    pub(crate) fn set_call(&mut self, token: u64, id: CallKey) {
        if let Some(slot) = self.slots.get_mut(slot_of(token))
            && let Entry::Call { call, .. } | Entry::Part { call, .. } = &mut slot.entry
        {
            *call = Some(id);
        }
    }

    /// The serial number of the latest entry.
    pub(crate) fn latest(&self) -> u32 {
        self.serial
    }

    /// The tokens and waiters of tasks that went to sleep after an entry was the latest.
    pub(crate) fn begun_since(&self, py: Python<'_>, latest: u32) -> Vec<(u64, Py<W>)> {
        let age = |serial: u32| self.serial.wrapping_sub(serial) & SERIAL_MASK;
        let young = self
            .slots
            .iter()
            .filter(|(_, slot)| age(slot.serial) < age(latest));
        let tokens = young.map(|(key, slot)| u64::from(slot.serial) << SERIAL_SHIFT | key as u64);
        tokens
            .filter_map(|token| Some((token, self.waiter(py, token)?)))
            .collect()
    }

    /// Takes an entry out; its token means nothing any more.
    #[inline]
    pub(crate) fn take(&mut self, token: u64) -> Option<Entry<W>> {
        let slot = self.slots.get(slot_of(token))?;
        if slot.serial != serial_of(token) {
            return None;
        }
        Some(self.slots.remove(slot_of(token)).entry)
    }

    /// Takes a signal's waiter out; none if its task has given up.
    pub(crate) fn take_signal(&mut self, token: u64) -> Option<Py<W>> {
        match self.take(token)? {
            Entry::Signal { waiter } => Some(waiter),
            _ => None,
        }
    }

    /// Begins a batch of `count` requests.
    pub(crate) fn open_group(&mut self, waiter: Py<W>, count: usize) -> usize {
        let group = self.groups.vacant_key();
        let token = self.insert(Entry::Group { waiter, group });
        self.groups.insert(Group {
            token,
            results: std::iter::repeat_with(|| None).take(count).collect(),
            parts: Vec::with_capacity(count),
            left: count,
        })
    }

    /// Adds one request to a batch.
    pub(crate) fn add_part(&mut self, group: usize, position: usize) -> u64 {
        let entry = Entry::Part {
            group,
            position,
            call: None,
        };
        let token = self.insert(entry);
        if let Some(group) = self.groups.get_mut(group) {
            group.parts.push(token);
        }
        token
    }

    /// Notes one result of a batch; the waiter once it was the last one.
    pub(crate) fn complete_part(
        &mut self,
        group: usize,
        position: usize,
        result: Py<PyAny>,
    ) -> Option<(Py<W>, Results)> {
        let entry = self.groups.get_mut(group)?;
        entry.results[position] = Some(result);
        entry.left -= 1;
        if entry.left > 0 {
            return None;
        }
        let entry = self.groups.remove(group);
        match self.take(entry.token)? {
            Entry::Group { waiter, .. } => Some((waiter, entry.results)),
            _ => None,
        }
    }

    /// Gives a batch up: the tokens that may still be in the table.
    pub(crate) fn drop_group(&mut self, group: usize) -> Vec<u64> {
        self.groups
            .try_remove(group)
            .map(|group| group.parts)
            .unwrap_or_default()
    }
}

/// The results of a batch, in order.
pub(crate) fn results_list(py: Python<'_>, results: Results) -> PyResult<Py<PyAny>> {
    let results = results
        .into_iter()
        .map(|result| result.unwrap_or_else(|| py.None()));
    Ok(PyList::new(py, results)?.into_any().unbind())
}

fn slot_of(token: u64) -> usize {
    (token & u64::from(u32::MAX)) as usize
}

fn serial_of(token: u64) -> u32 {
    (token >> SERIAL_SHIFT) as u32
}
