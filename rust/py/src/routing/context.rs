//! Context variables: each handler runs in its own copy.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::call::PyCallArgs;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

static COPY_CONTEXT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
static GETREFCOUNT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
/// What [`references`] returns for an object with one owner.
static UNSHARED_REFERENCES: PyOnceLock<usize> = PyOnceLock::new();

fn references(object: &Bound<'_, PyAny>) -> PyResult<usize> {
    let count = GETREFCOUNT.import(object.py(), "sys", "getrefcount")?;
    count.call1((object,))?.extract()
}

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

    /// A copy for one call of a synchronous handler.
    #[inline]
    pub(crate) fn lend<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let copy = self.copy().take();
        copy.map_or_else(|| self.fresh(py), |copy| Ok(copy.into_bound(py)))
    }

    /// Keeps a copy for the next call, unless it was changed.
    #[inline]
    pub(crate) fn give_back(&self, copy: Bound<'_, PyAny>) {
        let replaced = self
            .is_like(&copy)
            .then(|| self.copy().replace(copy.unbind()));
        drop(replaced);
    }

    /// Returns a lent copy in which a call must continue; none if any other copy will do.
    ///
    /// Equal values are not enough: a token refers to its context, and resets only that one.
    pub(crate) fn unless_interchangeable(
        &self,
        copy: Bound<'_, PyAny>,
    ) -> PyResult<Option<Py<PyAny>>> {
        let py = copy.py();
        let unshared = UNSHARED_REFERENCES.get_or_try_init(py, || references(&self.fresh(py)?))?;
        if !self.is_like(&copy) || references(&copy)? != *unshared {
            return Ok(Some(copy.unbind()));
        }
        self.give_back(copy);
        Ok(None)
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
