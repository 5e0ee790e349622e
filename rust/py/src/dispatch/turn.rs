//! The state of one turn, in which the engine is polled and its events are delivered, and the
//! invocation of handlers from it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pyo3::exceptions::PyException;
use pyo3::exceptions::asyncio::CancelledError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::{Batch, ConnectionKey};
use ztransport_handoff::schedule::HANDLER_SLICE_NANOS;
use ztransport_proto::event::Payload;
use ztransport_proto::fault::{FaultCode, Retry};

use crate::convert;
use crate::faults::Fault;
use crate::handlers::inbox::Run;
use crate::handlers::message::{Envelope, Message, Received};
use crate::handlers::threads::InThread;
use crate::handlers::workers::stopped_fault;
use crate::handlers::{drain, outcome, pool, reply};
use crate::peer::handle::PeerHandle;
use crate::peer::reply::ResponseMetadata;
use crate::routing::routes::{Handler, Route};
use crate::runtime::core::Engine;

/// After a synchronous handler returns, the engine checks whether pending output is overdue for
/// writing. This is the minimum time between two such checks.
const OVERDUE_CHECK: Duration = Duration::from_micros(40);

/// The state that is carried from one event to the next during a turn (the engine's part of one
/// loop iteration).
pub(crate) struct Turn<'a, 'py> {
    pub(crate) engine: &'a Bound<'py, Engine>,
    pub(crate) py: Python<'py>,
    pub(crate) from: ConnectionKey,
    pub(crate) peer_handle: Option<Py<PeerHandle>>,
    /// The last route looked up, with its subject number and the value of `Engine::generation` for
    /// which it is valid. It is cached because consecutive messages often share a subject.
    pub(crate) last: Option<(u16, u64, Arc<Route>)>,
    pub(crate) run: Run,
    /// The headers and trailers that have arrived for the gRPC reply or error status in the next
    /// event.
    pub(crate) response: ResponseMetadata,
    /// Consumed one-way messages whose credit is not returned yet: subject number, count and bytes.
    pub(crate) consumed: Option<(u16, u32, u64)>,
    pub(crate) handler_began: Instant,
    pub(crate) overdue_checked: Instant,
    /// When the time slice of the synchronous handlers ends.
    pub(crate) slice_end: Instant,
    /// Whether messages go to the backlog, because the slice is over or others wait there.
    pub(crate) is_behind: bool,
    /// Whether the node of the current batch is draining.
    pub(crate) is_draining: bool,
    /// An exception from Python code, such as `KeyboardInterrupt`, that must be raised into the
    /// event loop once the remaining events are delivered.
    pub(crate) fatal: Option<PyErr>,
}

impl<'a, 'py> Turn<'a, 'py> {
    pub(crate) fn new(engine: &'a Bound<'py, Engine>) -> Turn<'a, 'py> {
        let now = Instant::now();
        Turn {
            engine,
            py: engine.py(),
            from: ConnectionKey::default(),
            peer_handle: None,
            last: None,
            run: Run::default(),
            response: ResponseMetadata::default(),
            consumed: None,
            handler_began: now,
            overdue_checked: now,
            slice_end: now,
            is_behind: false,
            is_draining: false,
            fatal: None,
        }
    }

    /// Keeps the error from delivering one event for the end of the turn. Returning it now would
    /// lose the events behind it, which the engine does not repeat.
    #[inline]
    pub(crate) fn defer_error(&mut self, delivered: PyResult<()>) {
        if let Err(error) = delivered {
            self.fatal.get_or_insert(error);
        }
    }

    /// Begins a time slice for synchronous handlers.
    pub(crate) fn begin_slice(&mut self) {
        self.handler_began = Instant::now();
        self.slice_end = self.handler_began + Duration::from_nanos(HANDLER_SLICE_NANOS);
    }

    pub(crate) fn bytes(&self, batch: &Batch, payload: &Payload) -> Py<PyBytes> {
        PyBytes::new(self.py, batch.bytes(payload)).unbind()
    }

    pub(crate) fn route(&mut self, subject: u16) -> PyResult<Option<Arc<Route>>> {
        let generation = self.engine.get().generation.load(Ordering::Relaxed);
        if let Some((last, made, route)) = &self.last
            && (*last, *made) == (subject, generation)
        {
            return Ok(Some(Arc::clone(route)));
        }
        let (route, _stale) = self.engine.get().with(self.py, |core| {
            core.route(self.py, self.from, subject, generation)
        })?;
        self.last = route.clone().map(|route| (subject, generation, route));
        Ok(route)
    }

    pub(crate) fn message(
        &self,
        peer_handle: &Py<PeerHandle>,
        route: &Route,
        envelope: Envelope,
        payload: Py<PyBytes>,
    ) -> PyResult<Bound<'py, Message>> {
        let (py, subject) = (self.py, route.subject.clone_ref(self.py));
        Bound::new(
            py,
            Message::new(peer_handle.clone_ref(py), subject, payload, envelope),
        )
    }

    /// Copies a message of the current peer, to deliver it later.
    pub(crate) fn received(
        &self,
        route: &Arc<Route>,
        envelope: Envelope,
        payload: &[u8],
    ) -> Option<Received> {
        Some(Received {
            peer_handle: self.peer_handle.as_ref()?.clone_ref(self.py),
            route: Arc::clone(route),
            generation: self.engine.get().generation.load(Ordering::Relaxed),
            envelope,
            payload: payload.into(),
        })
    }

    /// Passes a request to its handler, or replies that there is none.
    #[inline]
    pub(crate) fn serve(
        &mut self,
        route: &Route,
        id: u64,
        envelope: Envelope,
        payload: &[u8],
    ) -> PyResult<()> {
        let Some(peer_handle) = &self.peer_handle else {
            return Ok(());
        };
        let (py, engine, node) = (self.py, self.engine.get(), peer_handle.get().node);
        // A node that is still registering its handlers has a fallback that makes calls wait.
        let early = match route.handler {
            Some(_) => None,
            None => engine
                .with_node(py, node, |node| node.early.clone())?
                .flatten(),
        };
        let Some(handler) = route.handler.as_ref().or(early.as_ref()) else {
            let text = format!("no handler for {}", route.subject.bind(py));
            let chosen = Fault::new(FaultCode::NoHandler, Retry::NotStarted, &text);
            return reply::fault(py, peer_handle.get(), (self.from, id), &chosen);
        };
        let payload = PyBytes::new(py, payload).unbind();
        let message = self.message(peer_handle, route, envelope, payload)?;
        self.call(route, handler, &message).map(drop)
    }

    /// Passes a message to its handler. A synchronous handler runs now, and any other is queued.
    /// Returns whether the handler has finished.
    pub(crate) fn call(
        &mut self,
        route: &Route,
        handler: &Arc<Handler>,
        message: &Bound<'py, Message>,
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
            false => self.call_now(route, handler, message),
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
        let called = self.call_now(route, handler, message);
        engine.with(py, |core| core.end_handler(own.node(), own.is_one_way()))?;
        called
    }

    #[inline]
    fn call_now(
        &mut self,
        route: &Route,
        handler: &Arc<Handler>,
        message: &Bound<'py, Message>,
    ) -> PyResult<bool> {
        let context = handler.context.lend(self.py)?;
        match context.call_method1(intern!(self.py, "run"), (&handler.function, message)) {
            Ok(result) if convert::is_awaitable(&result)? => {
                let rest = handler.continuation(result, context)?;
                pool::begin_message(self.engine, &rest, message)?;
                return self.after_handler(route).map(|()| false);
            }
            Ok(result) => outcome::reply_in(&context, message, &result)?,
            Err(error) if is_failure(self.py, &error) => {
                outcome::reply_error_in(&context, message, error)?;
            }
            Err(error) => {
                message.get().fault(self.py, &Fault::handler_failure())?;
                self.fatal = Some(error);
            }
        }
        handler.context.give_back(context);
        self.after_handler(route).map(|()| true)
    }

    /// Runs after each synchronous handler. Counts and logs the handler if it exceeded its time
    /// budget, and flushes overdue output, so that a reply does not wait for all the other handlers
    /// of this loop iteration.
    fn after_handler(&mut self, route: &Route) -> PyResult<()> {
        let now = Instant::now();
        let took_ns = (now - self.handler_began).as_nanos() as u64;
        // The next handler starts about now, so this clock reading is both the end of this handler
        // and the start of the next.
        self.handler_began = now;
        self.is_behind |= self.engine.get().slice.runs_out_by_seed();
        if now - self.overdue_checked < OVERDUE_CHECK {
            return Ok(());
        }
        self.overdue_checked = now;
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
        let took = (&route.subject, took_ns / 1_000_000);
        self.engine.get().backend().log(self.py, "slow", took)
    }
}

/// Whether an exception is a failure of a synchronous handler, and no request to exit. Such a
/// handler cannot be cancelled, so a `CancelledError` is the result of a future that it has read.
#[cold]
fn is_failure(py: Python<'_>, error: &PyErr) -> bool {
    error.is_instance_of::<PyException>(py) || error.is_instance_of::<CancelledError>(py)
}
