//! The task pool of async handlers: idle tasks first, then new ones, and only so many in one turn.
//!
//! Waking a task costs more than a short handler. So a turn wakes one, which takes the waiting jobs
//! one after the other. If a handler suspends it, the next turn gives each remaining job its own task.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use pyo3::{IntoPyObjectExt, intern};
use ztransport_engine::limits::TURN_TASKS_MAX;
use ztransport_engine::{ConnectionKey, NodeKey, Value};
use ztransport_proto::fault::{FaultCode, Retry};

use crate::errors::Fault;
use crate::handlers::message::Message;
use crate::handlers::workers::{Job, JobKey, Worker, cancelled_fault, closed_fault, release};
use crate::routing::routes::Handler;
use crate::runtime::Key;
use crate::runtime::core::{Core, Engine, Waiter};

/// Idle tasks that are kept for the next requests.
const WORKERS_IDLE_MAX: usize = 64;
/// Tasks of one engine at most; a request beyond them is answered `Overloaded`.
const WORKERS_MAX: usize = 65_536;
/// Tasks at most that go on without the peers of their streams; the oldest is cancelled for the next.
const ORPHANS_MAX: usize = WORKERS_MAX / 4;
/// New tasks and cancellations of one turn: each costs the event loop as much as many messages, so
/// a burst of them is spread over turns and everybody else's messages go between.
const WORKER_CHANGES_PER_TURN: usize = 64;

/// Jobs that tasks take between two turns without sleeping. The loop runs nothing else meanwhile.
const CHAINED_JOBS_PER_TURN: usize = 128;

/// Jobs that get a task each after a handler has suspended with jobs behind it: such a chain has cost
/// them a pass of the loop.
const UNCHAINED_JOBS: usize = 1_024;

/// All tasks of one engine.
#[derive(Default)]
pub(crate) struct Workers {
    /// Which worker has which job.
    running: HashMap<JobKey, Py<Worker>>,
    count: usize,
    /// Tasks that wait for the next job of their node, and the tokens that they wait with.
    idle: BTreeMap<NodeKey, Vec<(u64, Py<Worker>)>>,
    waiting: VecDeque<Start>,
    /// Those of the waiting jobs that were not given up.
    wanted: HashSet<JobKey>,
    /// Requests that wait for a handler thread and were not given up.
    pub(crate) for_threads: HashSet<JobKey>,
    /// Workers to be cancelled if they still have this job.
    cancelling: VecDeque<(Py<Worker>, JobKey)>,
    /// Streams whose peers have gone in this turn, and in the one before.
    lost: [Vec<JobKey>; 2],
    /// Jobs that go on without a peer, and some that have ended; the oldest first.
    orphans: VecDeque<JobKey>,
    /// New tasks and cancellations that this turn may still have.
    changes_left: usize,
    /// Jobs that tasks may still take without sleeping.
    chained_left: usize,
    /// Jobs that still get a task each before chaining is tried again.
    unchained_left: usize,
    /// Tasks that have a job and have not run since. Later jobs must not overtake theirs.
    starting: usize,
    /// Whether this turn has woken a task for a message.
    has_woken: bool,
}

/// A job that waits for a task.
struct Start {
    handler: Arc<Handler>,
    job: Job,
}

/// A job for a running task, and the worker that had its key before, which is only dropped.
type Chained = (Start, Option<Py<Worker>>);

impl Workers {
    /// The pool in its slot of the core, beside which the rest of the core can be used.
    #[inline]
    fn of(slot: &mut Value) -> &mut Workers {
        slot.get_or_default().expect("the slot holds nothing else")
    }

    /// A node has closed: returns its idle tasks, to be cancelled.
    pub(crate) fn take_idle(&mut self, node: NodeKey) -> Vec<(u64, Py<Worker>)> {
        self.idle.remove(&node).unwrap_or_default()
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

    /// Whether the next message is left to a task that was woken already.
    fn is_chaining(&self) -> bool {
        self.has_woken && self.unchained_left == 0
    }

    /// Gives the first waiting job to a task that has finished one, if it is a message of its node.
    fn chain(&mut self, worker: &Bound<'_, Worker>) -> Option<Chained> {
        let front = &self.waiting.front().filter(|_| self.starting == 0)?.job;
        let is_next = matches!(front, Job::Message(_)) && front.node() == worker.get().node;
        let key = front.key();
        if !is_next || self.chained_left == 0 || key.is_some_and(|key| !self.wanted.remove(&key)) {
            return None;
        }
        self.chained_left -= 1;
        let start = self.waiting.pop_front()?;
        let replaced = key.and_then(|key| self.running.insert(key, worker.clone().unbind()));
        Some((start, replaced))
    }

    /// Cancels the worker that has this job, or lets the job never start; `false` if there is none.
    fn cancel(&mut self, key: JobKey) -> bool {
        let Some(worker) = self.running.remove(&key) else {
            self.for_threads.remove(&key);
            return self.wanted.remove(&key);
        };
        self.cancelling.push_back((worker, key));
        true
    }

    /// Whether something is left for the next turn.
    pub(crate) fn has_more(&self) -> bool {
        let is_lost = self.lost.iter().any(|lost| !lost.is_empty());
        is_lost || !self.cancelling.is_empty() || !self.waiting.is_empty()
    }
}

impl Core {
    #[inline]
    pub(crate) fn workers(&mut self) -> &mut Workers {
        Workers::of(&mut self.workers)
    }

    /// Parks a task until the next job of its node; none if enough of them wait.
    fn park_idle(
        &mut self,
        worker: &Bound<'_, Worker>,
        sleeper: Py<PyAny>,
    ) -> PyResult<Option<Py<Waiter>>> {
        let own = worker.get();
        if self.node(own.node).is_none() {
            return Ok(None);
        }
        let idle = Workers::of(&mut self.workers)
            .idle
            .entry(own.node)
            .or_default();
        if idle.len() >= WORKERS_IDLE_MAX {
            // Some may have been cancelled while they slept.
            idle.retain(|(token, _)| self.waiters.get(*token).is_some());
        }
        if idle.len() >= WORKERS_IDLE_MAX {
            return Ok(None);
        }
        idle.push((self.waiters.next_token(), worker.clone().unbind()));
        self.park(own.engine.bind(worker.py()), sleeper).map(Some)
    }

    fn idle_worker(&mut self, node: NodeKey) -> Option<(Py<Waiter>, Py<Worker>)> {
        let idle = Workers::of(&mut self.workers).idle.get_mut(&node)?;
        while let Some((token, worker)) = idle.pop() {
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

fn too_many() -> Fault {
    let text = "too many handlers are running";
    Fault::new(FaultCode::Overloaded, Retry::NotStarted, text)
}

/// Starts a job in an idle task or a new one, or lets it wait for the next turn.
pub(crate) fn begin(engine: &Bound<'_, Engine>, handler: &Arc<Handler>, job: Job) -> PyResult<()> {
    let py = engine.py();
    let step = engine.get().with(py, |core| {
        let is_message = matches!(job, Job::Message(_));
        let workers = core.workers();
        let is_chained = is_message && workers.is_chaining();
        workers.unchained_left = workers.unchained_left.saturating_sub(1);
        // A long queue ends the turn too. The rest waits in its socket, where peers take turns and
        // one that reads no replies is stopped.
        if !is_chained || workers.waiting.len() >= TURN_TASKS_MAX - 1 {
            core.engine.note_task();
        }
        if core.workers().waiting.is_empty()
            && !is_chained
            && let Some(task) = core.task(engine, handler, job.node())?
        {
            core.workers().has_woken |= is_message;
            let replaced = core.assign(py, &task, job);
            return Ok(Step::Run(task, Arc::clone(handler), replaced));
        }
        let (workers, handler) = (core.workers(), Arc::clone(handler));
        let start = Start { handler, job };
        if workers.count + workers.waiting.len() >= WORKERS_MAX {
            return Ok(Step::Refuse(start, too_many()));
        }
        workers.wanted.extend(start.job.key());
        workers.waiting.push_back(start);
        PyResult::Ok(Step::Wait)
    })??;
    step.take(engine).map(drop)
}

/// What is left to do for a job once the engine is unlocked.
enum Step {
    /// With the worker that had the job's key before, which is only dropped.
    Run(Task, Arc<Handler>, Option<Py<Worker>>),
    Refuse(Start, Fault),
    Wait,
}

impl Step {
    /// Returns whether there was something to do.
    #[inline]
    fn take(self, engine: &Bound<'_, Engine>) -> PyResult<bool> {
        match self {
            Step::Run(task, handler, _replaced) => task.run(engine, &handler)?,
            Step::Refuse(start, fault) => start.job.refuse(engine.py(), &fault)?,
            Step::Wait => return Ok(false),
        }
        Ok(true)
    }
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
        let host = engine.get().host();
        match &self.waiter {
            Some(waiter) => {
                let pair = PyTuple::new(py, [function, &argument])?;
                waiter.get().resume(py, Ok(pair.into_any().unbind()))
            }
            None => handler
                .context
                .start(py, (&host.spawn, &self.worker, function, argument)),
        }
    }
}

impl Core {
    /// Nobody waits for a request any more, and no task works for it. If its answer was deferred, the
    /// caller still lacks its place.
    pub(crate) fn free_place(&mut self, key: JobKey) {
        if let JobKey::Call(key) = key {
            self.fault(key, &cancelled_fault());
        }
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
        if self.workers().changes_left == 0 || self.workers().count >= WORKERS_MAX {
            return Ok(None);
        }
        let worker = Py::new(engine.py(), Worker::new(engine, node, &handler.context))?;
        self.workers().changes_left -= 1;
        self.workers().count += 1;
        Ok(Some(Task {
            waiter: None,
            worker,
        }))
    }

    /// Notes what a task will do. Whatever was noted before is to be dropped after unlocking.
    fn assign(&mut self, py: Python<'_>, task: &Task, job: Job) -> Option<Py<Worker>> {
        let worker = task.worker.clone_ref(py);
        let replaced = job
            .key()
            .and_then(|key| self.workers().running.insert(key, worker));
        task.worker.get().set_job(job);
        task.worker.get().state.lock().is_starting = true;
        self.workers().starting += 1;
        replaced
    }
}

/// A turn begins: it may have so many changes again.
pub(crate) fn begin_turn(core: &mut Core) {
    let workers = core.workers();
    // Jobs are left over because a handler has suspended its task, or else because they were many.
    if !workers.waiting.is_empty() && workers.chained_left > 0 && workers.starting == 0 {
        workers.unchained_left = UNCHAINED_JOBS;
    }
    workers.changes_left = WORKER_CHANGES_PER_TURN;
    workers.chained_left = CHAINED_JOBS_PER_TURN;
    workers.has_woken = false;
    workers.end_lost();
}

/// Ends a turn with the cancellations and starts that it may have; `true` if some are left.
pub(crate) fn end_turn(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    while cancel_next(engine)? || start_next(engine)? {}
    engine
        .get()
        .with(engine.py(), |core| core.workers().has_more())
}

fn cancel_next(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    let next = engine.get().with(engine.py(), |core| {
        let workers = core.workers();
        let left = workers.changes_left.checked_sub(1)?;
        let next = workers.cancelling.pop_front()?;
        workers.changes_left = left;
        Some(next)
    })?;
    let Some((worker, key)) = next else {
        return Ok(false);
    };
    worker.get().cancel_job(engine.py(), key).map(|()| true)
}

fn start_next(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    let py = engine.py();
    let step = engine.get().with(py, |core| {
        let workers = core.workers();
        let next = (!workers.is_chaining()).then(|| workers.waiting.pop_front());
        let Some(start) = next.flatten() else {
            return Ok(Step::Wait);
        };
        let (key, is_lost) = (start.job.key(), start.job.is_lost());
        if key.is_some_and(|key| !core.workers().wanted.contains(&key)) {
            return Ok(Step::Refuse(start, cancelled_fault()));
        }
        let Some(task) = core.task(engine, &start.handler, start.job.node())? else {
            core.workers().waiting.push_front(start);
            return Ok(Step::Wait);
        };
        core.workers().has_woken |= matches!(start.job, Job::Message(_));
        if let Some(key) = key {
            core.workers().wanted.remove(&key);
        }
        let replaced = core.assign(py, &task, start.job);
        if is_lost {
            core.workers().lose_peer(key, true);
        }
        PyResult::Ok(Step::Run(task, start.handler, replaced))
    })??;
    step.take(engine)
}

/// The caller has given up, or its deadline passed: the handler is cancelled, or never started.
pub(crate) fn cancel(engine: &Bound<'_, Engine>, key: Key) -> PyResult<()> {
    let key = JobKey::Call(key);
    engine.get().with(engine.py(), |core| {
        if !core.workers().cancel(key) {
            core.free_place(key);
        }
    })
}

/// A connection has ended: all calls that ran for who asked over it are cancelled.
pub(crate) fn cancel_all(engine: &Bound<'_, Engine>, from: ConnectionKey) -> PyResult<()> {
    engine.get().with(engine.py(), |core| {
        let workers = core.workers();
        let is_theirs = |key: &JobKey| matches!(key, JobKey::Call((owner, _)) if *owner == from);
        workers.wanted.retain(|key| !is_theirs(key));
        workers.for_threads.retain(|key| !is_theirs(key));
        let lost = workers.running.extract_if(|key, _| is_theirs(key));
        workers
            .cancelling
            .extend(lost.map(|(key, worker)| (worker, key)));
    })
}

#[pymethods]
impl Worker {
    /// The task has begun and can be cancelled with `cancel`. `False`: it need not go on.
    fn start(&self, py: Python<'_>, cancel: Py<PyAny>) -> PyResult<bool> {
        self.note_started(py)?;
        let mut state = self.state.lock();
        state.cancel = Some(cancel);
        Ok(!state.cancelled)
    }

    /// The task was woken: returns the job that it has waited for.
    fn woken(&self, py: Python<'_>, waiter: &Waiter) -> PyResult<Py<PyAny>> {
        self.note_started(py)?;
        waiter.unwrap()
    }

    /// The handler returned.
    fn finish(&self, result: &Bound<'_, PyAny>) -> PyResult<()> {
        match self.take_job(result.py())? {
            Some(Job::Message(message)) => {
                message.get().answer(result)?;
                release(result.py(), message.get())
            }
            Some(Job::Stream(stream)) => stream.finish(result.py()),
            None => Ok(()),
        }
    }

    /// The handler raised.
    fn fail(&self, py: Python<'_>, error: Bound<'_, PyAny>) -> PyResult<()> {
        match self.take_job(py)? {
            Some(Job::Message(message)) => {
                message.get().refuse(py, PyErr::from_value(error))?;
                release(py, message.get())
            }
            Some(Job::Stream(stream)) => stream.fail(&error),
            None => Ok(()),
        }
    }

    /// The next job or a waiter for it; none: the task should end. A job is a handler, its argument,
    /// and the context that it needs if the task's own has changed.
    fn next(slf: &Bound<'_, Self>) -> PyResult<Option<Py<PyAny>>> {
        let (py, own) = (slf.py(), slf.get());
        let engine = own.engine.get();
        // The next handler must neither be cancelled with the last one nor see what that has set.
        if own.state.lock().cancelled {
            return Ok(None);
        }
        let context = match own.context.is_here(py)? {
            true => None,
            // An asyncio task cannot change its context.
            false if engine.host().has_futures() => return Ok(None),
            false => Some(own.context.fresh(py)?),
        };
        let chain = |core: &mut Core| {
            let chained = core.workers().chain(slf)?;
            // The replies so far must not wait for a long chain.
            if core.engine.flush_overdue() {
                core.flush();
            }
            Some(chained)
        };
        if let Some((start, _)) = engine.with(py, chain)? {
            let job = (&start.handler.function, start.job.argument(py), context);
            let job = job.into_py_any(py)?;
            own.set_job(start.job);
            return Ok(Some(job));
        }
        let sleeper = engine.host().sleeper(py)?;
        if let Some(context) = context {
            // Trio lets a task have another context from its next step on.
            sleeper.setattr(py, intern!(py, "context"), context)?;
        }
        let waiter = engine.with(py, |core| core.park_idle(slf, sleeper))??;
        Ok(waiter.map(Py::into_any))
    }

    /// The task is over. A job it did not end is answered for it.
    fn end(&self, py: Python<'_>) -> PyResult<()> {
        self.note_started(py)?;
        let job = self.take_job(py)?;
        let given_up = self.state.lock().given_up;
        self.engine.get().with(py, |core| {
            core.workers().count -= 1;
            if let Some(key) = given_up {
                core.free_place(key);
            }
        })?;
        // `cancel` leads to the task, whose last error may lead back here.
        let (cancelled, _) = self
            .state
            .with(|state| (state.cancelled, state.cancel.take()));
        let chosen = if cancelled {
            cancelled_fault()
        } else {
            closed_fault()
        };
        job.map_or(Ok(()), |job| job.refuse(py, &chosen))
    }
}

impl Worker {
    fn note_started(&self, py: Python<'_>) -> PyResult<()> {
        self.engine.get().with(py, |core| {
            let was_starting = std::mem::take(&mut self.state.lock().is_starting);
            let starting = &mut core.workers().starting;
            *starting = starting.saturating_sub(was_starting.into());
        })
    }

    fn take_job(&self, py: Python<'_>) -> PyResult<Option<Job>> {
        let job = self.state.lock().job.take();
        if let Some(key) = job.as_ref().and_then(Job::key) {
            self.engine
                .get()
                .with(py, |core| core.workers().running.remove(&key))?;
        }
        Ok(job)
    }

    /// Cancels the task if it still has this job.
    fn cancel_job(&self, py: Python<'_>, key: JobKey) -> PyResult<()> {
        if self
            .state
            .with(|state| state.job.as_ref().and_then(Job::key))
            != Some(key)
        {
            return self.engine.get().with(py, |core| core.free_place(key));
        }
        self.state.lock().given_up = Some(key);
        self.cancel(py)
    }
}
