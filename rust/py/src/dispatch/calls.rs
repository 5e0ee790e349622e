//! Passes messages to their handlers, and runs the synchronous ones.

use std::slice::IterMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use pyo3::exceptions::PyException;
use pyo3::exceptions::asyncio::CancelledError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::Batch;
use ztransport_proto::event::Event;

use crate::convert;
use crate::dispatch::turn::{OVERDUE_CHECK, Turn};
use crate::faults::Fault;
use crate::handlers::message::{Envelope, Message};
use crate::handlers::threads::InThread;
use crate::handlers::workers::stopped_fault;
use crate::handlers::{drain, outcome, pool};
use crate::routing::context::Loan;
use crate::routing::routes::{Handler, Route};

impl<'py> Turn<'_, 'py> {
    /// Whether a message on `subject` can go straight to the handler that got the previous one.
    #[inline]
    pub(super) fn repeats_route(&self, subject: u16) -> bool {
        let generation = self.engine.get().generation.load(Ordering::Relaxed);
        self.last.as_ref().is_some_and(|(last, made, route)| {
            (*last, *made) == (subject, generation)
                && route.handler.is_some()
                && route.inbox.is_none()
                && !self.is_behind
        })
    }

    /// Delivers a *run*: `event`, and the messages behind it while the route
    /// [repeats](Turn::repeats_route). Their route, peer and context are looked up only once.
    #[inline(never)]
    pub(super) fn call_run<'e>(
        &mut self,
        batch: &Batch,
        mut event: &'e mut Event,
        rest: &mut IterMut<'e, Event>,
    ) -> PyResult<()> {
        self.end_run()?;
        let peer_handle = (self.peer_handle.as_ref()).map(|handle| handle.clone_ref(self.py));
        let (Some((number, _, route)), Some(peer_handle)) = (self.last.clone(), peer_handle) else {
            return Ok(());
        };
        let Some(handler) = &route.handler else {
            return Ok(());
        };
        let mut loan = None;
        while let Some((envelope, payload)) = self.open(batch, event) {
            let bytes = envelope.credit_bytes(payload);
            let payload = PyBytes::new(self.py, payload).unbind();
            let message = self.message(&peer_handle, &route, envelope, payload)?;
            let has_finished = self.call_with(&route, handler, &message, &mut loan)?;
            if has_finished && message.get().is_one_way() && message.get().take_credit() {
                self.consume(number, bytes)?;
            }
            match rest.as_slice() {
                [
                    Event::Send { subject, .. } | Event::Request { subject, .. },
                    ..,
                ] if self.repeats_route(*subject) => {
                    event = rest.next().expect("it was just seen");
                }
                _ => break,
            }
        }
        handler.context.give_back(loan);
        Ok(())
    }

    /// Returns the envelope and the payload of a request or one-way message.
    #[inline(always)]
    pub(super) fn open<'b>(
        &self,
        batch: &'b Batch,
        event: &'b mut Event,
    ) -> Option<(Envelope, &'b [u8])> {
        let (request, deadline, number, metadata, payload) = match event {
            Event::Request {
                id,
                subject,
                deadline,
                metadata,
                payload,
            } => (Some(*id), *deadline, *subject, metadata, payload),
            Event::Send {
                subject,
                metadata,
                payload,
            } => (None, None, *subject, metadata, payload),
            _ => return None,
        };
        let envelope = Envelope {
            from: self.from,
            request,
            number,
            deadline,
            metadata: metadata.take(),
        };
        Some((envelope, batch.bytes(payload)))
    }

    /// Passes a message to its handler. A synchronous handler runs now, and any other is queued.
    /// Returns whether the handler has finished.
    pub(crate) fn call(
        &mut self,
        route: &Route,
        handler: &Arc<Handler>,
        message: &Bound<'py, Message>,
    ) -> PyResult<bool> {
        let mut loan = None;
        let called = self.call_with(route, handler, message, &mut loan);
        handler.context.give_back(loan);
        called
    }

    /// Like [`call`](Turn::call). `loan` keeps an unchanged context for the handler's next call.
    #[inline(always)]
    fn call_with(
        &mut self,
        route: &Route,
        handler: &Arc<Handler>,
        message: &Bound<'py, Message>,
        loan: &mut Option<Loan<'py>>,
    ) -> PyResult<bool> {
        if handler.is_async {
            pool::begin_message(self.engine, handler, message)?;
            return Ok(false);
        }
        if let Ok(handler) = handler.function.bind(self.py).cast_exact::<InThread>() {
            return handler.get().begin(message).map(|()| false);
        }
        match self.is_draining || route.is_stopped {
            true => self.call_in_shutdown(route, handler, message),
            false => self.call_now(route, handler, message, loan),
        }
    }

    /// Runs a synchronous handler of a draining node, which may call other peers only while a
    /// handler is counted. If the node has stopped, the message is refused.
    #[cold]
    fn call_in_shutdown(
        &mut self,
        route: &Route,
        handler: &Arc<Handler>,
        message: &Bound<'py, Message>,
    ) -> PyResult<bool> {
        let (py, engine, own) = (self.py, self.engine.get(), message.get());
        if !engine.with(py, |core| core.count_handler(own.node(), own.is_one_way()))? {
            own.fault(py, &stopped_fault())?;
            return drain::abandon(py, own).map(|()| false);
        }
        let called = self.call_now(route, handler, message, &mut None);
        engine.with(py, |core| core.end_handler(own.node(), own.is_one_way()))?;
        called
    }

    #[inline(always)]
    fn call_now(
        &mut self,
        route: &Route,
        handler: &Arc<Handler>,
        message: &Bound<'py, Message>,
        kept: &mut Option<Loan<'py>>,
    ) -> PyResult<bool> {
        let loan = match kept.take() {
            Some(loan) => loan,
            None => handler.context.lend(self.py)?,
        };
        match loan.run.call1((&handler.function, message)) {
            Ok(result) if convert::is_awaitable(&result)? => {
                let rest = handler.continuation(result, loan)?;
                pool::begin_message(self.engine, &rest, message)?;
                return self.after_handler(route).map(|()| false);
            }
            Ok(result) => outcome::reply_in(&loan.copy, message, &result)?,
            Err(error) if is_failure(self.py, &error) => {
                outcome::reply_error_in(&loan.copy, message, error)?;
            }
            Err(error) => {
                message.get().fault(self.py, &Fault::handler_failure())?;
                self.fatal = Some(error);
            }
        }
        *kept = handler.context.if_reusable(loan);
        self.after_handler(route).map(|()| true)
    }

    /// Runs after each synchronous handler.
    #[inline(always)]
    fn after_handler(&mut self, route: &Route) -> PyResult<()> {
        // The next handler starts about now, so this clock reading is both the end of this handler
        // and the start of the next.
        let now = Instant::now();
        let began = std::mem::replace(&mut self.handler_began, now);
        self.is_behind |= self.engine.get().slice.runs_out_by_seed();
        match now < self.next_check {
            true => Ok(()),
            false => self.check_overdue(route, began, now),
        }
    }

    /// Counts and logs a handler that exceeded its time budget, and flushes overdue output, so that
    /// a reply does not wait for all the other handlers of this loop iteration.
    #[inline(never)]
    fn check_overdue(&mut self, route: &Route, began: Instant, now: Instant) -> PyResult<()> {
        let took_ns = (now - began).as_nanos() as u64;
        self.next_check = now + OVERDUE_CHECK;
        self.is_behind |= now >= self.slice_end;
        let subject = route.subject.bind(self.py).to_str()?;
        let counted = self.engine.get().with(self.py, |core| {
            if core.engine.flush_overdue() {
                core.engine.flush();
            }
            let node = core.node(self.peer_handle.as_ref()?.get().node)?;
            (took_ns > node.handler_budget_ns).then(|| node.counters.count_slow(subject, took_ns))
        })?;
        if counted.is_none() {
            return Ok(());
        }
        let function = route.handler.as_ref().map(|handler| &handler.function);
        let took = (&route.subject, took_ns / 1_000_000, function);
        self.engine.get().backend().log(self.py, "slow", took)
    }
}

/// Whether an exception is a failure of a synchronous handler, and no request to exit. Such a
/// handler cannot be cancelled, so a `CancelledError` is the result of a future that it has read.
#[cold]
fn is_failure(py: Python<'_>, error: &PyErr) -> bool {
    error.is_instance_of::<PyException>(py) || error.is_instance_of::<CancelledError>(py)
}
