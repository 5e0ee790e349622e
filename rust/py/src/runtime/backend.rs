//! The calls into an event loop, in their Trio and asyncio forms.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::call::PyCallArgs;
use pyo3::exceptions::PyException;
use pyo3::exceptions::asyncio::InvalidStateError;
use pyo3::intern;
use pyo3::prelude::*;

use crate::errors;
use crate::runtime::guarded::Guarded;
use crate::runtime::guests::{Guests, Sleeper};

/// How much later than its cancel scope a call times out, here and at the peer. Whatever the rounding
/// of the clocks, the scope has expired by then, and the caller's checkpoint raises `Cancelled`.
const SCOPE_SLACK_SECONDS: f64 = 0.01;

/// The calls that make one loop different from the other.
enum Kind {
    Trio {
        current_task: Py<PyAny>,
        effective_deadline: Py<PyAny>,
        /// The cancel status last seen to be without a deadline.
        unbounded: Guarded<Option<Py<PyAny>>>,
        /// Makes of an abort function what a task yields to sleep. In safe mode, it makes of a
        /// waiter the iterator of an `await` that uses only public functions.
        trap: Py<PyAny>,
        is_safe_mode: bool,
        reschedule: Py<PyAny>,
        /// `Abort.SUCCEEDED`.
        aborted: Py<PyAny>,
    },
    Asyncio {
        create_future: Py<PyAny>,
        wake_flusher: Py<PyAny>,
    },
}

/// What the engine needs of the loop it lives in.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Host {
    kind: Kind,
    clock: Py<PyAny>,
    /// Lets other tasks run, and is where a cancellation is noticed: `await pause(engine)`.
    pub(crate) pause: Py<PyAny>,
    /// Starts a worker task: `spawn(worker, context)`.
    pub(crate) spawn: Py<PyAny>,
    /// Looks a name up: `resolve(engine, seed, host, port)`.
    pub(crate) resolve: Py<PyAny>,
    /// Has a method for each thing that is logged.
    log: Py<PyAny>,
    /// Calls a function in the loop soon, from any thread.
    soon: Py<PyAny>,
    /// Whether a turn of the engine is running.
    in_turn: AtomicBool,
    /// Set if other threads use the engine while the loop sleeps.
    guests: OnceLock<Guests>,
}

#[pymethods]
impl Host {
    #[staticmethod]
    #[pyo3(signature = (*, current_task, effective_deadline, pause, trap, is_safe_mode, reschedule, aborted, clock, spawn, resolve, log, soon))]
    #[expect(
        clippy::too_many_arguments,
        reason = "named in Python: one for each hook"
    )]
    fn trio(
        current_task: Py<PyAny>,
        effective_deadline: Py<PyAny>,
        pause: Py<PyAny>,
        trap: Py<PyAny>,
        is_safe_mode: bool,
        reschedule: Py<PyAny>,
        aborted: Py<PyAny>,
        clock: Py<PyAny>,
        spawn: Py<PyAny>,
        resolve: Py<PyAny>,
        log: Py<PyAny>,
        soon: Py<PyAny>,
    ) -> Host {
        let unbounded = Guarded::default();
        let kind = Kind::Trio {
            current_task,
            effective_deadline,
            unbounded,
            trap,
            is_safe_mode,
            reschedule,
            aborted,
        };
        Host {
            kind,
            clock,
            pause,
            spawn,
            resolve,
            log,
            soon,
            in_turn: AtomicBool::new(false),
            guests: OnceLock::new(),
        }
    }

    #[staticmethod]
    #[pyo3(signature = (*, create_future, wake_flusher, pause, clock, spawn, resolve, log, soon))]
    #[expect(
        clippy::too_many_arguments,
        reason = "named in Python: one for each hook"
    )]
    fn asyncio(
        create_future: Py<PyAny>,
        wake_flusher: Py<PyAny>,
        pause: Py<PyAny>,
        clock: Py<PyAny>,
        spawn: Py<PyAny>,
        resolve: Py<PyAny>,
        log: Py<PyAny>,
        soon: Py<PyAny>,
    ) -> Host {
        Host {
            kind: Kind::Asyncio {
                create_future,
                wake_flusher,
            },
            clock,
            pause,
            spawn,
            resolve,
            log,
            soon,
            in_turn: AtomicBool::new(false),
            guests: OnceLock::new(),
        }
    }
}

impl Host {
    pub(crate) fn admit(&self, guests: Guests) {
        self.guests.get_or_init(|| guests);
    }

    #[inline]
    pub(crate) fn guests(&self) -> Option<&Guests> {
        self.guests.get()
    }

    /// The same if the running thread is one of them. It must not call into the event loop.
    #[inline]
    pub(crate) fn as_guest(&self) -> Option<&Guests> {
        self.guests().filter(|guests| guests.lock().is_guest())
    }

    /// Completes the futures that guests have resumed.
    pub(crate) fn resume_deferred(&self, py: Python<'_>) -> PyResult<()> {
        let mut futures = self.guests().into_iter().flat_map(Guests::take_deferred);
        futures.try_for_each(|future| wake(future.bind(py)))
    }

    /// What is resumed later: the running task or thread, or a new future.
    pub(crate) fn sleeper(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match &self.kind {
            Kind::Trio { current_task, .. } => current_task.call0(py),
            Kind::Asyncio { .. } if self.as_guest().is_some() => {
                Ok(Py::new(py, Sleeper::new())?.into_any())
            }
            Kind::Asyncio { create_future, .. } => {
                if self.in_turn.load(Ordering::Relaxed) {
                    // A task that begins at once, or a handler that runs the loop: the flusher sees.
                    self.wake_flusher(py)?;
                }
                create_future.call0(py)
            }
        }
    }

    /// Notes that a turn begins or ends.
    pub(crate) fn set_in_turn(&self, in_turn: bool) {
        self.in_turn.store(in_turn, Ordering::Relaxed);
    }

    /// Whether sleepers are futures.
    #[inline]
    pub(crate) fn has_futures(&self) -> bool {
        matches!(self.kind, Kind::Asyncio { .. })
    }

    /// A number that no other living task has.
    pub(crate) fn task_id(&self, py: Python<'_>) -> PyResult<usize> {
        let task = match &self.kind {
            Kind::Trio { current_task, .. } => current_task.bind(py).call0()?,
            Kind::Asyncio { .. } => py.import("asyncio")?.call_method0("current_task")?,
        };
        Ok(task.as_ptr() as usize)
    }

    /// What awaits a waiter through Trio's public functions; none unless that is required.
    #[inline]
    pub(crate) fn public_sleep(&self) -> Option<&Py<PyAny>> {
        match &self.kind {
            Kind::Trio {
                trap,
                is_safe_mode: true,
                ..
            } => Some(trap),
            _ => None,
        }
    }

    /// The loop's clock, in seconds.
    pub(crate) fn now(&self, py: Python<'_>) -> PyResult<f64> {
        self.clock.call0(py)?.extract(py)
    }

    /// Seconds until `timeout` or until the deadline around the running task, whichever is less.
    #[inline]
    pub(crate) fn seconds_left(
        &self,
        task: &Bound<'_, PyAny>,
        timeout: Option<f64>,
    ) -> PyResult<f64> {
        let own = timeout.unwrap_or(f64::INFINITY);
        if own.is_nan() {
            let text = "timeout is a number of seconds, not nan";
            return Err(errors::configuration(task.py(), text));
        }
        let Kind::Trio {
            effective_deadline,
            unbounded,
            is_safe_mode,
            ..
        } = &self.kind
        else {
            return Ok(own);
        };
        let status = (!is_safe_mode).then(|| task.getattr(intern!(task.py(), "_cancel_status")));
        let status = status.and_then(Result::ok);
        if let Some(status) = &status
            && unbounded
                .lock()
                .as_ref()
                .is_some_and(|known| status.is(known))
        {
            return Ok(own);
        }
        self.seconds_left_in(effective_deadline.bind(task.py()), status, own)
    }

    fn seconds_left_in(
        &self,
        effective_deadline: &Bound<'_, PyAny>,
        status: Option<Bound<'_, PyAny>>,
        own: f64,
    ) -> PyResult<f64> {
        let ambient: f64 = effective_deadline.call0()?.extract()?;
        if ambient < f64::INFINITY {
            let left = ambient - self.now(effective_deadline.py())?;
            return Ok(own.min(left + SCOPE_SLACK_SECONDS));
        }
        self.set_unbounded(status.map(Bound::unbind));
        Ok(own)
    }

    /// Asking Trio for the deadline around a task costs more than the rest of a call. So a cancel
    /// status without one is remembered, by identity and until the next turn. If a deadline is set
    /// on it meanwhile, the wire carries the call's own; the scope still ends the call in time.
    fn set_unbounded(&self, status: Option<Py<PyAny>>) {
        if let Kind::Trio { unbounded, .. } = &self.kind {
            unbounded.with(|known| std::mem::replace(known, status));
        }
    }

    /// A turn begins: scopes may have changed since the last.
    pub(crate) fn forget_scopes(&self) {
        self.set_unbounded(None);
    }

    /// What the task that awaits a waiter yields to its loop.
    #[inline]
    pub(crate) fn suspend(
        &self,
        waiter: &Bound<'_, PyAny>,
        sleeper: &Py<PyAny>,
    ) -> PyResult<Py<PyAny>> {
        let py = waiter.py();
        match &self.kind {
            Kind::Trio { trap, .. } => trap.call1(py, (waiter,)),
            Kind::Asyncio { .. } => {
                // How asyncio tells an awaited future from one that was yielded by mistake.
                sleeper.setattr(py, intern!(py, "_asyncio_future_blocking"), true)?;
                Ok(sleeper.clone_ref(py))
            }
        }
    }

    /// Schedules a sleeping task.
    #[inline]
    pub(crate) fn resume(&self, sleeper: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = sleeper.py();
        match &self.kind {
            Kind::Trio {
                reschedule,
                is_safe_mode: true,
                ..
            } => reschedule.bind(py).call1((sleeper,)).map(drop),
            // The waiter has the outcome: nothing is sent, which is what costs least.
            Kind::Trio { reschedule, .. } => {
                (reschedule.bind(py).call1((sleeper, py.None()))).map(drop)
            }
            Kind::Asyncio { .. } => {
                let Some(guests) = self.guests() else {
                    return wake(sleeper);
                };
                match sleeper.cast_exact::<Sleeper>() {
                    Ok(thread) => thread.get().resume(guests),
                    Err(_) if guests.lock().is_guest() => guests.defer(sleeper.clone().unbind()),
                    Err(_) => wake(sleeper)?,
                }
                Ok(())
            }
        }
    }

    /// Schedules a flush under asyncio. Under Trio the flusher is a parked task, which the engine wakes.
    pub(crate) fn wake_flusher(&self, py: Python<'_>) -> PyResult<()> {
        match &self.kind {
            Kind::Asyncio { wake_flusher, .. } if self.as_guest().is_none() => {
                wake_flusher.call0(py).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Calls a function in the loop soon.
    ///
    /// # Errors
    /// The loop has ended.
    pub(crate) fn call_soon(&self, function: &Bound<'_, PyAny>) -> PyResult<()> {
        self.soon.call1(function.py(), (function,)).map(drop)
    }

    /// Calls a method of the log. Filters and handlers of logs are the program's own: what they raise
    /// is told as the interpreter tells it, and ends nothing.
    pub(crate) fn log<'py>(
        &self,
        py: Python<'py>,
        method: &str,
        arguments: impl PyCallArgs<'py>,
    ) -> PyResult<()> {
        let log = self.log.bind(py);
        let mut method = log.getattr(method)?;
        if self.as_guest().is_some() {
            let partial = py.import("functools")?.getattr("partial")?;
            method = partial.call1((&self.soon, method))?;
        }
        match method.call1(arguments) {
            Err(error) if error.is_instance_of::<PyException>(py) => {
                error.write_unraisable(py, Some(log));
                Ok(())
            }
            called => called.map(drop),
        }
    }

    /// What an abort function returns when nothing will be resumed any more.
    pub(crate) fn aborted(&self, py: Python<'_>) -> Py<PyAny> {
        match &self.kind {
            Kind::Trio { aborted, .. } => aborted.clone_ref(py),
            Kind::Asyncio { .. } => py.None(),
        }
    }
}

/// Completes a future unless a cancellation was faster. The outcome stays with the waiter: an error in
/// the future would hold the frames it goes through, and they hold the waiter and so the future.
fn wake(future: &Bound<'_, PyAny>) -> PyResult<()> {
    let py = future.py();
    match future.call_method1(intern!(py, "set_result"), (py.None(),)) {
        Err(error) if error.is_instance_of::<InvalidStateError>(py) => Ok(()),
        set => set.map(drop),
    }
}
