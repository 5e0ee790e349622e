//! The pooled tasks that have no handler to run. They sleep until their node has one, and end if
//! that takes too long, so that the memory of a burst is released.

use std::collections::{BTreeMap, VecDeque};

use pyo3::prelude::*;
use ztransport_engine::{Engine, NodeKey};
use ztransport_proto::time::Time;

use crate::handlers::workers::Worker;

/// The maximum number of idle tasks of a node: one for each request that a peer may have in flight
/// by default.
const IDLE_TASKS_MAX: usize = 1_024;
/// How long a task stays idle before it ends.
const IDLE_MS_MAX: u64 = 1_000;
/// The maximum number of idle tasks that end in one loop iteration.
const RELEASES_PER_TURN: usize = 64;

pub(super) struct Sleeping {
    /// Wakes the task. It is stale if the task was cancelled while it slept.
    pub(super) token: u64,
    pub(super) worker: Py<Worker>,
    until: Time,
}

#[derive(Default)]
pub(super) struct IdleTasks {
    /// The tasks of each node, the longest idle first. Jobs go to the last, so that those which the
    /// load does not need grow old.
    by_node: BTreeMap<NodeKey, VecDeque<Sleeping>>,
    /// The time at which the engine's timer asks for the next release.
    release_at: Option<Time>,
}

impl IdleTasks {
    /// Removes and returns the idle tasks of a node.
    pub(super) fn take(&mut self, node: NodeKey) -> impl Iterator<Item = Py<Worker>> + use<> {
        let own = self.by_node.remove(&node).unwrap_or_default();
        own.into_iter().map(|sleeping| sleeping.worker)
    }

    /// Adds a task that `token` wakes. Returns `false` if its node has enough idle tasks.
    #[inline]
    pub(super) fn park(
        &mut self,
        worker: &Bound<'_, Worker>,
        token: u64,
        engine: &mut Engine,
    ) -> bool {
        let tasks = self.by_node.entry(worker.get().node).or_default();
        if tasks.len() >= IDLE_TASKS_MAX {
            return false;
        }
        let until = engine.now().after_millis(IDLE_MS_MAX);
        let worker = worker.clone().unbind();
        tasks.push_back(Sleeping {
            token,
            worker,
            until,
        });
        if self.release_at.is_none() {
            self.release_at = Some(until);
            engine.wake_at(until);
        }
        true
    }

    /// Removes and returns the most recently parked task of a node.
    #[inline]
    pub(super) fn pop(&mut self, node: NodeKey) -> Option<Sleeping> {
        self.by_node.get_mut(&node)?.pop_back()
    }

    /// Removes and returns the tasks that have been idle for too long.
    #[inline]
    pub(super) fn overdue(&mut self, engine: &mut Engine) -> Vec<Sleeping> {
        let (now, mut released) = (engine.now(), Vec::new());
        if self.release_at.is_none_or(|at| at > now) {
            return released;
        }
        for tasks in self.by_node.values_mut() {
            let overdue = tasks.partition_point(|task| task.until <= now);
            released.extend(tasks.drain(..overdue.min(RELEASES_PER_TURN - released.len())));
        }
        self.by_node.retain(|_, tasks| !tasks.is_empty());
        self.release_at = self.by_node.values().map(|tasks| tasks[0].until).min();
        if let Some(at) = self.release_at {
            engine.wake_at(at);
        }
        released
    }
}
