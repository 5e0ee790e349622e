//! A task's place in the queue of senders that wait for flow-control credit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use pyo3::prelude::*;
use ztransport_proto::fault::Retry;

use crate::errors;
use crate::gc::{self, Visit, Visited};
use crate::peer::handle::PeerHandle;
use crate::runtime::core::{Core, Engine};
use crate::runtime::senders::Flow;

/// A task's place in the queue of senders that wait for credit or a connection.
///
/// A task takes one after a send was refused, and must call `release` in the end.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Ticket {
    peer_handle: Py<PeerHandle>,
    subject: Arc<str>,
    flow: Flow,
    /// The task's position in the queue, assigned when it first sleeps.
    number: OnceLock<u64>,
    /// Whether the task's next attempt will fail, so that it need not wait for its turn.
    is_dismissed: AtomicBool,
}

#[pymethods]
impl Ticket {
    /// Return a `Waiter` while the task must wait in the queue.
    ///
    /// Once it may send, return `None`, or an awaitable that yields if its time slice is used up.
    fn wait(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let (peer_handle, number) = (self.peer_handle.get(), self.number.get().copied());
        if self.is_dismissed.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let engine = peer_handle.engine.bind(py);
        let is_over = engine.get().slice.is_over();
        let is_next = engine.get().with(py, |core| {
            let only_yields = number.is_none() && is_over;
            only_yields || core.senders.take_turn(&self.flow, number)
        })?;
        if is_next {
            return is_over.then(|| Engine::pause(engine)).transpose();
        }
        let waiter = Engine::park(engine, |core, token| {
            let (subject, flow) = (Arc::clone(&self.subject), self.flow.clone());
            let begin = || core.begin_wait(peer_handle.peer(), subject, Some(flow));
            let number = *self.number.get_or_init(begin);
            core.senders.sleep(&self.flow, number, token);
        })?;
        Ok(Some(waiter.into_any()))
    }

    /// Give up the place in the queue, and wake the tasks that are next.
    fn release(&self, py: Python<'_>) -> PyResult<()> {
        let engine = self.peer_handle.get().engine.get();
        // There is nothing to do if the task never queued, or if this thread may not use the
        // engine: a task of a closed event loop may be garbage-collected in any thread.
        let (Some(number), Ok(())) = (self.number.get(), engine.check_caller(py)) else {
            return Ok(());
        };
        engine.with(py, |core| {
            core.waits.end(*number);
            let tokens = core.senders.remove(&self.flow, *number);
            core.wake(tokens);
        })
    }

    /// Return the `DeadlineExceeded` for a wait in the queue that has timed out.
    fn timed_out(&self, py: Python<'_>, seconds: f64) -> PyResult<PyErr> {
        let peer_handle = self.peer_handle.get();
        let limit = peer_handle
            .engine
            .get()
            .with(py, |core| core.senders.limit(&self.flow))?;
        let text = format!("timed out after {seconds} s waiting for {limit}; nothing was sent");
        let error = errors::error(py, "DeadlineExceeded", &text, Some(Retry::NotStarted));
        let kind = match self.flow {
            Flow::Subject(..) => "send",
            Flow::Opening(..) | Flow::Stream(_) => "stream",
        };
        Ok(peer_handle.annotate(py, error, kind, &self.subject))
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.peer_handle])
    }
}

impl Ticket {
    pub(crate) fn new(peer_handle: Py<PeerHandle>, subject: &str, flow: Flow) -> Ticket {
        Ticket {
            peer_handle,
            subject: subject.into(),
            flow,
            number: OnceLock::new(),
            is_dismissed: AtomicBool::new(false),
        }
    }

    /// Ends the task's wait, because the stream that it wants to open was closed.
    pub(crate) fn dismiss(&self, core: &mut Core) {
        self.is_dismissed.store(true, Ordering::Relaxed);
        let number = self.number.get();
        let token = number.and_then(|number| core.senders.take_token(&self.flow, *number));
        core.wake(token);
    }
}
