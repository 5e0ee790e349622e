//! What the threads of `ztransport.sync` call: they use the engine themselves while its loop sleeps.
//!
//! Signal handlers run only here, between two waits, where the lock is free and the loop polls. They
//! may raise, or call the engine in turn.

use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::dispatch;
use crate::handlers::drain::release;
use crate::handlers::message::Message;
use crate::handlers::outcome::refuse;
use crate::handlers::threads::{Call, CallQueue};
use crate::runtime::core::{Engine, Waiter};
use crate::runtime::guarded::Guarded;
use crate::runtime::guests::{Guests, Polling, Sleeper};
use crate::runtime::loop_lock::Held;
use crate::runtime::notifier::Bell;
use crate::runtime::shutdown;

/// How often a waiting main thread looks for signals. A signal interrupts its system call only if it
/// arrives in this thread, and during that call.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether Python runs signal handlers in this thread.
fn is_main_thread(py: Python<'_>) -> PyResult<bool> {
    let threading = py.import("threading")?;
    let main = threading.call_method0("main_thread")?.getattr("ident")?;
    main.eq(threading.call_method0("get_ident")?)
}

/// A thread's visit to the engine.
pub(crate) struct Visit<'a, 'py> {
    engine: &'a Bound<'py, Engine>,
    guests: &'a Guests,
    polling: Option<Polling<'a>>,
    held: Option<Held<'a>>,
    /// Cleared once a long wait has shown that this is not the main thread.
    may_get_signals: bool,
}

impl<'a, 'py> Visit<'a, 'py> {
    /// None if this thread cannot be a guest: it has to go through the loop.
    #[inline]
    pub(crate) fn begin(engine: &'a Bound<'py, Engine>) -> Option<Visit<'a, 'py>> {
        let guests = engine.get().host().guests()?;
        let is_admitted = engine.get().is_usable() && guests.lock().admits();
        is_admitted.then(|| Visit {
            engine,
            guests,
            polling: None,
            may_get_signals: true,
            held: Some(guests.lock().enter(engine.py())),
        })
    }

    /// Calls a method that does not wait. The loop writes its output, so that bursts are batched.
    #[inline]
    pub(crate) fn call(
        self,
        method: &Bound<'py, PyAny>,
        arguments: &Bound<'py, PyTuple>,
    ) -> PyResult<Py<PyAny>> {
        let result = method.call1(arguments);
        self.leave()?;
        result.map(Bound::unbind)
    }

    /// Calls a method that returns its result, or a waiter for it.
    pub(crate) fn wait_for(
        mut self,
        method: &Bound<'py, PyAny>,
        arguments: &Bound<'py, PyTuple>,
    ) -> PyResult<Py<PyAny>> {
        // Before the request is written: its reply would wake the loop.
        self.polling = self.guests.take_polling();
        let result = method.call1(arguments)?;
        let Ok(waiter) = result.cast::<Waiter>() else {
            return self.leave().map(|()| result.unbind());
        };
        self.sleep(waiter.get(), None)?;
        drop(self);
        waiter.get().unwrap()
    }

    /// Calls `take` until it returns something, and sleeps on `readable()` in between. Returns `None`
    /// after `seconds`.
    pub(crate) fn read(
        mut self,
        take: &Bound<'py, PyAny>,
        readable: &Bound<'py, PyAny>,
        seconds: Option<f64>,
    ) -> PyResult<Py<PyAny>> {
        let timeout = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            self.hold();
            let taken = take.call0();
            if !taken.as_ref().is_ok_and(PyAnyMethods::is_none) {
                self.leave()?;
                return taken.map(Bound::unbind);
            }
            let waiter = readable.call0()?.cast_into::<Waiter>()?;
            if !self.sleep(waiter.get(), deadline)? {
                return taken.map(Bound::unbind);
            }
        }
    }

    fn hold(&mut self) {
        if self.held.is_none() {
            self.held = Some(self.guests.lock().enter(self.engine.py()));
        }
    }

    #[inline]
    fn leave(self) -> PyResult<()> {
        let engine = self.engine;
        if engine.get().with(engine.py(), |core| core.is_flush_due)? {
            self.guests.wake_loop();
        }
        Ok(())
    }

    /// Waits until the waiter is resumed. If `deadline` or an exception comes first, it is withdrawn.
    fn sleep(&mut self, waiter: &Waiter, deadline: Option<Instant>) -> PyResult<bool> {
        let py = self.engine.py();
        let sleeper = waiter.guest(py).expect("a guest has made the waiter");
        if self.polling.is_none() {
            self.polling = self.guests.take_polling();
        }
        let resumed = self.run_until(sleeper, deadline);
        if !matches!(resumed, Ok(true)) && self.engine.get().is_usable() {
            self.hold();
            self.engine.get().abort(py, waiter.token())?;
            self.engine.get().flush_due(py)?;
        }
        resumed
    }

    fn run_until(&mut self, sleeper: &Sleeper, deadline: Option<Instant>) -> PyResult<bool> {
        self.engine.get().flush_due(self.engine.py())?;
        let mut signals_due = None;
        while !sleeper.is_resumed() {
            let now = Instant::now();
            if deadline.is_some_and(|deadline| now >= deadline) {
                return Ok(false);
            }
            let due =
                (self.may_get_signals).then(|| *signals_due.get_or_insert(now + SIGNAL_INTERVAL));
            let end = [deadline, due].into_iter().flatten().min();
            let left = end.map(|end| end.saturating_duration_since(now));
            if left != Some(Duration::ZERO) && self.block(sleeper, left)? {
                self.hold();
                if !dispatch::guest_turn(self.engine)? {
                    self.polling = None;
                    self.guests.wake_loop();
                }
            } else if !sleeper.is_resumed() {
                self.run_signal_handlers()?;
                signals_due = None;
            }
        }
        Ok(true)
    }

    #[cold]
    fn run_signal_handlers(&mut self) -> PyResult<()> {
        let py = self.engine.py();
        self.held = None;
        let was_polling = self.polling.take().is_some();
        py.check_signals()?;
        // A signal handler may have forked.
        self.engine.get().check_process(py)?;
        self.may_get_signals = is_main_thread(py)?;
        if was_polling {
            self.polling = self.guests.take_polling();
        }
        Ok(())
    }

    /// Releases the lock and blocks. Returns whether the engine has work for this thread.
    fn block(&mut self, sleeper: &Sleeper, timeout: Option<Duration>) -> PyResult<bool> {
        let (py, engine) = (self.engine.py(), self.engine.get());
        let spin_ns = match (&self.held, &self.polling) {
            (Some(_), Some(_)) => engine.with(py, |core| core.engine.spin_nanos())?,
            _ => None,
        };
        self.held = None;
        if let Some(bound_ns) = spin_ns {
            let (took_ns, found) = engine.spin_for(py, bound_ns);
            self.hold();
            engine.with(py, |core| core.engine.note_spin(took_ns, found))?;
            if found {
                return Ok(true);
            }
            self.held = None;
        }
        let polling = self.polling.as_ref();
        Ok(shutdown::detach(py, || sleeper.block(polling, timeout)))
    }
}

#[pymethods]
impl CallQueue {
    #[new]
    fn new(engine: Py<Engine>, shortage: Py<Bell>) -> CallQueue {
        CallQueue {
            engine,
            shortage,
            state: Guarded::default(),
        }
    }

    /// Waits for a call, and returns its handler and message; none when the queue is closed.
    fn next(&self, py: Python<'_>) -> PyResult<Option<(Py<PyAny>, Py<Message>)>> {
        let engine = self.engine.bind(py);
        let Some(mut visit) = Visit::begin(engine) else {
            return Ok(None);
        };
        visit.may_get_signals = false;
        loop {
            visit.hold();
            if let Some(call) = self.take(py)? {
                // The handler may block: the last one's reply must not wait for it.
                engine.get().flush_due(py)?;
                drop(visit);
                return Ok(Some((call.function, call.message)));
            }
            if self.state.lock().is_closed {
                return visit.leave().map(|()| None);
            }
            let waiter = Engine::park(engine, |_, _| {})?;
            self.state.lock().idle.push(waiter.clone_ref(py));
            visit.sleep(waiter.get(), None)?;
        }
    }

    /// The handler returned. Its reply is written when the thread asks for the next call.
    fn finish(&self, message: &Message, result: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = result.py();
        Visit::begin(self.engine.bind(py)).map_or(Ok(()), |_visit| {
            message.answer(result)?;
            release(py, message)
        })
    }

    /// The handler raised.
    fn fail(&self, message: &Message, error: Bound<'_, PyAny>) -> PyResult<()> {
        let py = error.py();
        Visit::begin(self.engine.bind(py)).map_or(Ok(()), |_visit| {
            refuse(message, error)?;
            release(py, message)
        })
    }

    /// Whether a message is a one-way message, which a drain counts.
    #[staticmethod]
    fn is_one_way(message: &Message) -> bool {
        message.request_key().is_none()
    }

    /// How many calls wait for a thread, and for how many seconds the oldest has.
    fn backlog(&self, py: Python<'_>) -> PyResult<(usize, f64)> {
        self.engine.get().with(py, |core| {
            let state = self.state.lock();
            let oldest = state.calls.iter().position(|call| call.is_wanted(core));
            oldest.map_or((0, 0.0), |oldest| {
                let waited = state.calls[oldest].since.elapsed();
                (state.calls.len() - oldest, waited.as_secs_f64())
            })
        })
    }

    /// Drops the waiting calls, and ends the threads once they are idle.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.engine.get().with(py, |core| {
            let mut state = self.state.lock();
            state.is_closed = true;
            core.wake(state.idle.iter().map(|thread| thread.get().token()));
            for key in state.calls.iter().filter_map(Call::key) {
                core.workers().for_threads.remove(&key);
            }
            let idle = std::mem::take(&mut state.idle);
            (idle, std::mem::take(&mut state.calls))
        })?;
        Ok(())
    }
}

impl CallQueue {
    /// The oldest call whose caller still waits.
    fn take(&self, py: Python<'_>) -> PyResult<Option<Call>> {
        while let Some(call) = self.state.with(|state| state.calls.pop_front()) {
            let is_wanted = self.engine.get().with(py, |core| {
                (call.key()).is_none_or(|key| core.workers().for_threads.remove(&key))
            })?;
            if is_wanted {
                return Ok(Some(call));
            }
        }
        Ok(None)
    }
}
