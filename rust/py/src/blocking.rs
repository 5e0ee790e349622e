//! Direct use of the engine by the application threads of `ztransport.sync`.
//!
//! An *application thread* is any thread other than the event loop's. Handing each call to the loop
//! would cost two thread switches, so the thread takes the loop lock and calls the engine itself.
//! If it must wait for an outcome, it releases the lock and blocks. One waiting thread at a time
//! polls the engine in place of the loop, and so reads its own reply.
//! `runtime::application_threads` describes the wake-up protocol.
//!
//! Signal handlers run between two such waits, or in Python code that runs `unlocked`. In both
//! cases the lock is free and the loop polls again. They may therefore raise an exception or call
//! the engine.

use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyTuple};

use crate::dispatch;
use crate::handlers::inbox::Inbox;
use crate::peer::fault;
use crate::runtime::application_threads::{ApplicationThreads, Polling, Sleeper};
use crate::runtime::core::{Engine, Waiter};
use crate::runtime::interpreter_exit;
use crate::runtime::loop_lock::LoopGuard;
use crate::stream::state::StreamCore;

/// How often a blocked main thread wakes up to run Python's signal handlers. A signal interrupts
/// the wait only if it is delivered to this very thread, and during the system call.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether this is Python's main thread, the only one that runs signal handlers.
fn is_main_thread(py: Python<'_>) -> PyResult<bool> {
    let threading = py.import("threading")?;
    let main = threading.call_method0("main_thread")?.getattr("ident")?;
    main.eq(threading.call_method0("get_ident")?)
}

fn deadline_after(seconds: Option<f64>) -> Option<Instant> {
    let timeout = Duration::try_from_secs_f64(seconds?).ok()?;
    Instant::now().checked_add(timeout)
}

/// Undoes the last read of a stream or subscription, which returned `taken`: one item or a list.
pub(crate) fn put_back(source: &Bound<'_, PyAny>, taken: &Bound<'_, PyAny>) -> PyResult<()> {
    let py = source.py();
    let items = (taken.cast::<PyList>().cloned()).or_else(|_| PyList::new(py, [taken]))?;
    if let Ok(inbox) = source.cast::<Inbox>() {
        return inbox.get().put_back(py, &Vec::from_iter(items));
    }
    let stream = source.cast::<StreamCore>()?.get();
    let chunks: Vec<Py<PyBytes>> = items.extract()?;
    stream.state.with(|state| {
        if state.ledger.put_back(chunks.len()) {
            for chunk in chunks.into_iter().rev() {
                state.chunks.push_front(chunk);
            }
        }
    });
    stream.wake_reader(py)
}

/// Access to the engine for one blocking call from a thread other than the event loop's. It holds
/// the lock shared with the event loop, except while the thread is blocked.
pub(crate) struct ThreadAccess<'a, 'py> {
    engine: &'a Bound<'py, Engine>,
    application_threads: &'a ApplicationThreads,
    polling: Option<Polling<'a>>,
    held: Option<LoopGuard<'a>>,
    /// False once the thread is known not to be the main thread, so that it stops checking for
    /// signals.
    pub(crate) may_get_signals: bool,
}

impl<'a, 'py> ThreadAccess<'a, 'py> {
    /// Takes the loop lock. Returns `None` if this thread may not use the engine directly, and must
    /// submit its call to the event loop instead.
    #[inline]
    pub(crate) fn begin(engine: &'a Bound<'py, Engine>) -> Option<ThreadAccess<'a, 'py>> {
        let application_threads = engine.get().backend().application_threads()?;
        let is_admitted = engine.get().is_usable() && application_threads.lock().admits();
        is_admitted.then(|| ThreadAccess {
            engine,
            application_threads,
            polling: None,
            may_get_signals: true,
            held: Some(application_threads.enter(engine.py())),
        })
    }

    /// Calls a non-blocking method of the binding.
    #[inline]
    pub(crate) fn call(
        self,
        method: &Bound<'py, PyAny>,
        arguments: &Bound<'py, PyTuple>,
    ) -> PyResult<Py<PyAny>> {
        let result = method.call1(arguments);
        self.end()?;
        result.map(Bound::unbind)
    }

    /// Calls a method that returns either its result or a [`Waiter`], and blocks until the waiter
    /// has the result. Returns Python's `None` if `seconds` pass first.
    pub(crate) fn wait_for(
        mut self,
        method: &Bound<'py, PyAny>,
        arguments: &Bound<'py, PyTuple>,
        seconds: Option<f64>,
    ) -> PyResult<Py<PyAny>> {
        // Take over polling the engine from the event loop before the request is written. Otherwise
        // a fast reply would wake the event loop instead of this thread.
        self.polling = self.application_threads.take_polling();
        let result = method.call1(arguments)?;
        let Ok(waiter) = result.cast::<Waiter>() else {
            return self.end().map(|()| result.unbind());
        };
        if !self.sleep(waiter.get(), deadline_after(seconds))? {
            return Ok(method.py().None());
        }
        drop(self);
        fault::raised(method.py(), waiter.get().unwrap(method.py())?)
    }

    /// Calls the Python function `take` until it returns an item. After each empty result, blocks
    /// on the waiter that `readable()` returns. Returns Python's `None` if `seconds` pass first.
    pub(crate) fn read(
        mut self,
        take: &Bound<'py, PyAny>,
        readable: &Bound<'py, PyAny>,
        seconds: Option<f64>,
    ) -> PyResult<Py<PyAny>> {
        let deadline = deadline_after(seconds);
        loop {
            self.hold();
            let taken = take.call0();
            if !taken.as_ref().is_ok_and(PyAnyMethods::is_none) {
                self.end()?;
                return taken.map(Bound::unbind);
            }
            let waiter = readable.call0()?.cast_into::<Waiter>()?;
            if !self.sleep(waiter.get(), deadline)? {
                return taken.map(Bound::unbind);
            }
        }
    }

    pub(crate) fn hold(&mut self) {
        if self.held.is_none() {
            self.held = Some(self.application_threads.enter(self.engine.py()));
        }
    }

    /// Ends this thread's use of the engine. The event loop writes the call's output, so that a
    /// burst of calls shares one write. If this thread will probably block next, it writes that
    /// itself.
    #[inline]
    pub(crate) fn end(self) -> PyResult<()> {
        self.engine.get().with(self.engine.py(), |core| {
            if core.is_flush_due {
                match core.thread_pacer.is_due() {
                    true => core.flush(),
                    false => self.application_threads.request_flush(),
                }
            }
        })
    }

    /// Writes the queued output before this thread blocks, so that the event loop need not wake up.
    fn flush_before_wait(&self) -> PyResult<()> {
        self.engine.get().with(self.engine.py(), |core| {
            core.thread_pacer.note_wait();
            if core.is_flush_due {
                // The request that the event loop flush is withdrawn before the write, because the
                // write may let the loop's thread run, which would wake up for nothing.
                if !dispatch::needs_loop(core) {
                    self.application_threads.withdraw_flush();
                }
                core.flush();
            }
        })
    }

    /// Blocks until the waiter is resumed, and returns whether it was. If `deadline` passes or a
    /// signal handler raises first, the awaited operation is cancelled.
    pub(crate) fn sleep(&mut self, waiter: &Waiter, deadline: Option<Instant>) -> PyResult<bool> {
        let py = self.engine.py();
        let sleeper = waiter
            .thread_sleeper(py)
            .expect("an application thread has created the waiter");
        if self.polling.is_none() {
            self.polling = self.application_threads.take_polling();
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
        self.flush_before_wait()?;
        let mut signals_due = None;
        while !sleeper.is_resumed() {
            let now = Instant::now();
            if deadline.is_some_and(|deadline| now >= deadline) {
                return Ok(false);
            }
            let due =
                (self.may_get_signals).then(|| *signals_due.get_or_insert(now + SIGNAL_INTERVAL));
            let end = [deadline, due].into_iter().flatten().min();
            let timeout = end.map(|end| end.saturating_duration_since(now));
            if timeout != Some(Duration::ZERO) && self.block(sleeper, timeout)? {
                self.hold();
                let turn = || dispatch::application_thread_turn(self.engine);
                if !self.application_threads.in_turn(turn)? {
                    self.polling = None;
                    self.application_threads.wake_loop();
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
        // A Python signal handler may have forked the process, and the child must not go on using
        // the engine.
        self.engine.get().check_process(py)?;
        self.may_get_signals = is_main_thread(py)?;
        if was_polling {
            self.polling = self.application_threads.take_polling();
        }
        Ok(())
    }

    /// Releases the lock shared with the event loop and blocks, after busy polling if the idle
    /// strategy allows it. Returns whether the engine has work, which this thread must then process
    /// in the event loop's place.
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
        Ok(interpreter_exit::detach(py, || {
            sleeper.block(polling, timeout)
        }))
    }
}
