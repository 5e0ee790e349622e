//! Runs the step of a Trio run's only runnable task (a *lone step*).
//!
//! Only the two usual ends of a step are handled here: the task sleeps, or passes a checkpoint. Any
//! other outcome is handed over to Trio's loop, which gets it as if it had run the step itself.

use std::panic::{AssertUnwindSafe, catch_unwind};

use pyo3::exceptions::PyRuntimeError;
use pyo3::intern;
use pyo3::panic::PanicException;
use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::gc::{self, Outcome, Visit, Visited};
use crate::runtime::guarded::Guarded;
use crate::runtime::trio::{cancel_status, is_cancelled};

/// Runs the lone steps of one Trio run.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct TrioSteps {
    runner: Py<PyAny>,
    run_queue: Py<PyAny>,
    /// Trio's thread-local state, which holds the current task.
    run_context: Py<PyAny>,
    instruments: Py<PyAny>,
    /// The class of what a task yields to sleep.
    sleep: Py<PyAny>,
    /// What a task yields to let others run.
    checkpoint: Py<PyAny>,
    /// `hand_over(runner, task, outcome)` makes Trio's loop call a [`StepOutcome`] next.
    hand_over: Py<PyAny>,
}

#[pymethods]
impl TrioSteps {
    #[new]
    #[pyo3(signature = (run_context, *, instruments, sleep, checkpoint, hand_over))]
    fn new(
        run_context: Bound<'_, PyAny>,
        instruments: Py<PyAny>,
        sleep: Py<PyAny>,
        checkpoint: Py<PyAny>,
        hand_over: Py<PyAny>,
    ) -> PyResult<TrioSteps> {
        let runner = run_context.getattr("runner")?;
        Ok(TrioSteps {
            run_queue: runner.getattr("runq")?.unbind(),
            runner: runner.unbind(),
            run_context: run_context.unbind(),
            instruments,
            sleep,
            checkpoint,
            hand_over,
        })
    }

    /// Run a step of the only runnable task, and then make ``owner`` the current task.
    ///
    /// Returns `False` if its outcome was handed over. Nothing may then run before Trio's loop.
    #[inline]
    pub(super) fn run(&self, owner: &Bound<'_, PyAny>) -> PyResult<bool> {
        let py = owner.py();
        let (context, current) = (self.run_context.bind(py), intern!(py, "task"));
        // Task reuse counts references. Like Trio's loop, this holds two to the task.
        let task = self.run_queue.bind(py).call_method0(intern!(py, "pop"))?;
        context.setattr(current, &task)?;
        let is_concluded = match resume(&task) {
            Ok(trap) if self.conclude(&task, &trap)? => true,
            outcome => {
                let kept = Guarded::new(Some(Outcome::of(py, outcome.map(Bound::unbind))));
                (self.hand_over).call1(py, (&self.runner, &task, StepOutcome(kept)))?;
                false
            }
        };
        context.setattr(current, owner).map(|()| is_concluded)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[
                &self.runner,
                &self.run_queue,
                &self.run_context,
                &self.instruments,
                &self.sleep,
                &self.checkpoint,
                &self.hand_over,
            ],
        )
    }
}

impl TrioSteps {
    /// Whether exactly one task can run, unobserved. The `owner` of the wait does not count, because
    /// its step may close the wait.
    #[inline]
    pub(super) fn is_due(&self, owner: &Bound<'_, PyAny>) -> PyResult<bool> {
        let (py, queue) = (owner.py(), self.run_queue.bind(owner.py()));
        Ok(queue.len()? == 1 && !self.instruments.is_truthy(py)? && !queue.get_item(0)?.is(owner))
    }

    /// Suspends or requeues a task that has yielded `trap`. Returns `false`, and changes nothing, if
    /// Trio has more than that to do.
    #[inline]
    fn conclude<'py>(&self, task: &Bound<'py, PyAny>, trap: &Bound<'py, PyAny>) -> PyResult<bool> {
        let py = task.py();
        if self.instruments.is_truthy(py)? {
            return Ok(false);
        }
        if trap.is_exact_instance(self.sleep.bind(py)) && !self.is_interrupted(task)? {
            increment(task, intern!(py, "_cancel_points"))?;
            let abort = trap.getattr(intern!(py, "abort_func"))?;
            task.setattr(intern!(py, "_abort_func"), abort)?;
        } else if trap.is(&self.checkpoint) {
            (self.runner).call_method1(py, intern!(py, "reschedule"), (task,))?;
        } else {
            return Ok(false);
        }
        increment(task, intern!(py, "_schedule_points")).map(|()| true)
    }

    /// Whether a cancellation or Ctrl-C may end the task's sleep at once.
    #[inline]
    fn is_interrupted(&self, task: &Bound<'_, PyAny>) -> PyResult<bool> {
        let py = task.py();
        let has_ctrl_c = self.runner.bind(py).getattr(intern!(py, "ki_pending"))?;
        Ok(has_ctrl_c.is_truthy()? || is_cancelled(&cancel_status(task)?)?)
    }
}

/// What a step has yielded or raised. A Python function that raised it again would add a frame to
/// its traceback.
#[pyclass(frozen, module = "ztransport._ztransport")]
struct StepOutcome(Guarded<Option<Outcome>>);

#[pymethods]
impl StepOutcome {
    /// Call ``first``, and then return or raise the outcome.
    fn __call__(&self, first: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        first.call0()?;
        let taken = self.0.with(Option::take);
        let taken = taken.map(|outcome| outcome.into_result(first.py()));
        taken.unwrap_or_else(|| Err(PyRuntimeError::new_err("this outcome was used before")))
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.0])
    }
}

/// Runs a task until it yields or ends.
#[inline]
fn resume<'py>(task: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let py = task.py();
    let send = take(task, intern!(py, "_next_send_fn"))?;
    let sent = take(task, intern!(py, "_next_send"))?;
    let context = task.getattr(intern!(py, "context"))?;
    let step = || context.call_method1(intern!(py, "run"), (send, sent));
    // PyO3 turns a task's `PanicException` back into a panic, which would abandon the whole run.
    catch_unwind(AssertUnwindSafe(step)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        Err(PanicException::new_err(text.unwrap_or_default()))
    })
}

#[inline]
fn take<'py>(task: &Bound<'py, PyAny>, name: &Bound<'py, PyString>) -> PyResult<Bound<'py, PyAny>> {
    let value = task.getattr(name)?;
    task.setattr(name, task.py().None()).map(|()| value)
}

#[inline]
fn increment<'py>(task: &Bound<'py, PyAny>, name: &Bound<'py, PyString>) -> PyResult<()> {
    task.setattr(name, task.getattr(name)?.extract::<i64>()? + 1)
}
