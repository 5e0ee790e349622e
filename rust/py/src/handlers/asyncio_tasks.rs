//! Creates and ends the pool's asyncio tasks.
//!
//! If tasks cannot be reused, as after a handler has set a context variable, each request pays for
//! all of this.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::gc::{self, Visit, Visited};
use crate::handlers::task::Step;
use crate::handlers::watch::Watch;
use crate::handlers::workers::Worker;

/// Creates and ends the handler tasks of one asyncio loop.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct AsyncioTasks {
    event_loop: Py<PyAny>,
    /// `work(worker)` returns the coroutine of a task.
    work: Py<PyAny>,
    /// `create_in(coroutine, context)` creates a task that runs in that very context.
    create_in: Py<PyAny>,
    current_task: Py<PyAny>,
    /// The worker of each task. It also keeps the tasks alive, which asyncio does not.
    workers: Py<PyDict>,
    /// The done callback that ends a task which is cancelled before its first step.
    forget: Py<PyAny>,
}

#[pymethods]
impl AsyncioTasks {
    #[new]
    #[pyo3(signature = (event_loop, *, work, create_in, current_task, workers, forget))]
    fn new(
        event_loop: Py<PyAny>,
        work: Py<PyAny>,
        create_in: Py<PyAny>,
        current_task: Py<PyAny>,
        workers: Py<PyDict>,
        forget: Py<PyAny>,
    ) -> AsyncioTasks {
        AsyncioTasks {
            event_loop,
            work,
            create_in,
            current_task,
            workers,
            forget,
        }
    }

    /// Create the task of a worker, in ``context`` or else in a copy of the current one.
    fn spawn(&self, worker: &Bound<'_, Worker>, context: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = worker.py();
        let coroutine = self.work.bind(py).call1((worker,))?;
        let task = match context.is_none() {
            true => {
                (self.event_loop.bind(py)).call_method1(intern!(py, "create_task"), (coroutine,))?
            }
            false => self.create_in.bind(py).call1((coroutine, context))?,
        };
        // An eager task has started already.
        if worker.get().progress()?.is_new() {
            task.call_method1(intern!(py, "add_done_callback"), (&self.forget,))?;
            self.workers.bind(py).set_item(&task, worker)?;
            worker.get().progress()?.task = Some(task.unbind());
        }
        Ok(())
    }

    /// Like `Worker.attach`, followed by `Worker.advance`. The task must then call `end`.
    fn start<'py>(&self, worker: &Bound<'py, Worker>, watch: Option<Py<Watch>>) -> Step<'py> {
        let (py, own) = (worker.py(), worker.get());
        let spawned = own.progress()?.task.take();
        let task = if let Some(task) = spawned {
            // That saves running the callback in a later loop iteration.
            task.call_method1(py, intern!(py, "remove_done_callback"), (&self.forget,))?;
            task
        } else {
            let task = self.current_task.call1(py, (&self.event_loop,))?;
            self.workers.bind(py).set_item(&task, worker)?;
            task
        };
        own.attach(task.clone_ref(py), task, watch)?;
        Worker::advance(worker, py.None().bind(py))
    }

    /// Like `Worker.end`, for a task that has started.
    fn end(&self, worker: &Bound<'_, Worker>) -> PyResult<()> {
        let (py, own) = (worker.py(), worker.get());
        let task = own.progress()?.task.take();
        if let Some(task) = task {
            self.workers.bind(py).del_item(task)?;
        }
        own.end(py)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[
                &self.event_loop,
                &self.work,
                &self.create_in,
                &self.current_task,
                &self.workers,
                &self.forget,
            ],
        )
    }
}
