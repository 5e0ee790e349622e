//! The pool of tasks that run async handlers.
//!
//! A *job* is one handler call, for a message or a stream. A *worker* is the state of one pooled
//! task. The [`Scheduler`] decides when jobs start; this module wakes, creates and cancels the
//! tasks. A task that has finished a job takes the next, or parks as idle until its node has one.
//!
//! Handlers must not be able to observe the reuse. A task therefore ends if it was cancelled, or if
//! a handler has changed it or kept a reference to it (`ztransport._backends.reuse`). After a
//! handler that sets a context variable, a Trio task gets a new context and an asyncio task ends.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use pyo3::prelude::*;
use slab::Slab;
use ztransport_engine::limits::TURN_TASKS_MAX;
use ztransport_engine::{ConnectionKey, NodeKey, Value};
use ztransport_handoff::schedule::{Arrival, Queued, Scheduler};
use ztransport_proto::time::Time;

use crate::faults::Fault;
use crate::handlers::backlog::{Backlog, Delayed};
use crate::handlers::by_connection::ByConnection;
use crate::handlers::idle::IdleTasks;
use crate::handlers::message::Message;
use crate::handlers::workers::{
    Expected, Job, JobKey, PendingJob, Worker, cancelled_fault, overloaded_fault, stopped_fault,
};
use crate::routing::context::Context;
use crate::routing::routes::Handler;
use crate::runtime::Key;
use crate::runtime::core::{Core, Engine, Waiter};

/// The maximum number of busy handler tasks per engine, not counting the scheduler's spare ones.
const WORKERS_MAX: usize = 65_536;
/// The maximum number of stream handlers that keep running after their peer is gone. Beyond it, the
/// oldest is cancelled.
const ORPHANS_MAX: usize = WORKERS_MAX / 4;
/// The maximum number of handler tasks cancelled in one loop iteration. Each costs the event loop
/// as much as many messages, so a burst is spread over several iterations.
const CANCELS_PER_TURN: usize = 64;

/// The handler tasks of one engine, and the handler calls that have not started.
pub(crate) struct Workers {
    pub(crate) scheduler: Scheduler<PendingJob>,
    pub(crate) backlog: Backlog,
    /// All handler tasks. Each stores its own index here as `State::slot`.
    tasks: Slab<Py<Worker>>,
    /// The task that runs the handler of each request or stream, so that it can be cancelled.
    running: ByConnection<Py<Worker>>,
    idle: IdleTasks,
    /// The keys of the calls in `scheduler` and `backlog` that have not been cancelled.
    wanted: ByConnection<()>,
    /// The keys of the requests that are queued for a handler thread and have not been cancelled.
    pub(crate) for_threads: ByConnection<()>,
    /// The nodes that have paused requests in the queue of their handler threads.
    pub(crate) paused_for_threads: BTreeSet<NodeKey>,
    /// Tasks to cancel at the end of the loop iteration, each only if it still runs the handler
    /// call with the given key.
    cancelling: VecDeque<(Py<Worker>, JobKey)>,
    /// Running stream handlers whose peer was lost in this loop iteration (index 0) and in the
    /// previous one (index 1).
    lost: [Vec<JobKey>; 2],
    /// Stream handlers that keep running without their peer, oldest first. Some may have ended
    /// since.
    orphans: VecDeque<JobKey>,
}

impl Default for Workers {
    fn default() -> Workers {
        Workers {
            scheduler: Scheduler::new(WORKERS_MAX),
            backlog: Backlog::default(),
            tasks: Slab::new(),
            running: ByConnection::default(),
            idle: IdleTasks::default(),
            wanted: ByConnection::default(),
            for_threads: ByConnection::default(),
            paused_for_threads: BTreeSet::new(),
            cancelling: VecDeque::new(),
            lost: Default::default(),
            orphans: VecDeque::new(),
        }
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
    pub(super) fn of(slot: &mut Value) -> &mut Workers {
        slot.get_or_default().expect("the slot holds nothing else")
    }

    /// Returns all tasks of a node that is stopping, for the caller to cancel.
    pub(crate) fn tasks_of(&mut self, py: Python<'_>, node: NodeKey) -> Vec<Py<Worker>> {
        let idle = self.idle.take(node);
        let tasks = self.tasks.iter().map(|(_, worker)| worker);
        let own = tasks.filter(|worker| worker.get().node == node);
        // The idle ones are returned too, since they must not be dropped with the engine locked.
        own.map(|worker| worker.clone_ref(py)).chain(idle).collect()
    }

    /// Removes and returns what waits for a node's handlers, in the pool and in the backlog.
    pub(crate) fn take_queued(&mut self, node: NodeKey) -> (Vec<PendingJob>, Vec<Delayed>) {
        let jobs = self.scheduler.extract(|pending| pending.job.node() == node);
        for key in jobs.iter().filter_map(|pending| pending.key) {
            self.wanted.remove(key);
        }
        (jobs, self.backlog.extract(node))
    }

    /// Records that a call waits, for a task or in the backlog, so that it can be cancelled.
    #[inline]
    pub(crate) fn enqueue(&mut self, key: JobKey) {
        self.wanted.insert(key, ());
    }

    /// Records that a call no longer waits. Returns `false` if it was cancelled meanwhile.
    #[inline]
    pub(crate) fn unqueue(&mut self, key: JobKey) -> bool {
        self.wanted.remove(key).is_some()
    }

    /// Lets the running handler of a request continue even if its caller cancels or disconnects.
    pub(crate) fn detach(&mut self, request: Key) {
        self.running.remove(JobKey::Call(request));
    }

    /// Records that a stream's peer is gone, so that the stream's handler can be cancelled.
    ///
    /// A running handler is checked two loop iterations later, by when every task that was about to
    /// use the stream has run and seen the error. A handler that has no task yet starts only if
    /// `outlives_peer` is set.
    pub(crate) fn lose_peer(&mut self, key: Option<JobKey>, outlives_peer: bool) {
        let Some(key) = key else { return };
        if self.running.contains(key) {
            self.lost[0].push(key);
        } else if !outlives_peer
            && !self
                .scheduler
                .assigned()
                .any(|assigned| assigned.key == Some(key))
        {
            self.wanted.remove(key);
        }
    }

    /// Cancels the stream handlers whose peer was lost two loop iterations ago, unless they are
    /// cleaning up or the peer had sent all its messages.
    fn end_lost(&mut self) {
        self.lost.swap(0, 1);
        for key in std::mem::take(&mut self.lost[0]) {
            let worker = self.running.get(key);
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

    /// Schedules the cancellation of a running handler, or prevents a queued one from starting.
    /// Returns `false` if no task of the pool runs the handler or is due to.
    fn cancel(&mut self, key: JobKey) -> bool {
        let Some(worker) = self.running.remove(key) else {
            self.for_threads.remove(key);
            return self.unqueue(key);
        };
        self.cancelling.push_back((worker, key));
        true
    }

    /// Whether there is work for the next loop iteration: handler calls that can start,
    /// cancellations, or streams whose peer was lost.
    pub(crate) fn has_more(&self) -> bool {
        self.lost.iter().any(|lost| !lost.is_empty())
            || !self.cancelling.is_empty()
            || self.scheduler.has_more()
            || self.backlog.has_ready()
    }
}

impl Core {
    #[inline]
    pub(crate) fn workers(&mut self) -> &mut Workers {
        Workers::of(&mut self.workers)
    }

    /// Gives the next waiting message to a task that has just finished a job, so that it need not
    /// sleep in between.
    #[inline]
    pub(crate) fn chain(&mut self, worker: &Bound<'_, Worker>) -> Option<Chained> {
        self.pause_jobs();
        let (workers, engine) = (Workers::of(&mut self.workers), &mut self.engine);
        let fits = |pending: &PendingJob| {
            pending.can_chain()
                && pending.fits(worker.get(), None)
                && pending.key.is_none_or(|key| workers.wanted.contains(key))
        };
        let mut is_overdue = false;
        let pending = workers.scheduler.chain(fits, || {
            is_overdue = engine.flush_overdue();
            slice_time(worker.get(), engine.now())
        })?;
        let replaced = pending.key.and_then(|key| {
            workers.wanted.remove(key);
            workers.running.insert(key, worker.clone().unbind())
        });
        // Replies must not wait while this task runs many more handlers back to back.
        if is_overdue {
            self.flush();
        }
        Some((pending, replaced))
    }

    /// Gives a task that was just woken or created the oldest assigned job that it can run. There
    /// is none if the time slice has ended meanwhile.
    pub(crate) fn take_assigned(&mut self, worker: &Bound<'_, Worker>) -> Option<Taken> {
        let (workers, own) = (Workers::of(&mut self.workers), worker.get());
        let expected = own.state.lock().expected.take()?;
        let fits = |pending: &PendingJob| pending.fits(own, expected.context.as_ref());
        let Some(pending) = (workers.scheduler).take(fits, || slice_time(own, self.engine.clock()))
        else {
            self.engine.wake();
            return None;
        };
        let Some(key) = pending.key else {
            return Some(Taken::Wanted(pending, None));
        };
        if !workers.unqueue(key) {
            self.free_task(false);
            return Some(Taken::Cancelled(pending));
        }
        let replaced = workers.running.insert(key, worker.clone().unbind());
        if pending.job.is_lost() {
            workers.lose_peer(Some(key), true);
        }
        Some(Taken::Wanted(pending, replaced))
    }

    /// Records that a task no longer runs its job, whose key is `key`. Returns the worker that was
    /// registered under it, to be dropped after the engine is unlocked.
    #[inline]
    pub(crate) fn end_job(&mut self, key: Option<JobKey>) -> Option<Py<Worker>> {
        // Once the engine has been cleared, the pool knows nothing of this task.
        if self.workers().tasks.is_empty() {
            return None;
        }
        self.free_task(key.is_none());
        self.workers().running.remove(key?)
    }

    #[inline]
    fn free_task(&mut self, is_one_way: bool) {
        if self.workers().scheduler.finish(is_one_way) {
            self.engine.wake();
        }
    }

    /// Puts a task to sleep on a new waiter until its node has another handler call. Returns
    /// `false`, which ends the task, if the node has stopped or has enough idle tasks.
    pub(crate) fn park_idle(
        &mut self,
        worker: &Bound<'_, Worker>,
        waiter: &Bound<'_, Waiter>,
    ) -> bool {
        if (self.node(worker.get().node)).is_none_or(|node| node.routes.is_stopped) {
            return false;
        }
        let idle = &mut Workers::of(&mut self.workers).idle;
        if !idle.park(worker, self.waiters.next_token(), &mut self.engine) {
            return false;
        }
        self.park(waiter);
        true
    }

    /// Wakes the most recently parked idle task of a node, and returns its worker.
    fn wake_idle(&mut self, node: NodeKey) -> Option<Py<Worker>> {
        let idle = &mut Workers::of(&mut self.workers).idle;
        let found = std::iter::from_fn(|| idle.pop(node))
            .find(|idle| self.waiters.get(idle.token).is_some())?;
        self.wake([found.token]);
        Some(found.worker)
    }

    /// Wakes the tasks that have been idle for too long. They find no job, and end. Returns their
    /// workers, to be dropped after the engine is unlocked.
    #[inline]
    fn release_idle(&mut self) -> Vec<Py<Worker>> {
        let released = Workers::of(&mut self.workers)
            .idle
            .overdue(&mut self.engine);
        self.wake(released.iter().map(|idle| idle.token));
        released.into_iter().map(|idle| idle.worker).collect()
    }

    /// Removes an ended task from the pool, and returns it to be dropped after the engine is
    /// unlocked. If it was woken for a job that it never took, that job waits again.
    pub(crate) fn end_task(&mut self, worker: &Worker) -> Option<Py<Worker>> {
        let (slot, expected) = (worker.state).with(|state| (state.slot, state.expected.take()));
        if expected.is_some() {
            self.workers().scheduler.unassign();
            self.engine.wake();
        }
        self.workers().tasks.try_remove(slot)
    }

    /// Sends a `Cancelled` fault for a cancelled request that no task works on. A request holds its
    /// caller's flow-control credit until it is answered, so one whose reply was deferred would
    /// otherwise keep that credit.
    pub(crate) fn reply_cancelled(&mut self, key: JobKey) {
        if let JobKey::Call(key) = key {
            self.fault(key, &cancelled_fault());
        }
    }

    /// Assigns a new job to a task, or queues or refuses it.
    #[inline]
    fn schedule(&mut self, engine: &Bound<'_, Engine>, pending: PendingJob) -> Step {
        let (node, can_chain) = (pending.job.node(), pending.can_chain());
        if !self.count_handler(node, pending.is_one_way()) {
            return Step::Refuse(pending, stopped_fault());
        }
        let scheduler = &mut Workers::of(&mut self.workers).scheduler;
        // Once the queue is long, queued calls count like new tasks, so that the engine soon stops
        // reading and yields to the event loop. Further messages then stay in their sockets, where
        // a peer that reads no replies is paused.
        if !(can_chain && scheduler.is_chaining()) || scheduler.waiting() >= TURN_TASKS_MAX - 1 {
            self.engine.note_task();
        }
        let is_alike = |other: &PendingJob| other.job.has_subject_of(engine.py(), &pending.job);
        let found = match scheduler.arrive(&pending, can_chain, is_alike) {
            Arrival::Refuse => return Step::Refuse(pending, overloaded_fault()),
            Arrival::Start => self.find_task(node, pending.expected(engine), &pending.handler),
            Arrival::Wait => Step::Wait,
        };
        let workers = self.workers();
        if let Some(key) = pending.key {
            workers.enqueue(key);
        }
        match found {
            Step::Wait => workers.scheduler.queue(pending),
            _ => (workers.scheduler).assign(pending, can_chain, matches!(found, Step::Spawn(..))),
        }
        found
    }

    /// Assigns the next waiting job to a task, if it is due and a task is available.
    fn schedule_waiting(&mut self, engine: &Bound<'_, Engine>) -> Step {
        self.pause_jobs();
        let workers = self.workers();
        let Some(due) = workers.scheduler.due() else {
            return Step::Wait;
        };
        if due.key.is_some_and(|key| !workers.wanted.contains(key)) {
            let cancelled = workers.scheduler.remove_due();
            return cancelled.map_or(Step::Wait, |job| Step::Refuse(job, cancelled_fault()));
        }
        let (node, expected) = (due.job.node(), due.expected(engine));
        let (handler, can_chain) = (Arc::clone(&due.handler), due.can_chain());
        let found = self.find_task(node, expected, &handler);
        let scheduler = &mut self.workers().scheduler;
        if !matches!(found, Step::Wait)
            && let Some(pending) = scheduler.remove_due()
        {
            scheduler.assign(pending, can_chain, matches!(found, Step::Spawn(..)));
        }
        found
    }

    /// Wakes an idle task or prepares a new one for a job, which must then be assigned. Returns
    /// `Step::Wait` if the budgets of this loop iteration allow neither.
    fn find_task(&mut self, node: NodeKey, expected: Expected, handler: &Handler) -> Step {
        if !self.workers().scheduler.may_wake() {
            return Step::Wait;
        }
        if expected.context.is_none()
            && let Some(worker) = self.wake_idle(node)
        {
            worker.get().state.lock().expected = Some(expected);
            return Step::Woken(worker);
        }
        if !self.workers().scheduler.may_spawn() {
            return Step::Wait;
        }
        Step::Spawn(node, Arc::clone(&handler.context), expected)
    }
}

/// Returns the time for the scheduler. A test's seed makes it jump, to end the slice.
#[inline]
fn slice_time(worker: &Worker, now: Time) -> u64 {
    match worker.engine.get().slice.runs_out_by_seed() {
        true => u64::MAX,
        false => now.as_nanos(),
    }
}

/// Schedules an async handler for a message.
pub(crate) fn begin_message(
    engine: &Bound<'_, Engine>,
    handler: &Arc<Handler>,
    message: &Bound<'_, Message>,
) -> PyResult<()> {
    let job = Job::Message(message.clone().unbind());
    begin(engine, PendingJob::new(handler, job))
}

/// Schedules the handler of a stream, behind what its connection has in the backlog.
pub(crate) fn begin_stream(engine: &Bound<'_, Engine>, pending: PendingJob) -> PyResult<()> {
    let now = engine.get().with(engine.py(), |core| {
        let backlog = &core.workers().backlog;
        let is_behind = backlog.has_entries_from(pending.connection()) && !backlog.is_full();
        let node = pending.job.node();
        if !is_behind || core.node(node).is_none_or(|node| node.routes.is_stopped) {
            return Some(pending);
        }
        core.count_handler(node, false);
        core.workers().backlog.push(Delayed::Stream(pending));
        None
    })?;
    now.map_or(Ok(()), |pending| begin(engine, pending))
}

/// Assigns a job to an idle or new task, or queues it. If the pool is full, a request or stream is
/// refused with `Overloaded`.
#[inline]
pub(crate) fn begin(engine: &Bound<'_, Engine>, pending: PendingJob) -> PyResult<()> {
    let step = (engine.get()).with(engine.py(), |core| core.schedule(engine, pending))?;
    step.take(engine).map(drop)
}

/// The part of scheduling a handler call that may run Python code, and so is done after the engine
/// is unlocked.
enum Step {
    /// An idle task was woken. All that remains is to drop the reference to its `Worker`.
    Woken(Py<Worker>),
    /// A handler task must be created. It runs in the `contextvars` context that its first call
    /// expects, or else in a copy of the node's.
    Spawn(NodeKey, Arc<Context>, Expected),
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
            Step::Spawn(node, context, expected) => {
                let worker = Bound::new(engine.py(), Worker::new(engine, node, context))?;
                spawn(&worker, expected)?;
            }
            Step::Refuse(pending, fault) => pending.refuse(engine.py(), fault)?,
            Step::Wait => return Ok(false),
        }
        Ok(true)
    }
}

/// Adds a new `Worker` to the pool, and creates its Python task. If the application's task factory
/// raises, the handler call that the task would have run fails with `HandlerFailure`.
fn spawn(worker: &Bound<'_, Worker>, expected: Expected) -> PyResult<()> {
    let (py, own) = (worker.py(), worker.get());
    let engine = own.engine.get();
    let context = expected.context.as_ref().map(|of| of.clone_ref(py));
    let slot = engine.with(py, |core| {
        core.workers().tasks.insert(worker.clone().unbind())
    })?;
    (own.state).with(|state| (state.slot, state.expected) = (slot, Some(expected)));
    let Err(error) = (own.context).start(py, (&engine.backend().spawn, worker, context)) else {
        return Ok(());
    };
    let (taken, _references) = engine.with(py, |core| {
        let taken = core.take_assigned(worker);
        let running = match &taken {
            Some(Taken::Wanted(pending, _)) => core.end_job(pending.key),
            _ => None,
        };
        let has_ended = std::mem::replace(&mut own.state.lock().has_ended, true);
        (taken, (running, (!has_ended).then(|| core.end_task(own))))
    })?;
    if let Some(Taken::Wanted(pending, _) | Taken::Cancelled(pending)) = taken {
        pending.refuse(py, Fault::handler_failure())?;
    }
    Err(error)
}

/// Renews the pool's budgets for a new loop iteration, and cancels the handlers of streams whose
/// peer was lost.
pub(crate) fn begin_turn(core: &mut Core) {
    let workers = core.workers();
    workers.scheduler.begin_turn(workers.running.len());
    workers.end_lost();
}

/// Cancels and starts as many handlers as the budgets of one loop iteration allow, and ends the
/// tasks that have been idle for too long. Returns whether work remains for the next iteration.
pub(crate) fn end_turn(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    let (py, own) = (engine.py(), engine.get());
    for _ in 0..CANCELS_PER_TURN {
        let Some((worker, key)) = own.with(py, |core| core.workers().cancelling.pop_front())?
        else {
            break;
        };
        if !worker.get().cancel_job(py, key)? {
            own.with(py, |core| core.reply_cancelled(key))?;
        }
    }
    while (own.with(py, |core| core.schedule_waiting(engine))?).take(engine)? {}
    let (_released, has_more) =
        own.with(py, |core| (core.release_idle(), core.workers().has_more()))?;
    Ok(has_more)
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
        workers.wanted.remove_requests(from);
        workers.for_threads.remove_requests(from);
        let lost = workers.running.remove_requests(from).into_iter();
        workers
            .cancelling
            .extend(lost.map(|(key, worker)| (worker, key)));
    })
}
