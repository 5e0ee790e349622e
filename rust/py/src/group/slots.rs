//! The state of a tally: a slot for each replica. If several replicas are addresses of one node,
//! only one of their slots counts.

use std::mem::replace;

use foldhash::HashMap;
use pyo3::prelude::*;

use crate::gc::{self, Traverse, Visit, Visited};
use crate::group::choice::CallCounts;
use crate::peer::handle::PeerHandle;

pub(super) enum State {
    /// The slot has no result, and the engine has no request for it. The group's Python code must
    /// send the message, or decide whether its failure is final.
    Pending,
    /// The engine has the request, under this token.
    Sent(u64),
    /// The request to a single replica has failed. Its caller decides on a retry. This is an
    /// exception or a `ReceivedFault`.
    Failed(Py<PyAny>),
    Ended(Py<PyAny>),
    /// The replica is another address of a node that has a slot already.
    Duplicate,
}

pub(super) struct Slot {
    pub(super) replica: Py<CallCounts>,
    pub(super) peer: Option<Py<PeerHandle>>,
    pub(super) state: State,
}

impl Traverse for Slot {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        if let State::Failed(result) | State::Ended(result) = &self.state {
            visit.call(result)?;
        }
        gc::report(visit, &[&self.replica, &self.peer])
    }
}

/// The slots of a tally. Dropping a Python object can run a finalizer, which must not happen under
/// the mutex. So a method that replaces an object returns it.
#[derive(Default)]
pub(super) struct Slots {
    pub(super) slots: Vec<Slot>,
    /// The index of the one slot whose result counts for each node, by `PeerHandle::instance`.
    claims: HashMap<u64, usize>,
    ended: usize,
    pub(super) replies: usize,
    /// Whether the requests continue after their caller has returned, so that the group's close
    /// must wait for them.
    pub(super) outlasts_caller: bool,
    /// The token that wakes the task or thread that waits for the tally, if one does.
    pub(super) caller: Option<u64>,
}

impl Traverse for Slots {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        self.slots.traverse(visit)
    }
}

impl Slots {
    /// Adds a slot, and returns its position.
    pub(super) fn add(&mut self, replica: Py<CallCounts>, peer: Option<Py<PeerHandle>>) -> usize {
        self.slots.push(Slot {
            replica,
            peer,
            state: State::Pending,
        });
        self.slots.len() - 1
    }

    /// Makes a replica's slot, which must have ended without a reply, pending again, or adds one.
    /// Returns its position, and the slot that it replaces.
    pub(super) fn reopen(&mut self, replica: Py<CallCounts>) -> (usize, Option<Slot>) {
        let Some(position) = self.slots.iter().position(|slot| slot.replica.is(&replica)) else {
            return (self.add(replica, None), None);
        };
        let slot = Slot {
            replica,
            peer: None,
            state: State::Pending,
        };
        self.ended -= 1;
        (position, Some(replace(&mut self.slots[position], slot)))
    }

    /// Makes a slot the one whose result counts for its peer's node. Returns `false` if another
    /// slot, for another address of that node, already is. A peer without an instance number counts
    /// as a node of its own.
    pub(super) fn claim(&mut self, position: usize) -> bool {
        let peer = self.slots[position].peer.as_ref();
        let instance = peer.and_then(|peer| peer.get().instance());
        instance.is_none_or(|instance| *self.claims.entry(instance).or_insert(position) == position)
    }

    pub(super) fn has_ended(&self, position: usize) -> bool {
        matches!(
            self.slots[position].state,
            State::Ended(_) | State::Duplicate
        )
    }

    /// Sets the final state of a slot that has not ended, and returns its former state.
    pub(super) fn end(&mut self, position: usize, state: State) -> State {
        self.ended += 1;
        replace(&mut self.slots[position].state, state)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.ended == self.slots.len()
    }

    /// Whether the quorum is reached or every slot has ended, so that the caller can return.
    pub(super) fn is_decided(&self, quorum: Option<usize>) -> bool {
        let has_quorum = quorum.is_some_and(|quorum| self.replies >= quorum);
        !self.slots.is_empty() && (has_quorum || self.is_complete())
    }

    /// Returns the replica and the result of each slot that has one.
    pub(super) fn results(&self, py: Python<'_>) -> Vec<(Py<CallCounts>, Py<PyAny>)> {
        let results = self.slots.iter().filter_map(|slot| match &slot.state {
            State::Ended(result) => Some((slot.replica.clone_ref(py), result.clone_ref(py))),
            _ => None,
        });
        results.collect()
    }
}
