//! The reads of one task or thread from a subscription, for which a drain waits.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

use pyo3::prelude::*;
use pyo3::types::PyList;
use rustix::time::{ClockId, clock_gettime};

use crate::gc::{self, Visit, Visited};
use crate::handlers::inbox::Inbox;

fn whole_seconds() -> i64 {
    clock_gettime(ClockId::MonotonicCoarse).tv_sec
}

/// Takes messages for one task or thread, and records whether that may be working on one.
///
/// A thread takes a message and records it under the loop's lock, so a drain cannot miss it.
#[pyclass(frozen, subclass, module = "ztransport._ztransport")]
pub(crate) struct InboxReader {
    #[pyo3(get)]
    inbox: Py<Inbox>,
    /// Whether the last read returned a message, which the caller may still be processing.
    has_item: AtomicBool,
    is_bare: AtomicBool,
    /// The time of the last read outside a `for` loop, from `whole_seconds`.
    read_at: AtomicI64,
}

#[pymethods]
impl InboxReader {
    #[new]
    fn new(inbox: Py<Inbox>) -> InboxReader {
        InboxReader {
            inbox,
            has_item: AtomicBool::new(false),
            is_bare: AtomicBool::new(false),
            read_at: AtomicI64::new(0),
        }
    }

    /// Take the next message; `None` if there is none, or the task must first yield.
    fn take_message(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        self.note(self.inbox.get().next(py))
    }

    /// Take all buffered messages; `None` if there are none.
    fn take_messages<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyList>>> {
        self.note(self.inbox.get().messages(py))
    }

    /// Take the payloads of all buffered messages; `None` if there are none.
    fn take_payloads<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyList>>> {
        self.note(self.inbox.get().take_all(py, true))
    }

    /// Whether the caller reads outside a loop, as with ``anext``, from an open subscription.
    #[getter]
    fn is_bare(&self) -> bool {
        self.is_bare.load(Relaxed) && !self.inbox.get().is_closed()
    }

    #[setter]
    fn set_is_bare(&self, is_bare: bool) {
        self.is_bare.store(is_bare, Relaxed);
    }

    /// Whether the caller has taken a message and not requested another, or more are waiting.
    #[getter]
    fn is_busy(&self) -> bool {
        self.has_item.load(Relaxed) || self.inbox.get().unread() > 0
    }

    /// The whole seconds since the last bare read; 0 while the caller waits for a message.
    #[getter]
    fn seconds_since_read(&self) -> i64 {
        match self.has_item.load(Relaxed) {
            true => whole_seconds() - self.read_at.load(Relaxed),
            false => 0,
        }
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.inbox])
    }
}

impl InboxReader {
    #[inline(always)]
    fn note<T>(&self, taken: PyResult<Option<T>>) -> PyResult<Option<T>> {
        self.has_item.store(matches!(taken, Ok(Some(_))), Relaxed);
        if self.is_bare.load(Relaxed) {
            self.read_at.store(whole_seconds(), Relaxed);
        }
        taken
    }
}
