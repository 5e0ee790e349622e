//! Sends the reply or fault for a request, and defines the deferred `Reply`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;
use ztransport_engine::Refusal;
use ztransport_proto::event::Body;

use crate::convert;
use crate::errors;
use crate::faults::{self, Fault};
use crate::peer::handle::PeerHandle;
use crate::runtime::Key;
use crate::runtime::core::{Dropped, Engine, in_destructor};

/// A deferred reply, to be sent once.
///
/// If it is dropped unsent, the caller gets a `HandlerFailure`, and it counts as ``unanswered``.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Reply {
    peer_handle: Py<PeerHandle>,
    request: Key,
    answered: Arc<AtomicBool>,
}

#[pymethods]
impl Reply {
    /// Reply with a payload. Raises `AlreadyAnswered` the second time.
    fn send(&self, payload: &Bound<'_, PyAny>) -> PyResult<()> {
        let mut held = None;
        let body = convert::deferred_body(payload, &mut held)?;
        self.claim(payload.py())?;
        reply(payload.py(), self.peer_handle.get(), self.request, body)
    }

    /// Reply with an `Error`, or with the code and text of a rejection.
    #[pyo3(signature = (reason, text = ""))]
    fn fault(&self, reason: &Bound<'_, PyAny>, text: &str) -> PyResult<()> {
        let chosen = faults::chosen_fault(reason, text)?;
        self.claim(reason.py())?;
        fault(reason.py(), self.peer_handle.get(), self.request, &chosen)
    }
}

impl Reply {
    pub(crate) fn new(
        peer_handle: Py<PeerHandle>,
        request: Key,
        answered: Arc<AtomicBool>,
    ) -> Reply {
        Reply {
            peer_handle,
            request,
            answered,
        }
    }

    /// Takes the right to reply. A thread that may not use the engine must not use it up.
    fn claim(&self, py: Python<'_>) -> PyResult<()> {
        self.peer_handle.get().engine.get().check_caller(py)?;
        match self.answered.swap(true, Ordering::Relaxed) {
            false => Ok(()),
            true => Err(already_answered(py)),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if !self.answered.swap(true, Ordering::Relaxed) {
            let peer_handle = self.peer_handle.get();
            let what = Dropped::Reply(peer_handle.node, self.request);
            in_destructor(|py| Engine::on_drop(peer_handle.engine.bind(py), what));
        }
    }
}

/// Sends a reply. It is no error if the caller has gone; a reply that is too large becomes a fault.
#[inline]
pub(crate) fn reply(
    py: Python<'_>,
    peer_handle: &PeerHandle,
    key: Key,
    body: Body<'_>,
) -> PyResult<()> {
    let sent = peer_handle
        .engine
        .get()
        .with(py, |core| core.engine.reply(key.0, key.1, body))?;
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
    let text = "a request is answered, deferred or forwarded exactly once";
    errors::error(py, "AlreadyAnswered", text, None)
}
