//! The state of a pooled handler task, and the handler calls (jobs) that it runs. Its Python
//! methods are in the module `task`.

use std::sync::Arc;

use pyo3::exceptions::PyRuntimeError;
use pyo3::intern;
use pyo3::prelude::*;
use try_lock::{Locked, TryLock};
use ztransport_engine::{ConnectionKey, NodeKey};
use ztransport_handoff::schedule::Queued;
use ztransport_proto::fault::{FaultCode, Retry};

use crate::faults::{Fault, NOT_STARTED};
use crate::gc::{self, Traverse, Visit, Visited};
use crate::handlers::drain::{abandon, note_cancelled};
use crate::handlers::message::Message;
use crate::handlers::watch::{Snapshot, Watch};
use crate::peer::handle::sender_of;
use crate::routing::context::Context;
use crate::routing::routes::Handler;
use crate::runtime::Key;
use crate::runtime::core::{Core, Engine};
use crate::runtime::guarded::Guarded;

/// Identifies a handler call by its request or stream, so that it can be cancelled. Requests and
/// streams have separate id spaces.
#[derive(Clone, Copy, Eq, Hash, PartialEq)]
pub(crate) enum JobKey {
    /// A request, or a gRPC client's streaming call, which shares the id space of requests.
    Call(Key),
    Stream(Key),
}

impl JobKey {
    #[inline]
    pub(crate) fn connection(self) -> ConnectionKey {
        let (JobKey::Call((connection, _)) | JobKey::Stream((connection, _))) = self;
        connection
    }
}

/// The operations that the task pool needs from a stream. It is a trait because streams are a
/// higher layer, which depends on the pool.
pub(crate) trait StreamJob: Send + Sync + Traverse {
    fn key(&self) -> Option<JobKey>;
    fn node(&self) -> NodeKey;
    fn engine(&self) -> &Engine;
    /// Returns the stream object that is passed to the handler.
    fn argument<'py>(&self, py: Python<'py>) -> Bound<'py, PyAny>;
    /// Whether the stream has failed, for example by a reset or a lost connection.
    fn is_lost(&self) -> bool;
    /// Whether the stream's handler should keep running after its peer is gone.
    fn outlives_peer(&self) -> bool;
    /// Ends the stream after its handler has returned.
    fn finish(&self, py: Python<'_>) -> PyResult<()>;
    /// Resets the stream after its handler has raised `error`.
    fn fail(&self, error: &Bound<'_, PyAny>) -> PyResult<()>;
    /// Resets the stream with `fault` because no handler will serve it.
    fn refuse(&self, py: Python<'_>, fault: &Fault) -> PyResult<()>;
}

/// One call of an async handler: for a message, or for a stream.
pub(crate) enum Job {
    Message(Py<Message>),
    Stream(Box<dyn StreamJob>),
}

impl Job {
    pub(crate) fn key(&self) -> Option<JobKey> {
        match self {
            Job::Message(message) => message.get().request_key().map(JobKey::Call),
            Job::Stream(stream) => stream.key(),
        }
    }

    /// Whether this handler call is for a stream that was reset or has lost its connection.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self, Job::Stream(stream) if stream.is_lost())
    }

    /// Returns the node that the job's handler belongs to.
    pub(crate) fn node(&self) -> NodeKey {
        match self {
            Job::Message(message) => message.get().node(),
            Job::Stream(stream) => stream.node(),
        }
    }

    pub(crate) fn argument<'py>(&self, py: Python<'py>) -> Bound<'py, PyAny> {
        match self {
            Job::Message(message) => message.bind(py).clone().into_any(),
            Job::Stream(stream) => stream.argument(py),
        }
    }

    /// Whether both calls are messages on the same subject.
    pub(crate) fn has_subject_of(&self, py: Python<'_>, other: &Job) -> bool {
        let (Job::Message(own), Job::Message(other)) = (self, other) else {
            return false;
        };
        own.get().subject.to_str(py).ok() == other.get().subject.to_str(py).ok()
    }

    /// Records that the call's handler has returned or raised.
    #[inline]
    pub(crate) fn end(&self, py: Python<'_>, core: &mut Core) {
        match self {
            Job::Message(message) => core.end_message(py, message.get()),
            Job::Stream(stream) => core.end_handler(stream.node(), false),
        }
    }

    /// Ends the call with a fault, because its handler will not run or did not finish.
    pub(crate) fn refuse(&self, py: Python<'_>, chosen: &Fault) -> PyResult<()> {
        match self {
            Job::Message(message) => {
                let replied = message.get().fault(py, chosen);
                let abandoned = abandon(py, message.get());
                // A call that is refused as not started does not count as unfinished here, because
                // its sender or the codec counts it.
                if chosen.retry != Retry::NotStarted {
                    note_cancelled(py, message.get())?;
                }
                abandoned.and(replied)
            }
            Job::Stream(stream) => {
                stream.engine().with(py, |core| self.end(py, core))?;
                stream.refuse(py, chosen)
            }
        }
    }
}

/// A handler call that waits for a task: the handler, and its message or stream.
pub(crate) struct PendingJob {
    pub(crate) handler: Arc<Handler>,
    pub(crate) job: Job,
    /// The result of `job.key()`, cached to avoid a deadlock: a stream locks its state to compute
    /// the key, and the caller of `Workers::lose_peer` already holds that lock.
    pub(crate) key: Option<JobKey>,
}

impl PendingJob {
    pub(crate) fn new(handler: &Arc<Handler>, job: Job) -> PendingJob {
        let (handler, key) = (Arc::clone(handler), job.key());
        PendingJob { handler, job, key }
    }

    /// Whether the call may share a task with others. A stream's handler is sure to suspend.
    pub(crate) fn can_chain(&self) -> bool {
        matches!(self.job, Job::Message(_))
    }

    /// Returns the `contextvars` context that this call's task must be created with, if the call
    /// needs a specific one. That applies only to asyncio, whose tasks cannot change their context.
    fn task_context(&self, engine: &Engine) -> Option<&Py<PyAny>> {
        (self.handler.call_context.as_ref()).filter(|_| engine.backend().has_futures())
    }

    /// Returns the mark for a task that is woken or created for this call.
    pub(crate) fn expected(&self, engine: &Bound<'_, Engine>) -> Expected {
        let context = self.task_context(engine.get());
        Expected {
            context: context.map(|context| context.clone_ref(engine.py())),
        }
    }

    /// Whether a task can run this handler call: it must belong to the same node, and have the
    /// `contextvars` context that the call requires. `created_with` is the specific context that
    /// the task was created with, if any.
    pub(crate) fn fits(&self, worker: &Worker, created_with: Option<&Py<PyAny>>) -> bool {
        let needed = self.task_context(worker.engine.get());
        self.job.node() == worker.node && needed.map(Py::as_ptr) == created_with.map(Py::as_ptr)
    }

    /// Ends the call with a fault, because no task will run it. A retry is not safe if the call
    /// began in a synchronous handler.
    pub(crate) fn refuse(&self, py: Python<'_>, mut fault: Fault) -> PyResult<()> {
        if self.handler.is_continuation && fault.retry == Retry::NotStarted {
            fault.retry = Retry::Unknown;
        }
        self.job.refuse(py, &fault)
    }
}

impl Queued for PendingJob {
    type Connection = ConnectionKey;

    #[inline]
    fn connection(&self) -> ConnectionKey {
        match (&self.job, self.key) {
            (Job::Message(message), _) => message.get().envelope.from,
            (_, Some(key)) => key.connection(),
            (_, None) => ConnectionKey::default(),
        }
    }

    #[inline]
    fn is_one_way(&self) -> bool {
        self.key.is_none()
    }

    fn sender(&self) -> u64 {
        match &self.job {
            Job::Message(message) => sender_of(message.get().peer_handle.get()),
            Job::Stream(_) => 0,
        }
    }
}

/// Marks a task that was woken or created to run a handler, and has not yet taken its call.
pub(crate) struct Expected {
    /// The `contextvars` context that the task was created with, if its handler call requires a
    /// specific one.
    pub(crate) context: Option<Py<PyAny>>,
}

impl Traverse for Expected {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        gc::report(visit, &[&self.context])
    }
}

#[derive(Default)]
pub(crate) struct State {
    /// The task's index in the pool.
    pub(crate) slot: usize,
    pub(crate) job: Option<Job>,
    pub(crate) expected: Option<Expected>,
    pub(crate) has_ended: bool,
    /// The object whose method `cancel` cancels the task, once that has started.
    pub(crate) scope: Option<Py<PyAny>>,
    pub(crate) cancelled: bool,
    /// Whether the task was cancelled because its node has stopped.
    pub(crate) is_stopped: bool,
    /// The request or stream whose cancellation has cancelled this task.
    pub(crate) cancelled_job: Option<JobKey>,
}

impl Traverse for State {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        if let Some(Job::Stream(stream)) = &self.job {
            stream.traverse(visit)?;
        }
        gc::report(visit, &[&self.expected, &self.scope])
    }
}

/// Where a task is in its loop.
#[derive(Default)]
pub(super) enum Phase {
    /// It has not taken a job yet.
    New(Option<Py<Watch>>),
    /// It awaits what a handler's call has returned.
    Running(Py<PyAny>),
    /// It awaits a checkpoint after a handler, to see whether new references to it pass.
    Settling(Py<PyAny>),
    /// It sleeps on the waiter with this token.
    Idle(u64),
    /// It has taken a job, whose handler is called once the task has entered this context.
    Switching(Arc<Handler>, Py<PyAny>),
    #[default]
    Ended,
}

impl Traverse for Phase {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        match self {
            Phase::New(watch) => watch.traverse(visit),
            Phase::Running(object) | Phase::Settling(object) | Phase::Switching(_, object) => {
                visit.call(object)
            }
            Phase::Idle(_) | Phase::Ended => Ok(()),
        }
    }
}

/// The part of a task's state that only the task itself uses, so that Python code may run while it
/// is locked.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) phase: Phase,
    pub(super) task: Option<Py<PyAny>>,
    /// `None` if the task runs only one handler.
    pub(super) snapshot: Option<Snapshot>,
    /// The context that a Trio task was last given. A handler can assign it another.
    pub(super) context: Option<Py<PyAny>>,
}

impl Traverse for Progress {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        gc::report(
            visit,
            &[&self.phase, &self.task, &self.snapshot, &self.context],
        )
    }
}

impl Progress {
    pub(super) fn is_new(&self) -> bool {
        matches!(self.phase, Phase::New(_))
    }
}

/// The state of one pooled task that runs async handlers.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Worker {
    pub(crate) engine: Py<Engine>,
    pub(crate) node: NodeKey,
    /// The node's `contextvars` context. The task starts with a copy of it.
    pub(crate) context: Arc<Context>,
    pub(crate) state: Guarded<State>,
    progress: TryLock<Progress>,
}

impl Traverse for Worker {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        gc::report(visit, &[&self.engine, &self.state, &self.progress])
    }
}

impl Worker {
    pub(crate) fn new(engine: &Bound<'_, Engine>, node: NodeKey, context: Arc<Context>) -> Worker {
        Worker {
            engine: engine.clone().unbind(),
            node,
            context,
            state: Guarded::default(),
            progress: TryLock::new(Progress {
                phase: Phase::New(None),
                ..Progress::default()
            }),
        }
    }

    #[inline]
    pub(super) fn progress(&self) -> PyResult<Locked<'_, Progress>> {
        let locked = self.progress.try_lock();
        locked.ok_or_else(|| PyRuntimeError::new_err("a handler task cannot be re-entered"))
    }

    /// Cancels the task if it still runs the handler for the request or stream `key`, and returns
    /// whether it did.
    pub(crate) fn cancel_job(&self, py: Python<'_>, key: JobKey) -> PyResult<bool> {
        if (self.state).with(|state| state.job.as_ref().and_then(Job::key)) != Some(key) {
            return Ok(false);
        }
        self.state.lock().cancelled_job = Some(key);
        self.cancel(py).map(|()| true)
    }

    /// Whether the task runs a stream handler that should keep running after its peer is gone.
    pub(crate) fn outlives_peer(&self) -> bool {
        matches!(&self.state.lock().job, Some(Job::Stream(stream)) if stream.outlives_peer())
    }

    /// Returns the message or stream whose handler the task runs.
    pub(crate) fn call<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyAny>> {
        self.state.lock().job.as_ref().map(|job| job.argument(py))
    }

    /// Cancels the task because its node has stopped.
    pub(crate) fn stop(&self, py: Python<'_>) -> PyResult<()> {
        (self.state).with(|state| state.is_stopped |= !state.cancelled);
        self.cancel(py)
    }

    /// Cancels the task. One that is already cancelled is left to finish its cleanup.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let taken = self.state.with(|state| {
            if std::mem::replace(&mut state.cancelled, true) {
                return None;
            }
            let message = match &state.job {
                Some(Job::Message(message)) => Some(message.clone_ref(py)),
                _ => None,
            };
            Some((
                message,
                state.scope.as_ref().map(|scope| scope.clone_ref(py)),
            ))
        });
        let (message, scope) = taken.unwrap_or_default();
        let noted = message.map_or(Ok(()), |message| note_cancelled(py, message.get()));
        if let Some(scope) = scope {
            scope.call_method0(py, intern!(py, "cancel"))?;
        }
        noted
    }
}

pub(crate) fn cancelled_fault() -> Fault {
    Fault::new(FaultCode::Cancelled, Retry::Unknown, "cancelled")
}

pub(crate) fn closed_fault() -> Fault {
    let text = "the node closed, or its program cancelled the handler";
    Fault::new(FaultCode::ShuttingDown, Retry::Unknown, text)
}

pub(crate) fn stopped_fault() -> Fault {
    Fault::new(FaultCode::ShuttingDown, Retry::NotStarted, NOT_STARTED)
}

pub(crate) fn overloaded_fault() -> Fault {
    let text = "too many handlers are running";
    Fault::new(FaultCode::Overloaded, Retry::NotStarted, text)
}
