//! The state of a pooled handler task, and the handler calls (jobs) that it runs. Its Python
//! methods are in the module `task`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use ztransport_engine::NodeKey;
use ztransport_proto::fault::{FaultCode, Retry};

use crate::faults::Fault;
use crate::handlers::drain::abandon;
use crate::handlers::message::Message;
use crate::routing::context::Context;
use crate::runtime::Key;
use crate::runtime::core::Engine;
use crate::runtime::guarded::Guarded;

/// Identifies a handler call by its request or stream, so that it can be cancelled. Requests and
/// streams have separate id spaces.
#[derive(Clone, Copy, Eq, Hash, PartialEq)]
pub(crate) enum JobKey {
    /// A request, or a gRPC client's streaming call, which shares the id space of requests.
    Call(Key),
    Stream(Key),
}

/// The operations that the task pool needs from a stream. It is a trait because streams are a
/// higher layer, which depends on the pool.
pub(crate) trait StreamJob: Send + Sync {
    fn key(&self) -> Option<JobKey>;
    fn node(&self) -> NodeKey;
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
            Job::Message(message) => message.get().peer_handle.get().node,
            Job::Stream(stream) => stream.node(),
        }
    }

    pub(crate) fn argument<'py>(&self, py: Python<'py>) -> Bound<'py, PyAny> {
        match self {
            Job::Message(message) => message.bind(py).clone().into_any(),
            Job::Stream(stream) => stream.argument(py),
        }
    }

    /// Ends the call's request or stream with a fault, because its handler will not run or did not
    /// finish.
    pub(crate) fn refuse(&self, py: Python<'_>, chosen: &Fault) -> PyResult<()> {
        match self {
            Job::Message(message) => {
                message.get().fault(py, chosen)?;
                abandon(py, message.get())
            }
            Job::Stream(stream) => stream.refuse(py, chosen),
        }
    }
}

/// Marks a task that was woken or created to run a handler, and has not yet taken a call from
/// `Workers::assigned`.
pub(crate) struct Expected {
    /// The `contextvars` context that the task was created with, if its handler call requires a
    /// specific one.
    pub(crate) context: Option<Py<PyAny>>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) job: Option<Job>,
    pub(crate) expected: Option<Expected>,
    pub(crate) has_ended: bool,
    /// The Python callable that cancels the task.
    pub(crate) cancel: Option<Py<PyAny>>,
    pub(crate) cancelled: bool,
    /// The request or stream whose cancellation has cancelled this task.
    pub(crate) cancelled_job: Option<JobKey>,
}

/// The state of one pooled task that runs async handlers.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Worker {
    pub(crate) engine: Py<Engine>,
    pub(crate) node: NodeKey,
    /// The node's `contextvars` context. The task starts with a copy of it.
    pub(crate) context: Arc<Context>,
    pub(crate) state: Guarded<State>,
}

impl Worker {
    pub(crate) fn new(engine: &Bound<'_, Engine>, node: NodeKey, context: &Arc<Context>) -> Worker {
        Worker {
            engine: engine.clone().unbind(),
            node,
            context: Arc::clone(context),
            state: Guarded::default(),
        }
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

    pub(crate) fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let cancel = self.state.with(|state| {
            state.cancelled = true;
            if let Some(Job::Message(message)) = &state.job {
                message.get().is_cancelled.store(true, Ordering::Relaxed);
            }
            state.cancel.as_ref().map(|cancel| cancel.clone_ref(py))
        });
        cancel.map_or(Ok(()), |cancel| cancel.call0(py).map(drop))
    }
}

pub(crate) fn cancelled_fault() -> Fault {
    Fault::new(FaultCode::Cancelled, Retry::Unknown, "cancelled")
}

pub(crate) fn closed_fault() -> Fault {
    Fault::new(FaultCode::ShuttingDown, Retry::Unknown, "the node closed")
}
