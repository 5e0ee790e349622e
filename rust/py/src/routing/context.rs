//! Context variables: each handler runs in its own copy.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::call::PyCallArgs;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

static COPY_CONTEXT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

fn copy_context(py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
    COPY_CONTEXT
        .import(py, "contextvars", "copy_context")?
        .call0()
}

/// The context in which a node was opened. Each of its handlers runs in a copy.
pub(crate) struct Context {
    context: Py<PyAny>,
    /// A copy that no synchronous handler has changed: the next one runs in it.
    copy: Mutex<Option<Py<PyAny>>>,
}

impl Context {
    /// The context variables as they are here and now.
    pub(crate) fn here(py: Python<'_>) -> PyResult<Context> {
        Ok(Context {
            context: copy_context(py)?.unbind(),
            copy: Mutex::default(),
        })
    }

    /// A new copy.
    pub(crate) fn fresh<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.context.bind(py).call_method0(intern!(py, "copy"))
    }

    /// Calls a synchronous handler.
    pub(crate) fn call<'py>(
        &self,
        handler: &Bound<'py, PyAny>,
        argument: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = handler.py();
        let copy = self.copy().take();
        let copy = match copy {
            Some(copy) => copy.into_bound(py),
            None => self.fresh(py)?,
        };
        let result = copy.call_method1(intern!(py, "run"), (handler, argument));
        let replaced = self
            .is_like(&copy)
            .then(|| self.copy().replace(copy.unbind()));
        drop(replaced);
        result
    }

    /// Calls a function that starts a task, which gets a copy. The arguments begin with the function.
    pub(crate) fn start<'py>(
        &self,
        py: Python<'py>,
        arguments: impl PyCallArgs<'py>,
    ) -> PyResult<()> {
        let context = self.context.bind(py);
        context
            .call_method1(intern!(py, "run"), arguments)
            .map(drop)
    }

    /// Whether the running task has changed none of its context variables.
    pub(crate) fn is_here(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.is_like(&copy_context(py)?))
    }

    /// Two contexts of the same origin are compared at once. Values that cannot be compared have
    /// been changed.
    fn is_like(&self, other: &Bound<'_, PyAny>) -> bool {
        other.eq(&self.context).unwrap_or(false)
    }

    fn copy(&self) -> MutexGuard<'_, Option<Py<PyAny>>> {
        self.copy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
