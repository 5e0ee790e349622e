//! A task that runs async handlers, and the job that it has. Its Python methods are in `pool`.

use std::sync::Arc;

use pyo3::prelude::*;
use ztransport_engine::NodeKey;
use ztransport_proto::fault::{FaultCode, Retry};

use crate::errors::Fault;
use crate::handlers::message::Message;
use crate::routing::context::Context;
use crate::runtime::Key;
use crate::runtime::core::Engine;
use crate::runtime::guarded::Guarded;

/// What the task of a job is found by. Ids of streams are not those of requests.
#[derive(Clone, Copy, Eq, Hash, PartialEq)]
pub(crate) enum JobKey {
    /// A request, or a stream that is the call of a gRPC client.
    Call(Key),
    Stream(Key),
}

/// A stream as the pool knows it. Streams are a higher layer, which calls the pool.
pub(crate) trait StreamJob: Send + Sync {
    fn key(&self) -> Option<JobKey>;
    fn node(&self) -> NodeKey;
    /// What the handler is called with.
    fn argument<'py>(&self, py: Python<'py>) -> Bound<'py, PyAny>;
    /// Whether its peer is gone.
    fn is_lost(&self) -> bool;
    /// Whether its handler has something to do without the peer.
    fn outlives_peer(&self) -> bool;
    /// Its handler returned.
    fn finish(&self, py: Python<'_>) -> PyResult<()>;
    /// Its handler raised.
    fn fail(&self, error: &Bound<'_, PyAny>) -> PyResult<()>;
    /// No handler will serve it.
    fn refuse(&self, py: Python<'_>, fault: &Fault) -> PyResult<()>;
}

/// What a worker is busy with.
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

    /// Whether it is a stream whose peer is gone.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self, Job::Stream(stream) if stream.is_lost())
    }

    /// The node whose handler it is for.
    pub(crate) fn node(&self) -> NodeKey {
        match self {
            Job::Message(message) => message.get().link.get().node,
            Job::Stream(stream) => stream.node(),
        }
    }

    pub(crate) fn argument<'py>(&self, py: Python<'py>) -> Bound<'py, PyAny> {
        match self {
            Job::Message(message) => message.bind(py).clone().into_any(),
            Job::Stream(stream) => stream.argument(py),
        }
    }

    /// Answers for a handler that does not.
    pub(crate) fn refuse(&self, py: Python<'_>, chosen: &Fault) -> PyResult<()> {
        match self {
            Job::Message(message) => {
                message.get().fault(py, chosen)?;
                release(py, message.get())
            }
            Job::Stream(stream) => stream.refuse(py, chosen),
        }
    }
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) job: Option<Job>,
    /// Whether the task has not run since it got its job.
    pub(crate) is_starting: bool,
    /// Cancels the task.
    pub(crate) cancel: Option<Py<PyAny>>,
    pub(crate) cancelled: bool,
    /// The job that it was cancelled for.
    pub(crate) given_up: Option<JobKey>,
}

/// One task of the pool, as it and the engine know it.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Worker {
    pub(crate) engine: Py<Engine>,
    pub(crate) node: NodeKey,
    /// What the context variables of its task were at first.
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

    /// Notes what the task does next.
    pub(crate) fn set_job(&self, job: Job) {
        self.state.lock().job = Some(job);
    }

    /// What the handler is called with.
    pub(crate) fn argument<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyAny>> {
        self.state.lock().job.as_ref().map(|job| job.argument(py))
    }

    /// Whether the task has something to do without the peer of its stream.
    pub(crate) fn outlives_peer(&self) -> bool {
        matches!(&self.state.lock().job, Some(Job::Stream(stream)) if stream.outlives_peer())
    }

    pub(crate) fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let cancel = self.state.with(|state| {
            state.cancelled = true;
            state.cancel.as_ref().map(|cancel| cancel.clone_ref(py))
        });
        cancel.map_or(Ok(()), |cancel| cancel.call0(py).map(drop))
    }
}

/// A one-way message was consumed: its sender may send another.
pub(crate) fn release(py: Python<'_>, message: &Message) -> PyResult<()> {
    if message.envelope.request.is_some() || message.is_passed_on() {
        return Ok(());
    }
    let (from, subject) = (message.envelope.from, message.envelope.number);
    let bytes = message.credit_bytes(py);
    message
        .engine()
        .with(py, |core| core.engine.release(from, subject, 1, bytes))
}

pub(crate) fn cancelled_fault() -> Fault {
    Fault::new(FaultCode::Cancelled, Retry::Unknown, "cancelled")
}

pub(crate) fn closed_fault() -> Fault {
    Fault::new(FaultCode::ShuttingDown, Retry::Unknown, "the node closed")
}
