//! What a task of the pool calls: it takes a job, reports the outcome, and asks for the next.

use pyo3::prelude::*;
use pyo3::{IntoPyObjectExt, intern};

use crate::handlers::drain::release;
use crate::handlers::outcome::{refuse, sole_error};
use crate::handlers::pool::{Start, Taken};
use crate::handlers::workers::{Job, Worker, cancelled_fault, closed_fault};
use crate::runtime::core::Core;
use crate::runtime::node::NodeCore;

#[pymethods]
impl Worker {
    /// The task has begun and can be cancelled with `cancel`. Returns what `woken` does.
    fn start(slf: &Bound<'_, Self>, cancel: Py<PyAny>) -> PyResult<Option<Py<PyAny>>> {
        slf.get().state.lock().cancel = Some(cancel);
        Worker::woken(slf)
    }

    /// Takes the oldest job for which a task was woken; none: the task should end.
    ///
    /// A job is a handler, its argument, and the context to run it in unless the task's own will do.
    fn woken(slf: &Bound<'_, Self>) -> PyResult<Option<Py<PyAny>>> {
        let (py, own) = (slf.py(), slf.get());
        match (own.engine.get()).with(py, |core| core.workers().take_assigned(slf))? {
            Some(Taken::Wanted(start, _replaced)) => own.accept(py, start, None).map(Some),
            Some(Taken::Cancelled(start)) => {
                start.job.refuse(py, &cancelled_fault()).map(|()| None)
            }
            None => Ok(None),
        }
    }

    /// The handler returned.
    fn finish(&self, result: &Bound<'_, PyAny>) -> PyResult<()> {
        match self.take_job(result.py())? {
            Some(Job::Message(message)) => {
                let answered = message.get().answer(result);
                release(result.py(), message.get()).and(answered)
            }
            Some(Job::Stream(stream)) => stream.finish(result.py()),
            None => Ok(()),
        }
    }

    /// The handler raised.
    fn fail(&self, py: Python<'_>, error: Bound<'_, PyAny>) -> PyResult<()> {
        match self.take_job(py)? {
            Some(Job::Message(message)) => {
                let refused = refuse(message.get(), error);
                release(py, message.get()).and(refused)
            }
            Some(Job::Stream(stream)) => stream.fail(&sole_error(error)?),
            None => Ok(()),
        }
    }

    /// The next job, or a waiter after which to call `woken`; none: the task should end.
    fn next(slf: &Bound<'_, Self>) -> PyResult<Option<Py<PyAny>>> {
        let (py, own) = (slf.py(), slf.get());
        let engine = own.engine.get();
        // The next handler must neither be cancelled with the last one nor see what that has set.
        if own.state.lock().cancelled {
            return Ok(None);
        }
        let context = match own.context.is_here(py)? {
            true => None,
            // An asyncio task cannot change its context.
            false if engine.host().has_futures() => return Ok(None),
            false => Some(own.context.fresh(py)?),
        };
        let chain = |core: &mut Core| {
            let chained = core.workers().chain(slf)?;
            // The replies so far must not wait for a long chain.
            if core.engine.flush_overdue() {
                core.flush();
            }
            Some(chained)
        };
        if let Some((start, _replaced)) = engine.with(py, chain)? {
            return own.accept(py, start, context).map(Some);
        }
        let sleeper = engine.host().sleeper(py)?;
        if let Some(context) = context {
            // Trio lets a task have another context from its next step on.
            sleeper.setattr(py, intern!(py, "context"), context)?;
        }
        let waiter = engine.with(py, |core| core.park_idle(slf, sleeper))??;
        Ok(waiter.map(Py::into_any))
    }

    /// Whether the task is handling a one-way message of this node.
    fn has_one_way(&self, node: &NodeCore) -> bool {
        let is_one_way = |job: &Job| matches!(job, Job::Message(_)) && job.key().is_none();
        self.node == node.key && self.state.lock().job.as_ref().is_some_and(is_one_way)
    }

    /// The task is over. A job that it did not end is refused; one that it did not take waits again.
    pub(crate) fn end(&self, py: Python<'_>) -> PyResult<()> {
        if std::mem::replace(&mut self.state.lock().has_ended, true) {
            return Ok(());
        }
        let job = self.take_job(py)?;
        let given_up = self.state.lock().given_up;
        self.engine.get().with(py, |core| {
            core.end_task(self);
            if let Some(key) = given_up {
                core.free_place(key);
            }
        })?;
        // `cancel` leads to the task, whose last error may lead back here.
        let (cancelled, _) = self
            .state
            .with(|state| (state.cancelled, state.cancel.take()));
        let chosen = if cancelled {
            cancelled_fault()
        } else {
            closed_fault()
        };
        job.map_or(Ok(()), |job| job.refuse(py, &chosen))
    }
}

impl Worker {
    /// Makes a job this task's own, and returns it as Python gets it.
    #[inline]
    fn accept<'py>(
        &self,
        py: Python<'py>,
        start: Start,
        fresh: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Py<PyAny>> {
        let begun = start.handler.call_context.as_ref();
        let context = begun.map(|context| context.bind(py).clone()).or(fresh);
        let job = (&start.handler.function, start.job.argument(py), context).into_py_any(py);
        self.state.lock().job = Some(start.job);
        job
    }

    fn take_job(&self, py: Python<'_>) -> PyResult<Option<Job>> {
        let job = self.state.lock().job.take();
        if let Some(key) = job.as_ref().and_then(Job::key) {
            (self.engine.get()).with(py, |core| core.workers().running.remove(&key))?;
        }
        Ok(job)
    }
}
