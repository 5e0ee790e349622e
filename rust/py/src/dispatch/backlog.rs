//! Moves events into the backlog when synchronous handlers have used up their time slice, and
//! delivers them in later turns.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use pyo3::prelude::*;
use ztransport_handoff::schedule::Queued;

use crate::dispatch::order::in_order;
use crate::dispatch::peer_events;
use crate::dispatch::turn::Turn;
use crate::handlers::backlog::Delayed;
use crate::handlers::message::{Envelope, Received};
use crate::handlers::pool;
use crate::handlers::workers::{JobKey, overloaded_fault};
use crate::routing::routes::Route;
use crate::runtime::core::{Core, Engine};

impl Turn<'_, '_> {
    /// Puts a request or a one-way message into the backlog.
    #[cold]
    pub(crate) fn delay(
        &mut self,
        route: &Arc<Route>,
        envelope: Envelope,
        payload: &[u8],
    ) -> PyResult<()> {
        let Some(message) = self.received(route, envelope, payload) else {
            return Ok(());
        };
        let (from, request) = (message.envelope.from, message.envelope.request);
        let _refused = self.engine.get().with(self.py, |core| {
            if let Some(id) = request {
                if core.workers().backlog.is_full() {
                    core.fault((from, id), &overloaded_fault());
                    return Some(message);
                }
                core.workers().enqueue(JobKey::Call((from, id)));
                // The engine reads few requests in a turn, so that it notices early if the peer
                // does not read the replies.
                core.engine.note_task();
            }
            core.count_handler(message.peer_handle.get().node, request.is_none());
            core.workers().backlog.push(Delayed::Message(message));
            None
        })?;
        Ok(())
    }

    /// Completes an outgoing request, behind the messages that its peer has sent before the reply.
    #[inline]
    pub(crate) fn complete(&self, token: u64, outcome: PyResult<Py<PyAny>>) -> PyResult<()> {
        let deliver =
            move |engine: &Bound<'_, Engine>| peer_events::complete(engine, token, outcome);
        match self.is_behind {
            true => in_order(self.engine, self.from, deliver),
            false => deliver(self.engine),
        }
    }

    /// Delivers entries of the backlog for one time slice, and at least one.
    pub(crate) fn catch_up(&mut self) -> PyResult<()> {
        let (py, engine) = (self.py, self.engine.get());
        self.begin_slice();
        // The entries are counted as handlers already, which holds their node's drain.
        (self.is_behind, self.is_draining) = (false, false);
        while !self.is_behind {
            let Some(delayed) = engine.with(py, Core::pop_delayed)? else {
                break;
            };
            let (node, is_one_way) = (delayed.node(), delayed.is_one_way());
            let delivered = self.deliver_delayed(delayed);
            if let Some(node) = node {
                engine.with(py, |core| core.end_handler(node, is_one_way))?;
            }
            self.defer_error(delivered);
            self.handler_began = Instant::now();
            self.is_behind |= self.handler_began >= self.slice_end;
        }
        engine.with(py, |core| core.workers().backlog.rotate())?;
        self.end_batch()
    }

    fn deliver_delayed(&mut self, delayed: Delayed) -> PyResult<()> {
        if delayed.connection() != self.from {
            self.end_batch()?;
            self.from = delayed.connection();
        }
        match delayed {
            Delayed::Message(message) => self.deliver_received(message),
            Delayed::Stream(pending) => pool::begin(self.engine, pending),
            Delayed::Event(_, deliver) => {
                self.end_run()?;
                deliver(self.engine)
            }
        }
    }

    fn deliver_received(&mut self, message: Received) -> PyResult<()> {
        let (py, engine) = (self.py, self.engine.get());
        let Some(route) = self.current_route(&message)? else {
            return Ok(());
        };
        let is_zeebe = || message.peer_handle.get().protocol() == Some("zeebe");
        let Some(id) = message.envelope.request else {
            self.peer_handle = Some(message.peer_handle);
            return self.deliver(&route, message.envelope, &message.payload);
        };
        let key = (self.from, id);
        let is_wanted = engine.with(py, |core| core.workers().unqueue(JobKey::Call(key)))?;
        // Zeebe's one-way messages look like requests, so a synchronous handler gets them even if
        // their connection has ended.
        if is_wanted || is_zeebe() {
            self.end_run()?;
            self.peer_handle = Some(message.peer_handle);
            self.serve(&route, id, message.envelope, &message.payload)?;
        }
        match is_wanted {
            true => Ok(()),
            false => pool::cancel(self.engine, key),
        }
    }

    /// Returns the route of a message that has waited; `None` if its node has closed.
    fn current_route(&self, message: &Received) -> PyResult<Option<Arc<Route>>> {
        let (py, engine) = (self.py, self.engine.get());
        if message.generation == engine.generation.load(Ordering::Relaxed) {
            return Ok(Some(Arc::clone(&message.route)));
        }
        let subject = message.route.subject.bind(py);
        let name = subject.to_str()?;
        engine.with_node(py, message.peer_handle.get().node, |node| {
            Arc::new(node.routes.resolve(name, subject.clone().unbind()))
        })
    }
}
