//! Reads from Trio's internals whether its scheduler has something to do.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyList;

/// The runnable tasks, deadlines and observers of one Trio run.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct TrioSchedule {
    run_queue: Py<PyAny>,
    waiting_for_idle: Py<PyAny>,
    deadlines: Py<PyAny>,
    instruments: Py<PyAny>,
    current_time: Py<PyAny>,
}

#[pymethods]
impl TrioSchedule {
    #[new]
    fn new(
        runner: &Bound<'_, PyAny>,
        instruments: Py<PyAny>,
        current_time: Py<PyAny>,
    ) -> PyResult<TrioSchedule> {
        Ok(TrioSchedule {
            run_queue: runner.getattr("runq")?.unbind(),
            waiting_for_idle: runner.getattr("waiting_for_idle")?.unbind(),
            deadlines: runner.getattr("deadlines")?.unbind(),
            instruments,
            current_time,
        })
    }
}

impl TrioSchedule {
    /// Whether nothing observes the iterations of Trio's loop.
    pub(super) fn may_skip_iterations(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(!self.instruments.is_truthy(py)? && !self.waiting_for_idle.is_truthy(py)?)
    }

    /// Whether a turn has woken a task, or added an instrument.
    #[inline]
    pub(super) fn has_work(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.run_queue.is_truthy(py)? || self.instruments.is_truthy(py)?)
    }

    /// Returns the current deadlines. Trio's next iteration may replace their heap.
    pub(super) fn deadlines<'a, 'py>(&'a self, py: Python<'py>) -> PyResult<Deadlines<'a, 'py>> {
        let heap = self.deadlines.bind(py).getattr(intern!(py, "_heap"))?;
        let heap = heap.cast_into::<PyList>()?;
        Ok(Deadlines {
            count: heap.len(),
            first: heap.iter().next(),
            heap,
            current_time: self.current_time.bind(py),
        })
    }
}

/// Trio's heap of deadlines, and its state when a wait began. Each entry begins with its time.
pub(super) struct Deadlines<'a, 'py> {
    heap: Bound<'py, PyList>,
    count: usize,
    first: Option<Bound<'py, PyAny>>,
    current_time: &'a Bound<'py, PyAny>,
}

impl Deadlines<'_, '_> {
    pub(super) fn seconds_left(&self) -> PyResult<f64> {
        let Some(first) = &self.first else {
            return Ok(f64::INFINITY);
        };
        Ok(first.get_item(0)?.extract::<f64>()? - self.current_time.call0()?.extract::<f64>()?)
    }

    /// Whether a handler has set a deadline. Even a late one counts, because only Trio's iteration
    /// prunes the entries that a moved deadline leaves behind.
    #[inline]
    pub(super) fn have_changed(&self) -> bool {
        let address = |entry: &Option<Bound<'_, PyAny>>| entry.as_ref().map(Bound::as_ptr);
        self.heap.len() != self.count || address(&self.heap.iter().next()) != address(&self.first)
    }
}
