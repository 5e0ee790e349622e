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

/// The maximum number of idle handler tasks that a node keeps for reuse.
const WORKERS_IDLE_MAX: usize = 64;
/// The maximum number of handler tasks plus queued handler calls per engine. Further calls are
/// refused with `Overloaded`.
const WORKERS_MAX: usize = 65_536;
/// The maximum number of stream handlers that keep running after their peer is gone. Beyond it, the
/// oldest is cancelled.
const ORPHANS_MAX: usize = WORKERS_MAX / 4;
/// The maximum number of handler tasks created or cancelled in one loop iteration. Each costs the
/// event loop as much as many messages, so a burst is spread over several iterations and other
/// traffic is served in between.
const WORKER_CHANGES_PER_TURN: usize = 64;

/// The maximum number of queued handler calls that tasks run back to back, without sleeping,
/// between two polls of the engine. The event loop runs nothing else meanwhile.
const CHAINED_JOBS_PER_TURN: usize = 128;

/// Normally one task runs several queued handler calls back to back. If a handler suspends that
/// task, the calls behind it are delayed by a loop iteration, so this many later calls get a task
/// each.
const UNCHAINED_JOBS: usize = 1_024;

/// The handler tasks of one engine, and the handler calls (jobs) that wait for a task.
#[derive(Default)]
pub(crate) struct Workers {
    /// The task that runs the handler of each request or stream, so that it can be cancelled.
    pub(crate) running: HashMap<JobKey, Py<Worker>>,
    count: usize,
    /// The idle tasks of each node, with the tokens that wake them.
    idle: BTreeMap<NodeKey, Vec<(u64, Py<Worker>)>>,
    /// Handler calls for which a task was woken or created, but has not run yet. Later calls must
    /// not overtake them.
    assigned: VecDeque<PendingJob>,
    /// Handler calls that have no task yet, oldest first.
    waiting: VecDeque<PendingJob>,
    /// The keys of the handler calls in `assigned` and `waiting` that have not been cancelled.
    wanted: HashSet<JobKey>,
    /// The keys of the requests that are queued for a handler thread and have not been cancelled.
    pub(crate) for_threads: HashSet<JobKey>,
    /// Tasks to cancel at the end of the loop iteration, each only if it still runs the handler
    /// call with the given key.
    cancelling: VecDeque<(Py<Worker>, JobKey)>,
    /// Running stream handlers whose peer was lost in this loop iteration (index 0) and in the
    /// previous one (index 1).
    lost: [Vec<JobKey>; 2],
    /// Stream handlers that keep running without their peer, oldest first. Some may have ended
    /// since.
    orphans: VecDeque<JobKey>,
    /// How many more handler tasks may be created or cancelled in this loop iteration.
    changes_left: usize,
    /// How many more queued handler calls tasks may run back to back, without sleeping, before the
    /// engine is next polled.
    chained_left: usize,
    /// How many more handler calls get a task each, before one task is again allowed to run several
    /// back to back.
    unchained_left: usize,
    /// Whether a handler task has already been woken or created for a message in this loop
    /// iteration.
    has_woken: bool,
    /// How many handlers have started since the engine was last polled.
    started: usize,
    /// How many new handler calls may stay queued in this loop iteration without a task being
    /// woken, because that many suspended handlers are expected to finish and free their tasks.
    held_max: usize,
    /// How many more handler calls get a task at once, instead of waiting for a suspended handler
    /// to finish. It is set after such a wait has proved futile.
    unheld_left: usize,
}

/// A handler call that waits for a task: the handler, and its message or stream.
pub(crate) struct PendingJob {
    pub(crate) handler: Arc<Handler>,
    pub(crate) job: Job,
    /// The result of `job.key()`, cached to avoid a deadlock: a stream locks its state to compute
    /// the key, and the caller of `Workers::lose_peer` already holds that lock.
    key: Option<JobKey>,
}

impl PendingJob {
    /// Returns the `contextvars` context that this call's task must be created with, if the call
    /// needs a specific one. That applies only to asyncio, whose tasks cannot change their context.
    fn task_context(&self, engine: &Engine) -> Option<&Py<PyAny>> {
        (self.handler.call_context.as_ref()).filter(|_| engine.backend().has_futures())
    }

    /// Whether a task can run this handler call: it must belong to the same node, and have the
    /// `contextvars` context that the call requires. `created_with` is the specific context that
    /// the task was created with, if any.
    fn fits(&self, worker: &Worker, created_with: Option<&Py<PyAny>>) -> bool {
        let needed = self.task_context(worker.engine.get());
        self.job.node() == worker.node && needed.map(Py::as_ptr) == created_with.map(Py::as_ptr)
    }
}

/// The handler call that a woken task has taken, and whether its caller has cancelled it meanwhile.
pub(crate) enum Taken {
    /// The call is to run. The second field is any worker that was registered under the same key,
    /// which must be dropped only after the engine is unlocked.
    Wanted(PendingJob, Option<Py<Worker>>),
    Cancelled(PendingJob),
}

/// The next handler call for a task that has just finished one. The second field is any worker that
/// was registered under the same key, which must be dropped only after the engine is unlocked.
type Chained = (PendingJob, Option<Py<Worker>>);

impl Workers {
    /// Returns the task pool stored in the type-erased field `Core::workers`. Borrowing only that
    /// field leaves the others usable.
    #[inline]
    fn of(slot: &mut Value) -> &mut Workers {
        slot.get_or_default().expect("the slot holds nothing else")
    }

    /// Removes and returns the idle tasks of a node that has closed, for the caller to cancel.
    pub(crate) fn take_idle(&mut self, node: NodeKey) -> Vec<(u64, Py<Worker>)> {
        self.idle.remove(&node).unwrap_or_default()
    }

    /// Records that a stream's peer is gone, so that the stream's handler can be cancelled.
    ///
    /// A running handler is checked two loop iterations later, by when every task that was about to
    /// use the stream has run and seen the error. A handler that has no task yet starts only if
    /// `outlives_peer` is set.
    pub(crate) fn lose_peer(&mut self, key: Option<JobKey>, outlives_peer: bool) {
        let Some(key) = key else { return };
        if self.running.contains_key(&key) {
            self.lost[0].push(key);
        } else if !outlives_peer && !self.assigned.iter().any(|one| one.key == Some(key)) {
            self.wanted.remove(&key);
        }
    }

    /// Cancels the stream handlers whose peer was lost two loop iterations ago, unless they are
    /// cleaning up or the peer had sent all its messages.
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

    /// Whether new messages wait for the handler task that was already woken in this loop
    /// iteration, instead of getting a task each.
    fn is_chaining(&self) -> bool {
        self.has_woken && self.unchained_left == 0
    }

    /// Gives the oldest queued handler call to a task that has just finished one, so that it need
    /// not sleep in between. The call must be for a message and suit this task, and
    /// `CHAINED_JOBS_PER_TURN` must not be used up.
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

    /// Gives a task that was just woken or created the oldest handler call in `assigned` that it
    /// can run.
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

    /// Schedules the cancellation of a running handler, or prevents a queued one from starting.
    /// Returns `false` if no task of the pool runs the handler or is due to.
    fn cancel(&mut self, key: JobKey) -> bool {
        let Some(worker) = self.running.remove(&key) else {
            self.for_threads.remove(&key);
            return self.wanted.remove(&key);
        };
        self.cancelling.push_back((worker, key));
        true
    }

    /// Whether the pool has work for the next loop iteration: queued handler calls, cancellations,
    /// or streams whose peer was lost.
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

    /// Puts a task to sleep until its node has another handler call. Returns `None`, which ends the
    /// task, if the node is closed or has enough idle tasks.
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

    /// Removes an ended task from the pool. If it was woken for a handler call that it never took,
    /// the newest call in `assigned` that it could have run goes back to the queue.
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

/// Assigns a handler call to an idle or new task, or queues it. If the pool is full, the call is
/// refused with `Overloaded`.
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
        // Once the queue is long, queued calls count like new tasks, so that the engine soon stops
        // reading and yields to the event loop. Further messages then stay in their sockets, where
        // peers are served fairly and one that reads no replies is paused.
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

/// The part of scheduling a handler call that may run Python code, and so is done after the engine
/// is unlocked.
enum Step {
    /// An idle task was woken. All that remains is to drop the reference to its `Worker`.
    Woken(Py<Worker>),
    /// A task must be created, in the given `contextvars` context or else in a copy of the node's.
    Spawn(Py<Worker>, Option<Py<PyAny>>),
    Refuse(PendingJob, Fault),
    Wait,
}

impl Step {
    /// Finishes scheduling a handler call, with the engine unlocked. Returns `false` if the call
    /// stays queued (`Step::Wait`).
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

/// Creates the Python task for a `Worker`. If the application's task factory raises, the handler
/// call that the task would have run fails with `HandlerFailure`.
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
    /// Sends a `Cancelled` fault for a cancelled request that no task works on. A request holds its
    /// caller's flow-control credit until it is answered, so one whose reply was deferred would
    /// otherwise keep that credit.
    pub(crate) fn reply_cancelled(&mut self, key: JobKey) {
        if let JobKey::Call(key) = key {
            self.fault(key, &cancelled_fault());
        }
    }

    /// Wakes an idle task or prepares a new one for a handler call, which must then be added to
    /// `Workers::assigned`. Returns `None` if no task is idle and no more may be created in this
    /// loop iteration.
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

/// Resets the task pool's limits for a new loop iteration, and cancels the handlers of streams
/// whose peer was lost.
pub(crate) fn begin_turn(core: &mut Core) {
    let workers = core.workers();
    // Calls are still queued although the last task was allowed to run more of them back to back.
    // So a handler has suspended that task, and the next calls get a task each.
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

/// Cancels and starts as many handlers as the limits of one loop iteration allow. Returns whether
/// work remains for the next iteration.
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
