//! Reads from Trio's internals whether its scheduler has something to do.

use std::time::{Duration, Instant};

use pyo3::intern;
use pyo3::prelude::*;

use crate::gc::{self, Visit, Visited};
use pyo3::types::PyList;

/// The longest wait, as in Trio.
const WAIT_SECONDS_MAX: f64 = 86_400.0;

/// Trio iterates when its heap of deadlines has grown by this many entries. Only its iteration
/// prunes those that ended scopes leave behind.
const HEAP_GROWTH_MAX: usize = 64;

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

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[
                &self.run_queue,
                &self.waiting_for_idle,
                &self.deadlines,
                &self.instruments,
                &self.current_time,
            ],
        )
    }
}

impl TrioSchedule {
    /// Whether nothing observes the iterations of Trio's loop.
    pub(super) fn may_skip_iterations(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(!self.instruments.is_truthy(py)? && !self.waiting_for_idle.is_truthy(py)?)
    }

    /// Whether a task can run, or an instrument was added.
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
            count_max: heap.len() + HEAP_GROWTH_MAX,
            first: heap.iter().next(),
            heap,
            schedule: self,
        })
    }
}

/// Trio's heap of deadlines, and its state when it was last read. Each entry begins with its time.
pub(super) struct Deadlines<'a, 'py> {
    heap: Bound<'py, PyList>,
    count: usize,
    count_max: usize,
    first: Option<Bound<'py, PyAny>>,
    schedule: &'a TrioSchedule,
}

impl Deadlines<'_, '_> {
    /// Returns when the next deadline is due, by the current reading of Trio's clock.
    #[inline]
    pub(super) fn next_due(&mut self) -> PyResult<Instant> {
        let (py, schedule) = (self.heap.py(), self.schedule);
        if self.have_changed() {
            // This call drops the first entries if their scopes have ended.
            (schedule.deadlines).call_method0(py, intern!(py, "next_deadline"))?;
            (self.count, self.first) = (self.heap.len(), self.heap.iter().next());
        }
        // This clock is read before Trio's, so that a pause between them makes the result early.
        let now = Instant::now();
        let Some(first) = &self.first else {
            return Ok(now + duration(WAIT_SECONDS_MAX));
        };
        let current_time: f64 = schedule.current_time.call0(py)?.extract(py)?;
        Ok(now + duration(first.get_item(0)?.extract::<f64>()? - current_time))
    }

    #[inline]
    pub(super) fn need_pruning(&self) -> bool {
        self.heap.len() > self.count_max
    }

    /// Whether a deadline was set since the heap was last read.
    #[inline]
    pub(super) fn have_changed(&self) -> bool {
        let address = |entry: &Option<Bound<'_, PyAny>>| entry.as_ref().map(Bound::as_ptr);
        self.heap.len() != self.count || address(&self.heap.iter().next()) != address(&self.first)
    }
}

/// Converts the length of a wait. A negative one becomes zero.
pub(super) fn duration(seconds: f64) -> Duration {
    Duration::from_nanos((seconds.min(WAIT_SECONDS_MAX) * 1e9) as u64)
}
