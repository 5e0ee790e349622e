//! The methods that a pooled task calls to run async handlers: take a handler call (job), report
//! its outcome, and get the next.

use pyo3::prelude::*;
use pyo3::{IntoPyObjectExt, intern};

use crate::handlers::outcome::{reply_with_error, sole_error};
use crate::handlers::pool::Taken;
use crate::handlers::workers::{Job, PendingJob, Worker, cancelled_fault, closed_fault};
use crate::runtime::node::NodeCore;

#[pymethods]
impl Worker {
    /// Register the function that cancels this new task, and take a call as `woken` does.
    fn start(slf: &Bound<'_, Self>, cancel: Py<PyAny>) -> PyResult<Option<Py<PyAny>>> {
        slf.get().state.lock().cancel = Some(cancel);
        Worker::woken(slf)
    }

    /// Take the oldest handler call that a task was woken for; `None` if this task must end.
    ///
    /// A call is a handler, its argument, and the context to run it in (`None` for the task's own).
    fn woken(slf: &Bound<'_, Self>) -> PyResult<Option<Py<PyAny>>> {
        let (py, own) = (slf.py(), slf.get());
        match (own.engine.get()).with(py, |core| core.take_assigned(slf))? {
            Some(Taken::Wanted(pending, _replaced)) => own.accept(py, pending, None).map(Some),
            Some(Taken::Cancelled(pending)) => {
                pending.job.refuse(py, &cancelled_fault()).map(|()| None)
            }
            None => Ok(None),
        }
    }

    /// Complete the task's current request or stream with its handler's return value.
    fn finish(&self, result: &Bound<'_, PyAny>) -> PyResult<()> {
        match self.take_job(result.py())? {
            Some(Job::Message(message)) => message.get().reply_with(result),
            Some(Job::Stream(stream)) => stream.finish(result.py()),
            None => Ok(()),
        }
    }

    /// Complete the task's current request or stream with its handler's exception.
    fn fail(&self, py: Python<'_>, error: Bound<'_, PyAny>) -> PyResult<()> {
        match self.take_job(py)? {
            Some(Job::Message(message)) => reply_with_error(message.get(), error),
            Some(Job::Stream(stream)) => stream.fail(&sole_error(error)?),
            None => Ok(()),
        }
    }

    /// Return the next handler call, a waiter to await before `woken`, or `None` to end.
    fn next(slf: &Bound<'_, Self>) -> PyResult<Option<Py<PyAny>>> {
        let (py, own) = (slf.py(), slf.get());
        let engine = own.engine.get();
        // A task that was cancelled is not reused, so that its cancellation cannot hit the next
        // handler. The next handler must also not see context variables that the last one has set,
        // which is checked below.
        if own.state.lock().cancelled {
            return Ok(None);
        }
        let context = match own.context.is_here(py)? {
            true => None,
            // The last handler has set a context variable, and an asyncio task cannot switch to a
            // fresh context, so this task ends.
            false if engine.backend().has_futures() => return Ok(None),
            false => Some(own.context.fresh(py)?),
        };
        if let Some((pending, _replaced)) = engine.with(py, |core| core.chain(slf))? {
            return own.accept(py, pending, context).map(Some);
        }
        let sleeper = engine.backend().sleeper(py)?;
        if let Some(context) = context {
            // Trio enters a task's new `context` at its next step, which is when it wakes up.
            sleeper.setattr(py, intern!(py, "context"), context)?;
        }
        let waiter = engine.with(py, |core| core.park_idle(slf, sleeper))??;
        Ok(waiter.map(Py::into_any))
    }

    /// Return the message or stream of this node that the task is handling, or `None`.
    fn call_of<'py>(&self, py: Python<'py>, node: &NodeCore) -> Option<Bound<'py, PyAny>> {
        self.call(py).filter(|_| self.node == node.key)
    }

    /// Record that the task has ended.
    ///
    /// A handler call that it did not complete gets a fault; one it never took is queued again.
    pub(crate) fn end(&self, py: Python<'_>) -> PyResult<()> {
        if std::mem::replace(&mut self.state.lock().has_ended, true) {
            return Ok(());
        }
        let (job, cancelled_job) =
            (self.state).with(|state| (state.job.take(), state.cancelled_job));
        let key = job.as_ref().map(Job::key);
        let _references = self.engine.get().with(py, |core| {
            if let Some(key) = cancelled_job {
                core.reply_cancelled(key);
            }
            if let Some(job) = &job {
                core.end_task_excuse(self.node, || job.argument(py));
            }
            (key.map(|key| core.end_job(key)), core.end_task(self))
        })?;
        // Drop the stored `cancel` callback to break a reference cycle: it refers to the task,
        // whose last exception may refer to this `Worker`.
        let (cancelled, _) = self
            .state
            .with(|state| (state.cancelled && !state.is_stopped, state.cancel.take()));
        let chosen = if cancelled {
            cancelled_fault()
        } else {
            closed_fault()
        };
        job.map_or(Ok(()), |job| job.refuse(py, &chosen))
    }
}

impl Worker {
    /// Records `pending` as the handler call that this task runs, and returns it to Python as
    /// (handler, argument, context).
    #[inline]
    fn accept<'py>(
        &self,
        py: Python<'py>,
        pending: PendingJob,
        fresh: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Py<PyAny>> {
        let begun = pending.handler.call_context.as_ref();
        let context = begun.map(|context| context.bind(py).clone()).or(fresh);
        let job = (&pending.handler.function, pending.job.argument(py), context).into_py_any(py);
        self.state.lock().job = Some(pending.job);
        job
    }

    /// Takes the call whose handler has returned or raised, and frees its place in the pool.
    #[inline]
    fn take_job(&self, py: Python<'_>) -> PyResult<Option<Job>> {
        let Some(job) = self.state.lock().job.take() else {
            return Ok(None);
        };
        let key = job.key();
        let _reference = self.engine.get().with(py, |core| {
            core.end_task_excuse(self.node, || job.argument(py));
            job.end(py, core);
            core.end_job(key)
        })?;
        Ok(Some(job))
    }
}
