//! Tasks that run async handlers: few, reused, and each cancelled with its request.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pyo3::prelude::*;
use ztransport_engine::NodeKey;
use ztransport_proto::fault::{FaultCode, Retry};

use crate::errors::{self, Fault};
use crate::handlers::message::{Key, Message, report_failure};
use crate::routing::ambient::Ambient;
use crate::runtime::core::Engine;
use crate::runtime::waiters::Waiter;
use crate::stream::StreamCore;

/// What the task of a job is found by. Ids of streams are not those of requests.
#[derive(Clone, Copy, Eq, Hash, PartialEq)]
pub(crate) enum JobKey {
    /// A request, or a stream that is the call of a gRPC client.
    Call(Key),
    Stream(Key),
}

/// What a worker is busy with.
pub(crate) enum Job {
    Message(Py<Message>),
    Stream(Py<StreamCore>),
}

impl Job {
    pub(crate) fn key(&self) -> Option<JobKey> {
        match self {
            Job::Message(message) => message.get().request_key().map(JobKey::Call),
            Job::Stream(stream) => stream.get().job_key(),
        }
    }

    /// Whether it is a stream whose peer is gone.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self, Job::Stream(stream) if stream.get().state().failure.is_some())
    }

    /// The node whose handler it is for.
    pub(crate) fn node(&self) -> NodeKey {
        match self {
            Job::Message(message) => message.get().link.get().node,
            Job::Stream(stream) => stream.get().link().node,
        }
    }

    pub(crate) fn argument<'py>(&self, py: Python<'py>) -> Bound<'py, PyAny> {
        match self {
            Job::Message(message) => message.bind(py).clone().into_any(),
            Job::Stream(stream) => stream.bind(py).clone().into_any(),
        }
    }

    /// Answers for a handler that does not.
    pub(crate) fn refuse(&self, py: Python<'_>, chosen: &Fault) -> PyResult<()> {
        match self {
            Job::Message(message) => {
                message.get().fault(py, chosen)?;
                release(py, message.get())
            }
            Job::Stream(stream) => stream.get().reset(py, chosen),
        }
    }
}

#[derive(Default)]
struct State {
    job: Option<Job>,
    /// Cancels the task.
    cancel: Option<Py<PyAny>>,
    cancelled: bool,
    /// The job that it was cancelled for.
    given_up: Option<JobKey>,
}

/// One task of the pool, as it and the engine know it.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Worker {
    pub(crate) engine: Py<Engine>,
    pub(crate) node: NodeKey,
    /// What the context variables of its task were at first.
    ambient: Arc<Ambient>,
    state: Mutex<State>,
}

#[pymethods]
impl Worker {
    /// The task has begun and can be cancelled with `cancel`. `False`: it need not go on.
    fn start(&self, cancel: Py<PyAny>) -> bool {
        let mut state = self.state();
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
            Some(Job::Stream(stream)) => stream.get().end_handler(result.py()),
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
            Some(Job::Stream(stream)) => stream.get().handler_failed(py, &error),
            None => Ok(()),
        }
    }

    /// Parks the task until the next job, a pair of handler and argument; none: it should end.
    fn park(slf: &Bound<'_, Self>) -> PyResult<Option<Py<Waiter>>> {
        let (py, own) = (slf.py(), slf.get());
        // The next handler must neither be cancelled with the last one nor see what that has set.
        if own.state().cancelled || !own.ambient.is_here(py)? {
            return Ok(None);
        }
        let sleeper = own.engine.get().host(py).sleeper(py)?;
        own.engine.get().lock(py)?.park_idle(slf, sleeper)
    }

    /// The task is over. A job it did not end is answered for it.
    fn end(&self, py: Python<'_>) -> PyResult<()> {
        let job = self.take_job(py)?;
        let given_up = self.state().given_up;
        let mut core = self.engine.get().lock(py)?;
        core.workers.forget_task();
        if let Some(key) = given_up {
            core.free_place(key);
        }
        self.engine.get().finish(py, core)?;
        let mut state = self.state();
        let cancelled = state.cancelled;
        // It leads to the task, whose last error may lead back here.
        let cancel = state.cancel.take();
        drop(state);
        drop(cancel);
        let chosen = if cancelled {
            cancelled_fault()
        } else {
            closed_fault()
        };
        job.map_or(Ok(()), |job| job.refuse(py, &chosen))
    }
}

impl Worker {
    pub(crate) fn new(engine: &Bound<'_, Engine>, node: NodeKey, ambient: &Arc<Ambient>) -> Worker {
        Worker {
            engine: engine.clone().unbind(),
            node,
            ambient: Arc::clone(ambient),
            state: Mutex::default(),
        }
    }

    /// Notes what the task does next.
    pub(crate) fn set_job(&self, job: Job) {
        self.state().job = Some(job);
    }

    /// What the handler is called with.
    pub(crate) fn argument<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyAny>> {
        self.state().job.as_ref().map(|job| job.argument(py))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_job(&self, py: Python<'_>) -> PyResult<Option<Job>> {
        let job = self.state().job.take();
        if let Some(key) = job.as_ref().and_then(Job::key) {
            let done = self.engine.get().lock(py)?.workers.stop_running(key);
            drop(done);
        }
        Ok(job)
    }

    /// Whether the task has something to do without the peer of its stream.
    pub(crate) fn outlives_peer(&self) -> bool {
        matches!(&self.state().job, Some(Job::Stream(stream)) if stream.get().state().outlives_peer())
    }

    /// Cancels the task if it still has this job.
    pub(crate) fn cancel_job(&self, py: Python<'_>, key: JobKey) -> PyResult<()> {
        let mut state = self.state();
        if state.job.as_ref().and_then(Job::key) != Some(key) {
            drop(state);
            let mut core = self.engine.get().lock(py)?;
            core.free_place(key);
            return self.engine.get().finish(py, core);
        }
        state.given_up = Some(key);
        drop(state);
        self.cancel(py)
    }

    pub(crate) fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let mut state = self.state();
        state.cancelled = true;
        let cancel = state.cancel.as_ref().map(|cancel| cancel.clone_ref(py));
        drop(state);
        cancel.map_or(Ok(()), |cancel| cancel.call0(py).map(drop))
    }
}

/// A one-way message was consumed: its sender may send another.
fn release(py: Python<'_>, message: &Message) -> PyResult<()> {
    if message.envelope.request.is_some() || message.is_passed_on() {
        return Ok(());
    }
    let engine = message.engine();
    let mut core = engine.lock(py)?;
    let (from, subject) = (message.envelope.from, message.envelope.number);
    core.engine
        .release(from, subject, 1, message.credit_bytes(py));
    engine.finish(py, core)
}

pub(crate) fn cancelled_fault() -> Fault {
    Fault::new(FaultCode::Cancelled, Retry::Unknown, "cancelled")
}

fn closed_fault() -> Fault {
    Fault::new(FaultCode::ShuttingDown, Retry::Unknown, "the node closed")
}

impl StreamCore {
    /// A stream's handler raised: the peer is told as the caller of a request would be.
    fn handler_failed(&self, py: Python<'_>, error: &Bound<'_, PyAny>) -> PyResult<()> {
        let link = self.link();
        // An error of this very stream is no failure of the handler, and no secret from its peer.
        if link.has_named(error, "stream", self.name(py).to_str()?)? {
            return self.reset(py, &errors::to_fault(error, false));
        }
        self.reset(py, &errors::to_answer(error, link.exposes_errors(py)?)?)?;
        match errors::is_regular(error)? {
            true => Ok(()),
            false => report_failure(self.link(), self.name(py), error),
        }
    }
}
