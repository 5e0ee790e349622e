//! A notifier that any number of tasks can wait for.

use pyo3::prelude::*;

use crate::runtime::core::{Engine, Waiter};
use crate::runtime::guarded::Guarded;

/// Resumes everybody who waits for it each time it rings, on either event loop.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Bell {
    engine: Py<Engine>,
    waiting: Guarded<Vec<u64>>,
}

#[pymethods]
impl Bell {
    #[new]
    pub(crate) fn new(engine: Py<Engine>) -> Bell {
        Bell {
            engine,
            waiting: Guarded::default(),
        }
    }

    /// What to wait for until it rings next.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<Waiter>> {
        Engine::park(self.engine.bind(py), |core, token| {
            core.waiters.enlist(&mut self.waiting.lock(), token);
        })
    }

    /// Resumes everybody who waits.
    pub(crate) fn ring(&self, py: Python<'_>) -> PyResult<()> {
        self.engine
            .get()
            .with(py, |core| core.wake(self.waiting.lock().drain(..)))
    }
}
