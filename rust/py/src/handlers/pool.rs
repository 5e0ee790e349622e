//! The task pool of async handlers: idle tasks first, then new ones, and only so many in one turn.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyTuple;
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
        core.engine.note_task();
        if core.workers().waiting.is_empty()
            && let Some(task) = core.task(engine, handler, job.node())?
        {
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
        replaced
    }
}

/// A turn begins: it may have so many changes again.
pub(crate) fn begin_turn(core: &mut Core) {
    core.workers().changes_left = WORKER_CHANGES_PER_TURN;
    core.workers().end_lost();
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
        let Some(start) = core.workers().waiting.pop_front() else {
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
        let lost = workers.running.extract_if(|key, _| is_theirs(key));
        workers
            .cancelling
            .extend(lost.map(|(key, worker)| (worker, key)));
    })
}

#[pymethods]
impl Worker {
    /// The task has begun and can be cancelled with `cancel`. `False`: it need not go on.
    fn start(&self, cancel: Py<PyAny>) -> bool {
        let mut state = self.state.lock();
        state.cancel = Some(cancel);
        !state.cancelled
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

    /// Parks the task until the next job, a pair of handler and argument; none: it should end.
    fn park(slf: &Bound<'_, Self>) -> PyResult<Option<Py<Waiter>>> {
        let (py, own) = (slf.py(), slf.get());
        // The next handler must neither be cancelled with the last one nor see what that has set.
        if own.state.lock().cancelled || !own.context.is_here(py)? {
            return Ok(None);
        }
        let sleeper = own.engine.get().host().sleeper(py)?;
        own.engine
            .get()
            .with(py, |core| core.park_idle(slf, sleeper))?
    }

    /// The task is over. A job it did not end is answered for it.
    fn end(&self, py: Python<'_>) -> PyResult<()> {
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
