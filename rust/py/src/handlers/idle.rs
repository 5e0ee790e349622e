//! The pooled tasks that have no handler to run. They sleep until their node has one, and end if
//! that takes too long, so that the memory of a burst is released.

use std::collections::{BTreeMap, VecDeque};

use pyo3::prelude::*;
use ztransport_engine::NodeKey;
use ztransport_proto::time::Time;

use crate::handlers::pool::Workers;
use crate::handlers::workers::Worker;
use crate::runtime::core::{Core, Waiter};

/// The maximum number of idle tasks of a node: one for each request that a peer may have in flight
/// by default.
const IDLE_TASKS_MAX: usize = 1_024;
/// How long a task stays idle before it ends.
const IDLE_MS_MAX: u64 = 1_000;
/// The maximum number of idle tasks that end in one loop iteration.
const RELEASES_PER_TURN: usize = 64;

struct Sleeping {
    /// Wakes the task. It is stale if the task was cancelled while it slept.
    token: u64,
    worker: Py<Worker>,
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
}

impl Core {
    /// Puts a task to sleep until its node has another handler call. Returns `None`, which ends the
    /// task, if the node has stopped or has enough idle tasks.
    pub(crate) fn park_idle(
        &mut self,
        worker: &Bound<'_, Worker>,
        sleeper: Py<PyAny>,
    ) -> PyResult<Option<Py<Waiter>>> {
        let own = worker.get();
        if (self.node(own.node)).is_none_or(|node| node.routes.is_stopped) {
            return Ok(None);
        }
        let idle = &mut Workers::of(&mut self.workers).idle;
        let tasks = idle.by_node.entry(own.node).or_default();
        if tasks.len() >= IDLE_TASKS_MAX {
            return Ok(None);
        }
        let until = self.engine.now().after_millis(IDLE_MS_MAX);
        tasks.push_back(Sleeping {
            token: self.waiters.next_token(),
            worker: worker.clone().unbind(),
            until,
        });
        if idle.release_at.is_none() {
            idle.release_at = Some(until);
            self.engine.wake_at(until);
        }
        self.park(own.engine.bind(worker.py()), sleeper).map(Some)
    }

    /// Wakes the most recently parked idle task of a node, and returns its worker.
    pub(super) fn wake_idle(&mut self, node: NodeKey) -> Option<Py<Worker>> {
        let idle = &mut Workers::of(&mut self.workers).idle;
        let tasks = idle.by_node.get_mut(&node)?;
        let mut latest_first = std::iter::from_fn(|| tasks.pop_back());
        // A task that Ctrl-C has ended just before it slept has left its waiter behind.
        let found = latest_first.find(|one| {
            self.waiters.get(one.token).is_some() && !one.worker.get().state.lock().has_ended
        })?;
        self.wake([found.token]);
        Some(found.worker)
    }

    /// Wakes the tasks that have been idle for too long. They find no job, and end. Returns their
    /// workers, to be dropped after the engine is unlocked.
    #[inline]
    pub(super) fn release_idle(&mut self) -> Vec<Py<Worker>> {
        let (now, idle) = (self.engine.now(), &mut Workers::of(&mut self.workers).idle);
        if idle.release_at.is_none_or(|at| at > now) {
            return Vec::new();
        }
        let mut released = Vec::new();
        for tasks in idle.by_node.values_mut() {
            let overdue = tasks.partition_point(|one| one.until <= now);
            released.extend(tasks.drain(..overdue.min(RELEASES_PER_TURN - released.len())));
        }
        idle.by_node.retain(|_, tasks| !tasks.is_empty());
        idle.release_at = idle.by_node.values().map(|tasks| tasks[0].until).min();
        if let Some(at) = idle.release_at {
            self.engine.wake_at(at);
        }
        self.wake(released.iter().map(|one| one.token));
        released.into_iter().map(|one| one.worker).collect()
    }
}
