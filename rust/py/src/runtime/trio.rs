//! The binding's uses of Trio's internals, which save the Python calls of each wait.
//!
//! `ztransport._backends.trio_internals` tests each of them against the running Trio, and enables
//! only those that pass.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::gc::{self, Visit, Visited};
use crate::runtime::guarded::Guarded;

/// Suspends and resumes the tasks of one Trio run without running Python code.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct TrioTasks {
    /// Trio's thread-local state, which holds the current task.
    run_context: Py<PyAny>,
    /// `enqueue(task)` adds a task to the run queue.
    enqueue: Py<PyAny>,
    /// The run's instruments, by the name of the hook that they implement.
    hooks: Py<PyDict>,
    /// The object that a task yields in order to sleep. One serves all waits, because Trio reads it
    /// before it runs another task.
    trap: Py<PyAny>,
    trap_fields: Py<PyDict>,
    /// The address of the task whose waiter `trap` refers to.
    trapped: AtomicUsize,
}

#[pymethods]
impl TrioTasks {
    #[new]
    fn new(
        run_context: Py<PyAny>,
        enqueue: Py<PyAny>,
        hooks: Py<PyDict>,
        trap: Bound<'_, PyAny>,
    ) -> PyResult<TrioTasks> {
        Ok(TrioTasks {
            run_context,
            enqueue,
            hooks,
            trap_fields: trap.getattr("__dict__")?.extract()?,
            trap: trap.unbind(),
            trapped: AtomicUsize::new(0),
        })
    }

    /// Return the current task; `None` outside of one.
    #[inline]
    pub(crate) fn current(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        self.run_context.getattr(py, intern!(py, "task")).ok()
    }

    /// Return the object that ``task`` yields to sleep, with ``abort`` as its abort function.
    #[inline]
    pub(crate) fn suspend(
        &self,
        task: &Bound<'_, PyAny>,
        abort: &Bound<'_, PyAny>,
    ) -> PyResult<Py<PyAny>> {
        self.trapped.store(task.as_ptr() as usize, Relaxed);
        self.set_abort(abort)?;
        Ok(self.trap.clone_ref(task.py()))
    }

    /// Reschedule a sleeping task, which is then resumed with `None` instead of an outcome.
    ///
    /// Returns `False` if Trio must do it, because an instrument observes that.
    #[inline]
    pub(crate) fn resume(&self, task: &Bound<'_, PyAny>) -> PyResult<bool> {
        let py = task.py();
        self.release(task)?;
        let hooks = self.hooks.bind(py);
        // One entry lists all instruments, and is always there.
        if hooks.len() > 1 && hooks.contains(intern!(py, "task_scheduled"))? {
            return Ok(false);
        }
        let send = (task.getattr(intern!(py, "coro"))?).getattr(intern!(py, "send"))?;
        task.setattr(intern!(py, "_next_send_fn"), send)?;
        task.setattr(intern!(py, "_abort_func"), py.None())?;
        self.enqueue.call1(py, (task,)).map(|_| true)
    }

    /// Return the earliest deadline of the cancel scopes around ``task``.
    #[staticmethod]
    fn deadline(task: &Bound<'_, PyAny>) -> PyResult<f64> {
        deadline(cancel_status(task)?)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[
                &self.run_context,
                &self.enqueue,
                &self.hooks,
                &self.trap,
                &self.trap_fields,
            ],
        )
    }
}

impl TrioTasks {
    /// Drops the trap's reference to the waiter of a task whose wait has ended. It would prevent
    /// the task's reuse, and keep the engine alive.
    #[inline]
    pub(crate) fn release(&self, task: &Bound<'_, PyAny>) -> PyResult<()> {
        match self.trapped.load(Relaxed) == task.as_ptr() as usize {
            true => self.set_abort(task.py().None().bind(task.py())),
            false => Ok(()),
        }
    }

    #[inline]
    fn set_abort(&self, abort: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = abort.py();
        (self.trap_fields.bind(py)).set_item(intern!(py, "abort_func"), abort)
    }
}

/// Reads the deadlines of tasks from their cancel scopes.
#[derive(Default)]
pub(crate) struct Scopes {
    /// The last cancel status found to have no deadline, which need not be read again until the
    /// engine is next polled. If a scope gets a deadline meanwhile, the peer receives only the
    /// call's own timeout, but the scope still cancels the call on time.
    unbounded: Guarded<Option<Py<PyAny>>>,
}

impl Scopes {
    /// Returns the earliest deadline of the cancel scopes around `task`.
    #[inline]
    pub(crate) fn deadline(&self, task: &Bound<'_, PyAny>) -> PyResult<f64> {
        let status = cancel_status(task)?;
        if (self.unbounded.lock().as_ref()).is_some_and(|known| status.is(known)) {
            return Ok(f64::INFINITY);
        }
        let found = deadline(status.clone())?;
        if found == f64::INFINITY {
            self.unbounded.with(|known| known.replace(status.unbind()));
        }
        Ok(found)
    }

    /// Forgets which cancel scopes had no deadline.
    pub(crate) fn forget(&self) {
        self.unbounded.with(Option::take);
    }
}

/// Returns Trio's record of the innermost cancel scope around `task`.
#[inline]
pub(crate) fn cancel_status<'py>(task: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    task.getattr(intern!(task.py(), "_cancel_status"))
}

#[inline]
pub(crate) fn is_cancelled(status: &Bound<'_, PyAny>) -> PyResult<bool> {
    (status.getattr(intern!(status.py(), "effectively_cancelled"))?).is_truthy()
}

/// Returns the earliest deadline of the cancel scopes from `status` out to the first shield.
fn deadline(mut status: Bound<'_, PyAny>) -> PyResult<f64> {
    let (py, mut earliest) = (status.py(), f64::INFINITY);
    if is_cancelled(&status)? {
        return Ok(f64::NEG_INFINITY);
    }
    while !status.is_none() {
        let scope = status.getattr(intern!(py, "_scope"))?;
        earliest = earliest.min(scope.getattr(intern!(py, "_deadline"))?.extract()?);
        if scope.getattr(intern!(py, "_shield"))?.is_truthy()? {
            break;
        }
        status = status.getattr(intern!(py, "_parent"))?;
    }
    Ok(earliest)
}
