//! A notifier that any number of tasks can wait for.

use pyo3::prelude::*;

use crate::gc::{self, Visit, Visited};
use crate::runtime::core::{Engine, Waiter};
use crate::runtime::guarded::Guarded;

/// A notifier for any event loop: `notify` wakes all tasks that wait at that moment.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Notifier {
    engine: Py<Engine>,
    waiting: Guarded<Vec<u64>>,
}

#[pymethods]
impl Notifier {
    #[new]
    pub(crate) fn new(engine: Py<Engine>) -> Notifier {
        Notifier {
            engine,
            waiting: Guarded::default(),
        }
    }

    /// Return a waiter that completes at the next `notify`.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<Waiter>> {
        Engine::park(self.engine.bind(py), |core, token| {
            core.waiters.enlist(&mut self.waiting.lock(), token);
        })
    }

    /// Wake all waiting tasks.
    pub(crate) fn notify(&self, py: Python<'_>) -> PyResult<()> {
        self.engine
            .get()
            .with(py, |core| core.wake(self.waiting.lock().drain(..)))
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.engine])
    }
}
