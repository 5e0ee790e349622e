//! The queue between the engine and the handler threads of `ztransport.sync`.

use std::collections::VecDeque;
use std::time::Instant;

use pyo3::prelude::*;

use crate::handlers::message::Message;
use crate::handlers::workers::JobKey;
use crate::runtime::application_threads::Sleeper;
use crate::runtime::core::{Core, Engine, Waiter};
use crate::runtime::guarded::Guarded;
use crate::runtime::notifier::Notifier;

pub(crate) struct Call {
    pub(crate) function: Py<PyAny>,
    pub(crate) message: Py<Message>,
    pub(crate) since: Instant,
}

impl Call {
    pub(crate) fn key(&self) -> Option<JobKey> {
        self.message.get().request_key().map(JobKey::Call)
    }

    /// Whether the call should still run: it is a one-way message, or a request that was not
    /// cancelled.
    pub(crate) fn is_wanted(&self, core: &mut Core) -> bool {
        self.key()
            .is_none_or(|key| core.workers().for_threads.contains(&key))
    }
}

#[derive(Default)]
pub(crate) struct State {
    /// The queued calls in order of arrival. Cancelled ones are removed lazily.
    pub(crate) calls: VecDeque<Call>,
    pub(crate) idle: Vec<Py<Waiter>>,
    pub(crate) is_closed: bool,
}

/// The queue of a node's calls that wait for a handler thread.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct CallQueue {
    pub(crate) engine: Py<Engine>,
    /// Notified when a call finds no idle thread, so that Python can start another.
    pub(crate) shortage: Py<Notifier>,
    pub(crate) state: Guarded<State>,
}

/// Wraps a handler so that its calls are queued for a handler thread.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct InThread {
    #[pyo3(get)]
    queue: Py<CallQueue>,
    #[pyo3(get)]
    function: Py<PyAny>,
}

#[pymethods]
impl InThread {
    #[new]
    fn new(queue: Py<CallQueue>, function: Py<PyAny>) -> InThread {
        InThread { queue, function }
    }

    /// Queues a message on behalf of another handler that has received it. The handler thread then
    /// sends the reply.
    fn __call__(&self, message: &Bound<'_, Message>) -> PyResult<()> {
        let py = message.py();
        self.begin(&Bound::new(py, message.get().hand_over(py)?)?)
    }
}

impl InThread {
    /// Queues a call and wakes an idle handler thread. It prefers the current thread, which avoids
    /// a thread switch.
    pub(crate) fn begin(&self, message: &Bound<'_, Message>) -> PyResult<()> {
        let (py, queue) = (message.py(), self.queue.get());
        let call = Call {
            function: self.function.clone_ref(py),
            message: message.clone().unbind(),
            since: Instant::now(),
        };
        let (thread, _cancelled) = queue.engine.get().with(py, |core| {
            let mut state = queue.state.lock();
            let cancelled = state.sweep(core);
            core.workers().for_threads.extend(call.key());
            core.count_queued(message.get());
            state.calls.push_back(call);
            let is_own =
                |idle: &Py<Waiter>| idle.get().thread_sleeper(py).is_some_and(Sleeper::is_own);
            let thread = match state.idle.iter().rposition(is_own) {
                Some(own) => Some(state.idle.remove(own)),
                None => state.idle.pop(),
            };
            core.wake(thread.iter().map(|thread| thread.get().token()));
            (thread, cancelled)
        })?;
        match thread {
            Some(_) => Ok(()),
            None => queue.shortage.get().ring(py),
        }
    }
}

impl State {
    /// Removes cancelled calls when the queue is about to reallocate. Returns them for the caller
    /// to drop after unlocking the engine, since that can run Python code.
    fn sweep(&mut self, core: &mut Core) -> VecDeque<Call> {
        if self.calls.len() < self.calls.capacity() {
            return VecDeque::new();
        }
        let (wanted, cancelled) = self.calls.drain(..).partition(|call| call.is_wanted(core));
        self.calls = wanted;
        self.calls.reserve(self.calls.len());
        cancelled
    }
}
