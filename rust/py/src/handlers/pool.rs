//! The pool of tasks that run async handlers.
//!
//! A *job* is one handler call, for a message or a stream. A *worker* is the state of one pooled
//! task. Creating a task, or even waking one, costs more than a short handler, so tasks are reused
//! in two ways:
//!
//! - A task that has finished a job parks as idle, and is woken for a later job of its node. New
//!   tasks are created only if none is idle.
//! - A turn wakes only one task for its messages, which then *chains*: it takes the waiting jobs
//!   one after another without returning to the event loop. If a handler suspends that task, the
//!   jobs behind it would be delayed. The next turn detects this, and gives each of them, and the
//!   next [`UNCHAINED_JOBS`], a task of its own.
//!
//! Handlers that suspend for only one loop iteration, as at a checkpoint, finish just after the
//! next turn. That turn therefore leaves its jobs to their tasks, which saves parking and waking
//! each of them. If the handlers stay suspended, those jobs start one iteration late, and the next
//! [`UNCHAINED_JOBS`] are not held back.
//!
//! Handlers must not be able to observe the reuse. A task therefore ends if it was cancelled, or if
//! a handler has changed it or kept a reference to it (`ztransport._backends.reuse`). After a
//! handler that sets a context variable, a Trio task gets a new context and an asyncio task ends.
//!
//! Trio runs woken tasks in random order. So a task is not woken for a particular job: it takes the
//! oldest assigned job when it runs, and handlers start in the order of their messages.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use pyo3::prelude::*;
use ztransport_engine::limits::TURN_TASKS_MAX;
use ztransport_engine::{ConnectionKey, NodeKey, Value};
use ztransport_proto::fault::{FaultCode, Retry};

use crate::faults::Fault;
use crate::handlers::message::Message;
use crate::handlers::workers::{Expected, Job, JobKey, Worker, cancelled_fault};
use crate::routing::routes::Handler;
use crate::runtime::Key;
use crate::runtime::core::{Core, Engine, Waiter};

/// The maximum number of idle tasks that a node keeps for later jobs.
const WORKERS_IDLE_MAX: usize = 64;
/// The maximum number of tasks and waiting jobs per engine. Further jobs are refused with
/// `Overloaded`.
const WORKERS_MAX: usize = 65_536;
/// The maximum number of stream handlers that keep running after their peer is gone. Beyond it, the
/// oldest is cancelled.
const ORPHANS_MAX: usize = WORKERS_MAX / 4;
/// The maximum number of tasks that one turn creates or cancels. Each costs the event loop as much
/// as many messages, so a burst is spread over several turns and other traffic is served in
/// between.
const WORKER_CHANGES_PER_TURN: usize = 64;

/// The maximum number of jobs that running tasks take without sleeping, between two turns. The
/// event loop runs nothing else during such a chain.
const CHAINED_JOBS_PER_TURN: usize = 128;

/// The number of jobs that get a task each after a handler has suspended in the middle of a chain,
/// which delayed the jobs behind it by a loop iteration.
const UNCHAINED_JOBS: usize = 1_024;

/// The handler tasks of one engine, and the jobs that wait for them.
#[derive(Default)]
pub(crate) struct Workers {
    /// The worker of each running request or stream.
    pub(crate) running: HashMap<JobKey, Py<Worker>>,
    count: usize,
    /// The idle tasks of each node, with the tokens that wake them.
    idle: BTreeMap<NodeKey, Vec<(u64, Py<Worker>)>>,
    /// Jobs for which a task was woken or created, but has not run yet. Later jobs must not
    /// overtake them.
    assigned: VecDeque<PendingJob>,
    /// Jobs that have no task yet, oldest first.
    waiting: VecDeque<PendingJob>,
    /// The keys of the `assigned` and `waiting` jobs that have not been cancelled.
    wanted: HashSet<JobKey>,
    /// The keys of the requests that are queued for a handler thread and have not been cancelled.
    pub(crate) for_threads: HashSet<JobKey>,
    /// Workers to cancel at the end of a turn, each only if it still runs the given job.
    cancelling: VecDeque<(Py<Worker>, JobKey)>,
    /// Running stream handlers whose peer was lost in this turn (index 0) and in the previous one
    /// (index 1).
    lost: [Vec<JobKey>; 2],
    /// Stream handlers that keep running without their peer, oldest first. Some may have ended
    /// since.
    orphans: VecDeque<JobKey>,
    /// How many more tasks this turn may create or cancel.
    changes_left: usize,
    /// How many more jobs running tasks may take without sleeping before the next turn.
    chained_left: usize,
    /// How many more jobs get a task each before chaining is tried again.
    unchained_left: usize,
    /// Whether this turn has already woken or created a task for a message.
    has_woken: bool,
    /// How many handlers have started since this turn began.
    started: usize,
    /// How many jobs this turn may hold back for tasks that it expects to finish.
    held_max: usize,
    /// How many more jobs are not held back, after that expectation was wrong.
    unheld_left: usize,
}

/// A job that waits for a task, and its handler.
pub(crate) struct PendingJob {
    pub(crate) handler: Arc<Handler>,
    pub(crate) job: Job,
    /// A cached `job.key()`. A stream locks its state to compute it, and the caller of `lose_peer`
    /// holds that lock.
    key: Option<JobKey>,
}

impl PendingJob {
    /// The context that the job's task must be created with: an asyncio task cannot change its own.
    fn task_context(&self, engine: &Engine) -> Option<&Py<PyAny>> {
        (self.handler.call_context.as_ref()).filter(|_| engine.backend().has_futures())
    }

    /// Whether a worker can run this job: the node must match, and so must the context that the job
    /// requires. `created_with` is the specific context that the worker's task was created with, if
    /// any.
    fn fits(&self, worker: &Worker, created_with: Option<&Py<PyAny>>) -> bool {
        let needed = self.task_context(worker.engine.get());
        self.job.node() == worker.node && needed.map(Py::as_ptr) == created_with.map(Py::as_ptr)
    }
}

/// The job that a woken task has taken, and whether its caller still wants it.
pub(crate) enum Taken {
    /// The job is to run. Any worker that was registered under its key is included, to be dropped
    /// after unlocking.
    Wanted(PendingJob, Option<Py<Worker>>),
    Cancelled(PendingJob),
}

/// The next job for a running task. Any worker that was registered under its key is included, to be
/// dropped after unlocking.
type Chained = (PendingJob, Option<Py<Worker>>);

impl Workers {
    /// Returns the pool stored in `slot`. Borrowing only the slot leaves the other fields of `Core`
    /// usable.
    #[inline]
    fn of(slot: &mut Value) -> &mut Workers {
        slot.get_or_default().expect("the slot holds nothing else")
    }

    /// Removes and returns the idle tasks of a node that has closed, for the caller to cancel.
    pub(crate) fn take_idle(&mut self, node: NodeKey) -> Vec<(u64, Py<Worker>)> {
        self.idle.remove(&node).unwrap_or_default()
    }

    /// Records that a stream's peer is gone.
    ///
    /// A running handler is checked two turns later, by when every task that was about to use the
    /// stream has run and seen the error. A job that has no task yet starts only if it
    /// `outlives_peer`.
    pub(crate) fn lose_peer(&mut self, key: Option<JobKey>, outlives_peer: bool) {
        let Some(key) = key else { return };
        if self.running.contains_key(&key) {
            self.lost[0].push(key);
        } else if !outlives_peer && !self.assigned.iter().any(|one| one.key == Some(key)) {
            self.wanted.remove(&key);
        }
    }

    /// Cancels the stream handlers whose peer was lost two turns ago, unless they have work to do
    /// without it.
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

    /// Whether new messages wait for the task that this turn has already woken, instead of getting
    /// their own.
    fn is_chaining(&self) -> bool {
        self.has_woken && self.unchained_left == 0
    }

    /// Gives the oldest waiting job to a worker that has just finished one, if it is a message that
    /// this worker can run and the budget for chaining allows it.
    pub(crate) fn chain(&mut self, worker: &Bound<'_, Worker>) -> Option<Chained> {
        let front = self.waiting.front().filter(|_| self.assigned.is_empty())?;
        let is_next = matches!(front.job, Job::Message(_)) && front.fits(worker.get(), None);
        let key = front.key;
        if !is_next || self.chained_left == 0 || key.is_some_and(|key| !self.wanted.remove(&key)) {
            return None;
        }
        self.chained_left -= 1;
        self.started += 1;
        let pending = self.waiting.pop_front()?;
        let replaced = key.and_then(|key| self.running.insert(key, worker.clone().unbind()));
        Some((pending, replaced))
    }

    /// Gives a task that was woken or created the oldest assigned job that it can run.
    pub(crate) fn take_assigned(&mut self, worker: &Bound<'_, Worker>) -> Option<Taken> {
        let own = worker.get();
        let expected = own.state.lock().expected.take()?;
        let fits = |pending: &PendingJob| pending.fits(own, expected.context.as_ref());
        let pending = self.assigned.remove(self.assigned.iter().position(fits)?)?;
        self.started += 1;
        let Some(key) = pending.key else {
            return Some(Taken::Wanted(pending, None));
        };
        if !self.wanted.remove(&key) {
            return Some(Taken::Cancelled(pending));
        }
        let replaced = self.running.insert(key, worker.clone().unbind());
        if pending.job.is_lost() {
            self.lose_peer(Some(key), true);
        }
        Some(Taken::Wanted(pending, replaced))
    }

    /// Schedules the cancellation of a running job, or prevents a queued one from starting. Returns
    /// `false` if no task has the job or is due to get it.
    fn cancel(&mut self, key: JobKey) -> bool {
        let Some(worker) = self.running.remove(&key) else {
            self.for_threads.remove(&key);
            return self.wanted.remove(&key);
        };
        self.cancelling.push_back((worker, key));
        true
    }

    /// Whether jobs, cancellations or lost streams remain for the next turn.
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

    /// Parks a worker's task until its node has another job. Returns `None`, which ends the task,
    /// if the node is closed or has enough idle tasks.
    pub(crate) fn park_idle(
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
            // Remove the idle tasks that were cancelled while they slept.
            idle.retain(|(token, _)| self.waiters.get(*token).is_some());
        }
        if idle.len() >= WORKERS_IDLE_MAX {
            return Ok(None);
        }
        idle.push((self.waiters.next_token(), worker.clone().unbind()));
        self.park(own.engine.bind(worker.py()), sleeper).map(Some)
    }

    /// Wakes the most recently parked idle task of a node, and returns its worker.
    fn wake_idle(&mut self, node: NodeKey) -> Option<Py<Worker>> {
        let idle = Workers::of(&mut self.workers).idle.get_mut(&node)?;
        let mut latest_first = std::iter::from_fn(|| idle.pop());
        let (token, worker) = latest_first.find(|(token, _)| self.waiters.get(*token).is_some())?;
        self.wake([token]);
        Some(worker)
    }

    /// Removes an ended task from the pool. If it was woken for a job that it never took, the
    /// newest matching assigned job goes back to the queue.
    pub(crate) fn end_task(&mut self, worker: &Worker) {
        let workers = self.workers();
        workers.count = workers.count.saturating_sub(1);
        let Some(expected) = worker.state.lock().expected.take() else {
            return;
        };
        let fits = |pending: &PendingJob| pending.fits(worker, expected.context.as_ref());
        let latest = workers.assigned.iter().rposition(fits);
        if let Some(pending) = latest.and_then(|latest| workers.assigned.remove(latest)) {
            workers.waiting.push_front(pending);
            self.engine.wake();
        }
    }
}

/// Schedules an async handler for a message.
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

/// Assigns a job to an idle or new task, or queues it. If the pool is full, the job is refused with
/// `Overloaded`.
pub(crate) fn begin(engine: &Bound<'_, Engine>, handler: &Arc<Handler>, job: Job) -> PyResult<()> {
    let handler = Arc::clone(handler);
    let key = job.key();
    let pending = PendingJob { handler, job, key };
    let step = engine.get().with(engine.py(), |core| {
        if let Job::Message(message) = &pending.job {
            core.count_queued(message.get());
        }
        let workers = core.workers();
        let is_chained = matches!(pending.job, Job::Message(_)) && workers.is_chaining();
        workers.unchained_left = workers.unchained_left.saturating_sub(1);
        workers.unheld_left = workers.unheld_left.saturating_sub(1);
        // A long queue also counts against the turn's budget, and so ends it. Further messages then
        // stay in their sockets, where peers are served fairly and one that reads no replies is
        // paused.
        if !is_chained || workers.waiting.len() >= TURN_TASKS_MAX - 1 {
            core.engine.note_task();
        }
        if core.workers().waiting.is_empty()
            && !is_chained
            && core.workers().held_max == 0
            && let Some(step) = core.find_task(engine, &pending)?
        {
            core.workers().wanted.extend(pending.key);
            core.workers().assigned.push_back(pending);
            return Ok(step);
        }
        let workers = core.workers();
        if workers.count + workers.waiting.len() >= WORKERS_MAX {
            return Ok(Step::Refuse(pending, too_many()));
        }
        workers.wanted.extend(pending.key);
        workers.waiting.push_back(pending);
        PyResult::Ok(Step::Wait)
    })??;
    step.take(engine).map(drop)
}

/// The part of scheduling a job that may run Python code, and so must follow unlocking the engine.
enum Step {
    /// An idle task was woken. Only its worker's reference remains to be dropped.
    Woken(Py<Worker>),
    /// A task must be created, in the given context or else in a copy of the node's.
    Spawn(Py<Worker>, Option<Py<PyAny>>),
    Refuse(PendingJob, Fault),
    Wait,
}

impl Step {
    /// Performs the step. Returns `false` for `Wait`.
    #[inline]
    fn take(self, engine: &Bound<'_, Engine>) -> PyResult<bool> {
        match self {
            Step::Woken(_worker) => {}
            Step::Spawn(worker, context) => spawn(worker.bind(engine.py()), context)?,
            Step::Refuse(pending, fault) => pending.job.refuse(engine.py(), &fault)?,
            Step::Wait => return Ok(false),
        }
        Ok(true)
    }
}

/// Creates a worker's task. If the application's task factory raises, the job that the task would
/// have taken gets a `HandlerFailure`.
fn spawn(worker: &Bound<'_, Worker>, context: Option<Py<PyAny>>) -> PyResult<()> {
    let (py, own) = (worker.py(), worker.get());
    let engine = own.engine.get();
    let Err(error) = (own.context).start(py, (&engine.backend().spawn, worker, context)) else {
        return Ok(());
    };
    let taken = engine.with(py, |core| {
        let taken = core.workers().take_assigned(worker)?;
        let (Taken::Wanted(pending, _) | Taken::Cancelled(pending)) = &taken;
        let running = pending
            .job
            .key()
            .map(|key| core.workers().running.remove(&key));
        core.end_task(own);
        Some((taken, running))
    })?;
    if let Some((Taken::Wanted(pending, _) | Taken::Cancelled(pending), _)) = taken {
        pending.job.refuse(py, &Fault::handler_failure())?;
    }
    Err(error)
}

impl Core {
    /// Sends a `Cancelled` fault for a cancelled request that no task works on. Without it, a
    /// request whose reply was deferred would keep its caller's request credit.
    pub(crate) fn reply_cancelled(&mut self, key: JobKey) {
        if let JobKey::Call(key) = key {
            self.fault(key, &cancelled_fault());
        }
    }

    /// Wakes an idle task or prepares a new one for a job, which the caller must then add to
    /// `assigned`. Returns `None` if no task is idle and none may be created in this turn.
    fn find_task(
        &mut self,
        engine: &Bound<'_, Engine>,
        pending: &PendingJob,
    ) -> PyResult<Option<Step>> {
        let (py, node) = (engine.py(), pending.job.node());
        let context = || {
            pending
                .task_context(engine.get())
                .map(|of| of.clone_ref(py))
        };
        let expected = Expected { context: context() };
        let step = if expected.context.is_none()
            && let Some(worker) = self.wake_idle(node)
        {
            worker.get().state.lock().expected = Some(expected);
            Step::Woken(worker)
        } else if self.workers().changes_left > 0 && self.workers().count < WORKERS_MAX {
            let worker = Py::new(py, Worker::new(engine, node, &pending.handler.context))?;
            worker.get().state.lock().expected = Some(expected);
            self.workers().changes_left -= 1;
            self.workers().count += 1;
            Step::Spawn(worker, context())
        } else {
            return Ok(None);
        };
        self.workers().has_woken |= matches!(pending.job, Job::Message(_));
        Ok(Some(step))
    }
}

/// Resets the pool's budgets at the start of a turn, and cancels the handlers of lost streams.
pub(crate) fn begin_turn(core: &mut Core) {
    let workers = core.workers();
    // Jobs still wait although the chain had budget left, so a handler has suspended its task.
    if !workers.waiting.is_empty() && workers.chained_left > 0 && workers.assigned.is_empty() {
        workers.unchained_left = UNCHAINED_JOBS;
        if workers.held_max > 0 {
            workers.unheld_left = UNCHAINED_JOBS;
        }
    }
    let suspended = std::mem::take(&mut workers.started).min(workers.running.len());
    let may_hold = workers.unchained_left > 0 && workers.unheld_left == 0;
    workers.held_max = suspended * usize::from(may_hold && workers.waiting.is_empty());
    workers.changes_left = WORKER_CHANGES_PER_TURN;
    workers.chained_left = CHAINED_JOBS_PER_TURN;
    workers.has_woken = false;
    workers.end_lost();
}

/// Cancels and starts as many jobs as the turn's budget allows. Returns whether work remains for
/// the next turn.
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
    if !worker.get().cancel_job(engine.py(), key)? {
        (engine.get()).with(engine.py(), |core| core.reply_cancelled(key))?;
    }
    Ok(true)
}

fn start_next(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    let py = engine.py();
    let step = engine.get().with(py, |core| {
        let workers = core.workers();
        if workers.waiting.len() > workers.held_max {
            workers.held_max = 0;
        }
        let is_due = !workers.is_chaining() && workers.held_max == 0;
        let next = is_due.then(|| workers.waiting.pop_front());
        let Some(pending) = next.flatten() else {
            return Ok(Step::Wait);
        };
        if pending
            .key
            .is_some_and(|key| !workers.wanted.contains(&key))
        {
            return Ok(Step::Refuse(pending, cancelled_fault()));
        }
        let Some(step) = core.find_task(engine, &pending)? else {
            core.workers().waiting.push_front(pending);
            return Ok(Step::Wait);
        };
        core.workers().assigned.push_back(pending);
        PyResult::Ok(step)
    })??;
    step.take(engine)
}

/// Cancels a request whose caller has given up or whose deadline has passed. A running handler is
/// cancelled, and a queued one never starts.
pub(crate) fn cancel(engine: &Bound<'_, Engine>, key: Key) -> PyResult<()> {
    let key = JobKey::Call(key);
    engine.get().with(engine.py(), |core| {
        if !core.workers().cancel(key) {
            core.reply_cancelled(key);
        }
    })
}

/// Cancels the running and queued handlers of all requests from a connection that has ended.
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
