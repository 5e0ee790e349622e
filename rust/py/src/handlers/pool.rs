//! Who runs the next job: idle tasks first, then new ones, and only so many in one turn.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyTuple;
use ztransport_engine::{ConnectionKey, NodeKey};
use ztransport_proto::fault::{FaultCode, Retry};

use crate::errors::Fault;
use crate::handlers::message::Key;
use crate::handlers::message::Message;
use crate::handlers::workers::{Job, JobKey, Worker, cancelled_fault};
use crate::routing::routes::{Handler, NodeEntry};
use crate::runtime::core::{Core, Engine};
use crate::runtime::waiters::Waiter;
use crate::stream::StreamCore;

/// Idle tasks that are kept for the next requests.
const WORKERS_IDLE_MAX: usize = 64;
/// Tasks of one engine at most; a request beyond them is answered `Overloaded`.
const WORKERS_MAX: usize = 65_536;
/// Tasks at most that go on without the peers of their streams; the oldest is cancelled for the next.
const ORPHANS_MAX: usize = WORKERS_MAX / 4;
/// New tasks and cancellations of one turn: each costs the host loop as much as many messages, so
/// a burst of them is spread over turns and everybody else's messages go between.
const WORKER_CHANGES_PER_TURN: usize = 64;

/// All tasks of one engine.
#[derive(Default)]
pub(crate) struct Workers {
    /// Which worker has which job.
    running: HashMap<JobKey, Py<Worker>>,
    count: usize,
    waiting: VecDeque<Start>,
    /// Those of the waiting jobs that were not given up.
    wanted: HashSet<JobKey>,
    /// Workers to be cancelled if they still have this job.
    cancelling: VecDeque<(Py<Worker>, JobKey)>,
    /// Streams whose peers have gone in this turn, and in the one before.
    lost: [Vec<JobKey>; 2],
    /// Jobs that go on without a peer, and some that have ended; the oldest first.
    orphans: VecDeque<JobKey>,
    /// New tasks and cancellations that this turn may still have.
    changes_left: usize,
}

/// A job that waits for a task.
struct Start {
    handler: Arc<Handler>,
    job: Job,
}

impl Workers {
    pub(crate) fn forget_task(&mut self) {
        self.count -= 1;
    }

    /// The job is done. What is returned is to be dropped without the guard.
    pub(crate) fn stop_running(&mut self, key: JobKey) -> Option<Py<Worker>> {
        self.running.remove(&key)
    }

    /// The peer of a stream is gone. If a handler has the stream, it is looked at in the turn after the
    /// next: until then every task has run that was about to use the stream. If none has, one begins only
    /// if it has something to do without the peer.
    pub(crate) fn lose_peer(&mut self, key: Option<JobKey>, outlives_peer: bool) {
        let Some(key) = key else { return };
        if self.running.contains_key(&key) {
            self.lost[0].push(key);
        } else if !outlives_peer {
            self.wanted.remove(&key);
        }
    }

    /// Cancels the handlers that did not notice that their peers are gone.
    fn end_lost(&mut self) {
        self.lost.swap(0, 1);
        for key in std::mem::take(&mut self.lost[0]) {
            let worker = self.running.get(&key);
            if !worker.is_some_and(|worker| worker.get().outlives_peer()) {
                self.cancel(key);
                continue;
            }
            self.orphans.push_back(key);
            if self.orphans.len() > ORPHANS_MAX
                && let Some(oldest) = self.orphans.pop_front()
            {
                self.cancel(oldest);
            }
        }
    }

    /// Cancels the worker that has this job, or lets the job never start; `false` if there is none.
    fn cancel(&mut self, key: JobKey) -> bool {
        let Some(worker) = self.running.remove(&key) else {
            return self.wanted.remove(&key);
        };
        self.cancelling.push_back((worker, key));
        true
    }

    /// Whether something is left for the next turn.
    fn has_more(&self) -> bool {
        let is_lost = self.lost.iter().any(|lost| !lost.is_empty());
        is_lost || !self.cancelling.is_empty() || !self.waiting.is_empty()
    }
}

impl Core {
    /// Parks a task until the next job of its node; none if enough of them wait.
    pub(crate) fn park_idle(
        &mut self,
        worker: &Bound<'_, Worker>,
        sleeper: Py<PyAny>,
    ) -> PyResult<Option<Py<Waiter>>> {
        let own = worker.get();
        let Some(node) = NodeEntry::of(&mut self.engine, own.node) else {
            return Ok(None);
        };
        if node.idle.len() >= WORKERS_IDLE_MAX {
            // Some may have been cancelled while they slept.
            let waiters = &self.waiters;
            node.idle.retain(|(token, _)| waiters.get(*token).is_some());
        }
        if node.idle.len() >= WORKERS_IDLE_MAX {
            return Ok(None);
        }
        let waiter = self.waiters.park(own.engine.bind(worker.py()), sleeper)?;
        let worker = worker.clone().unbind();
        node.idle.push((waiter.get().token(), worker));
        Ok(Some(waiter))
    }

    fn idle_worker(&mut self, node: NodeKey) -> Option<(Py<Waiter>, Py<Worker>)> {
        let node = NodeEntry::of(&mut self.engine, node)?;
        while let Some((token, worker)) = node.idle.pop() {
            if let Some(waiter) = self.waiters.take_signal(token) {
                return Some((waiter, worker));
            }
        }
        None
    }
}

/// Gives a message to an async handler.
pub(crate) fn begin_message(
    engine: &Bound<'_, Engine>,
    handler: &Arc<Handler>,
    message: &Bound<'_, Message>,
) -> PyResult<()> {
    begin(engine, handler, Job::Message(message.clone().unbind()))
}

/// Gives a stream to its handler.
pub(crate) fn begin_stream(
    engine: &Bound<'_, Engine>,
    handler: &Arc<Handler>,
    stream: &Bound<'_, StreamCore>,
) -> PyResult<()> {
    begin(engine, handler, Job::Stream(stream.clone().unbind()))
}

fn too_many() -> Fault {
    let text = "too many handlers are running";
    Fault::new(FaultCode::Overloaded, Retry::NotStarted, text)
}

/// Starts a job in an idle task or a new one, or lets it wait for the next turn.
fn begin(engine: &Bound<'_, Engine>, handler: &Arc<Handler>, job: Job) -> PyResult<()> {
    let py = engine.py();
    let mut core = engine.get().lock(py)?;
    core.engine.note_task();
    let task = if core.workers.waiting.is_empty() {
        core.task(engine, handler, job.node())?
    } else {
        None
    };
    if let Some(task) = task {
        let replaced = core.assign(py, &task, job);
        drop(core);
        drop(replaced);
        return task.run(engine, handler);
    }
    if core.workers.count + core.workers.waiting.len() >= WORKERS_MAX {
        drop(core);
        return job.refuse(py, &too_many());
    }
    core.workers.wanted.extend(job.key());
    core.workers.waiting.push_back(Start {
        handler: Arc::clone(handler),
        job,
    });
    Ok(())
}

/// An idle task, or one to be spawned.
struct Task {
    waiter: Option<Py<Waiter>>,
    worker: Py<Worker>,
}

impl Task {
    fn run(&self, engine: &Bound<'_, Engine>, handler: &Arc<Handler>) -> PyResult<()> {
        let py = engine.py();
        let function = handler.function.bind(py);
        let Some(argument) = self.worker.get().argument(py) else {
            return Ok(());
        };
        let host = engine.get().host(py);
        match &self.waiter {
            Some(waiter) => {
                let pair = PyTuple::new(py, [function, &argument])?;
                host.resume(py, waiter, Ok(pair.into_any().unbind()))
            }
            None => handler
                .ambient
                .start(py, (&host.spawn, &self.worker, function, argument)),
        }
    }
}

impl Core {
    /// Nobody waits for a request any more, and no task works for it. If its answer was deferred, the
    /// caller still lacks its place.
    pub(crate) fn free_place(&mut self, key: JobKey) {
        let JobKey::Call((from, id)) = key else {
            return;
        };
        let chosen = cancelled_fault();
        (self.engine)
            .fault(from, id, chosen.code, chosen.retry, &chosen.text)
            .ok();
    }

    /// A task for one more job; none if this turn may not have another.
    fn task(
        &mut self,
        engine: &Bound<'_, Engine>,
        handler: &Handler,
        node: NodeKey,
    ) -> PyResult<Option<Task>> {
        if let Some((waiter, worker)) = self.idle_worker(node) {
            return Ok(Some(Task {
                waiter: Some(waiter),
                worker,
            }));
        }
        if self.workers.changes_left == 0 || self.workers.count >= WORKERS_MAX {
            return Ok(None);
        }
        let worker = Py::new(engine.py(), Worker::new(engine, node, &handler.ambient))?;
        self.workers.changes_left -= 1;
        self.workers.count += 1;
        Ok(Some(Task {
            waiter: None,
            worker,
        }))
    }

    /// Notes what a task will do. Whatever was noted before is to be dropped without the guard.
    fn assign(&mut self, py: Python<'_>, task: &Task, job: Job) -> Option<Py<Worker>> {
        let worker = task.worker.clone_ref(py);
        let replaced = job
            .key()
            .and_then(|key| self.workers.running.insert(key, worker));
        task.worker.get().set_job(job);
        replaced
    }
}

/// A turn begins: it may have so many changes again.
pub(crate) fn begin_turn(core: &mut Core) {
    core.workers.changes_left = WORKER_CHANGES_PER_TURN;
    core.workers.end_lost();
}

/// Ends a turn with the cancellations and starts that it may have; `true` if some are left.
pub(crate) fn end_turn(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    while cancel_next(engine)? || start_next(engine)? {}
    let core = engine.get().lock(engine.py())?;
    Ok(core.workers.has_more())
}

fn cancel_next(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    let py = engine.py();
    let mut core = engine.get().lock(py)?;
    if core.workers.changes_left == 0 {
        return Ok(false);
    }
    let Some((worker, key)) = core.workers.cancelling.pop_front() else {
        return Ok(false);
    };
    core.workers.changes_left -= 1;
    drop(core);
    worker.get().cancel_job(py, key)?;
    Ok(true)
}

fn start_next(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    let py = engine.py();
    let mut core = engine.get().lock(py)?;
    let Some(start) = core.workers.waiting.pop_front() else {
        return Ok(false);
    };
    if start
        .job
        .key()
        .is_some_and(|key| !core.workers.wanted.contains(&key))
    {
        drop(core);
        start.job.refuse(py, &cancelled_fault())?;
        return Ok(true);
    }
    let Some(task) = core.task(engine, &start.handler, start.job.node())? else {
        core.workers.waiting.push_front(start);
        return Ok(false);
    };
    let (key, is_lost) = (start.job.key(), start.job.is_lost());
    if let Some(key) = key {
        core.workers.wanted.remove(&key);
    }
    let replaced = core.assign(py, &task, start.job);
    if is_lost {
        core.workers.lose_peer(key, true);
    }
    drop(core);
    drop(replaced);
    task.run(engine, &start.handler)?;
    Ok(true)
}

/// The caller has given up, or its deadline passed: the handler is cancelled, or never started.
pub(crate) fn cancel(engine: &Bound<'_, Engine>, key: Key) -> PyResult<()> {
    let (mut core, key) = (engine.get().lock(engine.py())?, JobKey::Call(key));
    if !core.workers.cancel(key) {
        core.free_place(key);
    }
    engine.get().finish(engine.py(), core)
}

/// A connection has ended: all calls that ran for who asked over it are cancelled.
pub(crate) fn cancel_all(engine: &Bound<'_, Engine>, from: ConnectionKey) -> PyResult<()> {
    let mut core = engine.get().lock(engine.py())?;
    let workers = &mut core.workers;
    let is_theirs = |key: &JobKey| matches!(key, JobKey::Call((owner, _)) if *owner == from);
    workers.wanted.retain(|key| !is_theirs(key));
    let lost = workers.running.extract_if(|key, _| is_theirs(key));
    workers
        .cancelling
        .extend(lost.map(|(key, worker)| (worker, key)));
    Ok(())
}
