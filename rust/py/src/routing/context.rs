//! Runs each handler in its own copy of its node's `contextvars` context.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::call::PyCallArgs;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use crate::convert;

static COPY_CONTEXT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

/// With more variables than this, checking that a copy is unchanged costs more than a new copy.
const REUSED_VARIABLES_MAX: usize = 3;

/// A copy of a node's context, in which one synchronous handler runs at a time.
pub(crate) struct Loan<'py> {
    pub(crate) copy: Bound<'py, PyAny>,
    /// The copy's method `run`.
    pub(crate) run: Bound<'py, PyAny>,
}

/// The fields of a [`Loan`] that is not in use.
type Spare = [Py<PyAny>; 2];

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
    spare: Mutex<Option<Spare>>,
    was_changed: AtomicBool,
}

impl Context {
    /// Captures the current context variables.
    pub(crate) fn here(py: Python<'_>) -> PyResult<Context> {
        let context = copy_context(py)?;
        let items = context.call_method0("items")?.try_iter()?;
        Ok(Context {
            items: items.map(|item| item?.extract()).collect::<PyResult<_>>()?,
            context: context.unbind(),
            spare: Mutex::default(),
            was_changed: AtomicBool::new(false),
        })
    }

    /// Returns a new copy of the node's context.
    pub(crate) fn fresh<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.context.bind(py).call_method0(intern!(py, "copy"))
    }

    /// Returns a copy of the node's context for one call of a synchronous handler, reusing the
    /// spare if there is one.
    #[inline]
    pub(crate) fn lend<'py>(&self, py: Python<'py>) -> PyResult<Loan<'py>> {
        if let Some(spare) = self.spare().take() {
            let [copy, run] = spare.map(|field| field.into_bound(py));
            return Ok(Loan { copy, run });
        }
        let copy = self.fresh(py)?;
        let run = copy.getattr(intern!(py, "run"))?;
        Ok(Loan { copy, run })
    }

    /// Returns `loan` if it can serve another call, because no handler has changed it.
    #[inline]
    pub(crate) fn if_reusable<'py>(&self, loan: Loan<'py>) -> Option<Loan<'py>> {
        (self.items.len() <= REUSED_VARIABLES_MAX && self.is_like(&loan.copy)).then_some(loan)
    }

    /// Keeps an unchanged copy as the spare.
    #[inline]
    pub(crate) fn give_back(&self, loan: Option<Loan<'_>>) {
        if let Some(Loan { copy, run }) = loan {
            let _replaced = self.spare().replace([copy.unbind(), run.unbind()]);
        }
    }

    /// Decides whether a handler that began in `loan` and returned an awaitable must
    /// continue in that same copy. Returns it if so; otherwise keeps it for reuse and returns
    /// `None`.
    ///
    /// Unchanged values are not enough for reuse: a `contextvars.Token` refers to its context and
    /// can reset only that one, so the reference count must be unchanged too.
    pub(crate) fn unless_interchangeable(&self, loan: Loan<'_>) -> Option<Py<PyAny>> {
        // Each field of the loan is one reference.
        if !self.is_like(&loan.copy) || convert::references(&loan.copy) != 2 {
            return Some(loan.copy.unbind());
        }
        self.give_back(Some(loan));
        None
    }

    /// Calls a function that creates a task in a copy of the node's context, which the task
    /// inherits. `arguments` is the function followed by its arguments. The node's own context is
    /// never entered, because a task factory may set variables.
    pub(crate) fn start<'py>(
        &self,
        py: Python<'py>,
        arguments: impl PyCallArgs<'py>,
    ) -> PyResult<()> {
        let loan = self.lend(py)?;
        loan.run.call1(arguments)?;
        self.give_back(self.if_reusable(loan));
        Ok(())
    }

    /// Returns whether the running task's context variables differ from the node's.
    #[inline]
    pub(crate) fn note_changes(&self, py: Python<'_>) -> PyResult<bool> {
        let is_changed = !self.is_like(&copy_context(py)?);
        self.was_changed.store(is_changed, Relaxed);
        Ok(is_changed)
    }

    /// Returns the last result of [`note_changes`](Context::note_changes).
    #[inline]
    pub(crate) fn was_changed(&self) -> bool {
        self.was_changed.load(Relaxed)
    }

    /// Whether `other` holds the very objects that the node's context holds. Equal ones are not
    /// enough: one call's empty list equals another's.
    #[inline]
    fn is_like(&self, other: &Bound<'_, PyAny>) -> bool {
        other.len().is_ok_and(|count| count == self.items.len())
            && (self.items.iter())
                .all(|(variable, value)| other.get_item(variable).is_ok_and(|own| own.is(value)))
    }

    fn spare(&self) -> MutexGuard<'_, Option<Spare>> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
