//! The state of one turn, in which the engine is polled and its events are delivered.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::{Batch, ConnectionKey};
use ztransport_handoff::schedule::HANDLER_SLICE_NANOS;
use ztransport_proto::event::{Body, Payload};
use ztransport_proto::fault::{FaultCode, Retry};

use crate::faults::Fault;
use crate::handlers::inbox::Run;
use crate::handlers::message::{Envelope, Message, Received};
use crate::handlers::reply;
use crate::peer::handle::PeerHandle;
use crate::peer::reply::ResponseMetadata;
use crate::routing::routes::Route;
use crate::runtime::Key;
use crate::runtime::core::Engine;

/// After a synchronous handler returns, the engine checks whether pending output is overdue for
/// writing. This is the minimum time between two such checks.
pub(super) const OVERDUE_CHECK: Duration = Duration::from_micros(40);

/// The reserved subject of a group's probes. An empty one gets `NoHandler`, as in every release.
/// `_group/pool.py` has the same constant.
const PROBE_SUBJECT: &str = "zt/probe";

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
    /// When to look for overdue output again.
    pub(crate) next_check: Instant,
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
            next_check: now + OVERDUE_CHECK,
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

    #[inline(always)]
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
            let subject = route.subject.to_str(py)?;
            return reply_unhandled(py, peer_handle.get(), (self.from, id), subject, payload);
        };
        let payload = PyBytes::new(py, payload).unbind();
        let message = self.message(peer_handle, route, envelope, payload)?;
        self.call(route, handler, &message).map(drop)
    }
}

/// Replies to a request that has no handler. Probes also arrive while all is well, so they must
/// not count as faults.
#[cold]
fn reply_unhandled(
    py: Python<'_>,
    peer: &PeerHandle,
    key: Key,
    subject: &str,
    payload: &[u8],
) -> PyResult<()> {
    if subject == PROBE_SUBJECT && !payload.is_empty() && peer.protocol() == Some("zt/1") {
        return reply::reply(py, peer, key, Body::Borrowed(&[]), false);
    }
    // `LANE_NOT_OPEN` in `_broker/refusals.py` relies on the subject in this text.
    let text = format!("no handler for {subject}");
    let chosen = Fault::new(FaultCode::NoHandler, Retry::NotStarted, &text);
    reply::fault(py, peer, key, &chosen)
}
