//! The place of one task among those that wait to send.

use std::sync::{Arc, OnceLock};

use pyo3::prelude::*;
use ztransport_proto::fault::Retry;

use crate::errors;
use crate::peer::handle::Link;
use crate::runtime::core::Engine;
use crate::runtime::senders::Flow;

/// A task takes one after a refusal, and must `leave` in the end.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Ticket {
    link: Py<Link>,
    subject: Arc<str>,
    flow: Flow,
    /// Set when the task first sleeps.
    number: OnceLock<u64>,
}

#[pymethods]
impl Ticket {
    /// A `Waiter` until it is the task's turn. Then none, or a checkpoint if it has sent for long.
    fn wait(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let (link, number) = (self.link.get(), self.number.get().copied());
        let engine = link.engine.bind(py);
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
            let begin = || core.begin_wait(link.peer(), subject, Some(flow));
            let number = *self.number.get_or_init(begin);
            core.senders.sleep(&self.flow, number, token);
        })?;
        Ok(Some(waiter.into_any()))
    }

    /// Lets the next tasks go on.
    fn leave(&self, py: Python<'_>) -> PyResult<()> {
        let engine = self.link.get().engine.get();
        // The task of an ended loop may be collected in any thread.
        let (Some(number), Ok(())) = (self.number.get(), engine.check_caller(py)) else {
            return Ok(());
        };
        engine.with(py, |core| {
            core.waits.end(*number);
            let tokens = core.senders.leave(&self.flow, *number);
            core.wake(tokens);
        })
    }

    /// The error for a wait that has timed out.
    fn timed_out(&self, py: Python<'_>, seconds: f64) -> PyResult<PyErr> {
        let link = self.link.get();
        let limit = link
            .engine
            .get()
            .with(py, |core| core.senders.limit(&self.flow))?;
        let text = format!("timed out after {seconds} s waiting for {limit}; nothing was sent");
        let error = errors::error(py, "DeadlineExceeded", &text, Some(Retry::NotStarted));
        let kind = match self.flow {
            Flow::Subject(..) => "send",
            Flow::Opening(..) | Flow::Stream(_) => "stream",
        };
        Ok(link.named(py, error, kind, &self.subject))
    }
}

impl Ticket {
    pub(crate) fn new(link: Py<Link>, subject: &str, flow: Flow) -> Ticket {
        Ticket {
            link,
            subject: subject.into(),
            flow,
            number: OnceLock::new(),
        }
    }
}
