//! Runs each handler in its own copy of its node's `contextvars` context.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::call::PyCallArgs;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

static COPY_CONTEXT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
static GETREFCOUNT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
/// The value that [`references`] returns for an object that only its caller refers to.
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

/// The `contextvars` context in which a node was opened. Each of the node's handlers runs in a
/// copy.
pub(crate) struct Context {
    context: Py<PyAny>,
    /// The context's variables, each with its value.
    items: Vec<(Py<PyAny>, Py<PyAny>)>,
    /// A spare copy of the context that no handler has changed. The next synchronous handler runs
    /// in it, which saves making a new copy.
    copy: Mutex<Option<Py<PyAny>>>,
}

impl Context {
    /// Captures the current context variables.
    pub(crate) fn here(py: Python<'_>) -> PyResult<Context> {
        let context = copy_context(py)?;
        let items = context.call_method0("items")?.try_iter()?;
        Ok(Context {
            items: items.map(|item| item?.extract()).collect::<PyResult<_>>()?,
            context: context.unbind(),
            copy: Mutex::default(),
        })
    }

    /// Returns a new copy of the node's context.
    pub(crate) fn fresh<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.context.bind(py).call_method0(intern!(py, "copy"))
    }

    /// Returns a copy of the node's context for one call of a synchronous handler, reusing the
    /// spare if there is one.
    #[inline]
    pub(crate) fn lend<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let copy = self.copy().take();
        copy.map_or_else(|| self.fresh(py), |copy| Ok(copy.into_bound(py)))
    }

    /// Keeps the context copy that `lend` returned as the spare for the next call, unless the
    /// handler has changed it.
    #[inline]
    pub(crate) fn give_back(&self, copy: Bound<'_, PyAny>) {
        let replaced = self
            .is_like(&copy)
            .then(|| self.copy().replace(copy.unbind()));
        drop(replaced);
    }

    /// Decides whether a handler that began in the context `copy` and returned an awaitable must
    /// continue in that same copy. Returns it if so; otherwise keeps it for reuse and returns
    /// `None`.
    ///
    /// Unchanged values are not enough for reuse: a `contextvars.Token` refers to its context and
    /// can reset only that one, so the reference count must be unchanged too.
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

    /// Calls a function that creates a task in a copy of the node's context, which the task
    /// inherits. `arguments` is the function followed by its arguments. The node's own context is
    /// never entered, because a task factory may set variables.
    pub(crate) fn start<'py>(
        &self,
        py: Python<'py>,
        arguments: impl PyCallArgs<'py>,
    ) -> PyResult<()> {
        let copy = self.lend(py)?;
        copy.call_method1(intern!(py, "run"), arguments)?;
        self.give_back(copy);
        Ok(())
    }

    /// Whether the running task's context variables are still the node's.
    pub(crate) fn is_here(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.is_like(&copy_context(py)?))
    }

    /// Whether `other` holds the very objects that the node's context holds. Equal ones are not
    /// enough: one call's empty list equals another's.
    #[inline]
    fn is_like(&self, other: &Bound<'_, PyAny>) -> bool {
        other.len().is_ok_and(|count| count == self.items.len())
            && (self.items.iter())
                .all(|(variable, value)| other.get_item(variable).is_ok_and(|own| own.is(value)))
    }

    fn copy(&self) -> MutexGuard<'_, Option<Py<PyAny>>> {
        self.copy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
