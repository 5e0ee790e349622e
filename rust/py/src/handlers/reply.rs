//! Sends the reply or fault for a request, and defines the deferred `Reply`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use pyo3::prelude::*;
use ztransport_engine::Refusal;
use ztransport_proto::event::Body;

use crate::convert;
use crate::errors;
use crate::faults::{self, Fault};
use crate::gc::{self, Visit, Visited};
use crate::peer::handle::PeerHandle;
use crate::runtime::Key;
use crate::runtime::core::{Dropped, Engine, in_destructor};

const UNSENT: u8 = 0;
/// The application has sent the reply, or dropped it.
const SENT: u8 = 1;
/// The handler has failed, and its error was sent in the reply's place.
const SUPERSEDED: u8 = 2;

/// The state of a deferred reply, which its `Message` and its `Reply` share.
#[derive(Default)]
pub(crate) struct Deferred(AtomicU8);

impl Deferred {
    pub(crate) fn is_unsent(&self) -> bool {
        self.0.load(Ordering::Relaxed) == UNSENT
    }

    /// Takes the right to reply for a handler's failure. Returns `false` if it was taken before.
    pub(crate) fn supersede(&self) -> bool {
        self.end_as(SUPERSEDED).is_ok()
    }

    /// Returns the state as the error if the reply has ended before.
    fn end_as(&self, state: u8) -> Result<u8, u8> {
        (self.0).compare_exchange(UNSENT, state, Ordering::Relaxed, Ordering::Relaxed)
    }
}

/// A deferred reply, to be sent once.
///
/// If the handler raises before it is sent, the caller gets that error, and `send` does nothing.
/// If it is dropped unsent, the caller gets a `HandlerFailure`, and it counts as ``unanswered``.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Reply {
    peer_handle: Py<PeerHandle>,
    request: Key,
    state: Arc<Deferred>,
}

#[pymethods]
impl Reply {
    /// Reply with a payload.
    ///
    /// Args:
    ///     payload: The reply, as `bytes` or another buffer. If it is too large, the caller gets
    ///         `LimitExceeded`.
    ///
    /// Raises:
    ///     AlreadyAnswered: The reply was sent before.
    ///
    /// Example::
    ///
    ///     reply.send(b"job 7")
    fn send(&self, payload: &Bound<'_, PyAny>) -> PyResult<()> {
        let mut held = None;
        let body = convert::deferred_body(payload, &mut held)?;
        if !self.claim(payload.py())? {
            return Ok(());
        }
        reply(
            payload.py(),
            self.peer_handle.get(),
            self.request,
            body,
            false,
        )?;
        // An application thread writes the reply itself, which is faster than waking the event loop.
        let engine = self.peer_handle.get().engine.get();
        match engine.is_application_thread() {
            true => engine.with(payload.py(), |core| core.pace(true)),
            false => Ok(()),
        }
    }

    /// Reply with an `Error`, or with the code and text of a rejection.
    ///
    /// Args:
    ///     reason: An `Error`, or the code of a `Rejected`: 0 to 61,439.
    ///     text: The text of the rejection. Default: empty.
    ///
    /// Raises:
    ///     AlreadyAnswered: The reply was sent before.
    ///     TypeError: ``reason`` is neither an `Error` nor a code.
    ///
    /// Example::
    ///
    ///     reply.fault(404, "no more jobs")
    #[pyo3(signature = (reason, text = ""))]
    fn fault(&self, reason: &Bound<'_, PyAny>, text: &str) -> PyResult<()> {
        self.send_fault(reason.py(), &faults::chosen_fault(reason, text)?)
    }

    #[getter]
    fn _engine(&self, py: Python<'_>) -> Py<Engine> {
        self.peer_handle.get().engine.clone_ref(py)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.peer_handle])
    }
}

impl Reply {
    pub(crate) fn new(peer_handle: Py<PeerHandle>, request: Key, state: Arc<Deferred>) -> Reply {
        Reply {
            peer_handle,
            request,
            state,
        }
    }

    pub(crate) fn send_fault(&self, py: Python<'_>, chosen: &Fault) -> PyResult<()> {
        if !self.claim(py)? {
            return Ok(());
        }
        fault(py, self.peer_handle.get(), self.request, chosen)
    }

    /// Takes the right to reply, and returns `false` if the handler's failure has taken it. A thread
    /// that may not use the engine must not use it up.
    fn claim(&self, py: Python<'_>) -> PyResult<bool> {
        self.peer_handle.get().engine.get().check_caller(py)?;
        match self.state.end_as(SENT) {
            Ok(_) => Ok(true),
            Err(SUPERSEDED) => Ok(false),
            Err(_) => Err(already_answered(py)),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if self.state.end_as(SENT).is_ok() {
            let peer_handle = self.peer_handle.get();
            let what = Dropped::Reply(peer_handle.node, self.request);
            in_destructor(|py| Engine::on_drop(peer_handle.engine.bind(py), what));
        }
    }
}

/// Sends a reply. It is no error if the caller has gone; a reply that is too large becomes a fault.
/// If it `is_last` for now, the output is written without waiting for the event loop's flush.
#[inline]
pub(crate) fn reply(
    py: Python<'_>,
    peer_handle: &PeerHandle,
    key: Key,
    body: Body<'_>,
    is_last: bool,
) -> PyResult<()> {
    let sent = peer_handle.engine.get().with(py, |core| {
        let sent = core.engine.reply(key.0, key.1, body);
        if is_last {
            core.flush();
        }
        sent
    })?;
    let Err(refusal @ Refusal::Oversize { .. }) = sent else {
        return Ok(());
    };
    let error = errors::refusal(py, &refusal).into_value(py);
    fault(
        py,
        peer_handle,
        key,
        &faults::to_fault(error.bind(py).as_any(), false),
    )
}

pub(crate) fn fault(
    py: Python<'_>,
    peer_handle: &PeerHandle,
    key: Key,
    chosen: &Fault,
) -> PyResult<()> {
    peer_handle
        .engine
        .get()
        .with(py, |core| core.fault(key, chosen))
}

pub(crate) fn already_answered(py: Python<'_>) -> PyErr {
    let text = "a request must be answered, deferred or forwarded exactly once";
    errors::error(py, "AlreadyAnswered", text, None)
}
