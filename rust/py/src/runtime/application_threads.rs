//! Wake-ups between an event loop and the application threads that share its engine.
//!
//! An *application thread* is a thread other than the event loop's, which uses the engine under the
//! loop lock (see `loop_lock`). Either side may produce something that the other waits for:
//!
//! - **Waking a thread.** A thread that waits for a reply or a message blocks on its own
//!   [`Sleeper`]. Whichever thread delivers the outcome resumes that sleeper. A resume that comes
//!   before the thread blocks is not lost, because the sleeper's state records it.
//! - **Polling.** The first thread to wait takes over the engine's descriptor ([`Polling`]), and
//!   the event loop stops watching it. That thread runs the turns itself, so its reply arrives
//!   without a thread switch. Other threads sleep on a futex. When the poller is done, the event
//!   loop watches the descriptor again.
//! - **Waking the loop.** A thread defers some work to the event loop: flushing output, events that
//!   need Python code, and completing asyncio futures, which are not thread-safe. It sets a
//!   level-triggered event, which the loop clears at the start of its next turn. Both happen under
//!   the lock, so no wake-up is lost. A thread that flushes the output before the loop has run
//!   clears the event again, unless it was also set for other work.
//!
//! The atomic steps are in `ztransport_handoff`, whose tests check their interleavings with loom.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use ztransport_handoff::{self as handoff, Descriptors, Events, Wakeups, this_thread};

use crate::gc::{self, Traverse, Visit, Visited};
use crate::runtime::forks;
use crate::runtime::guarded::Guarded;
use crate::runtime::loop_lock::{LoopGuard, LoopLock};
use crate::unlocked::{self, Releasable};

/// The exclusive right of an application thread to poll the engine's descriptor in place of the
/// event loop.
pub(crate) struct Polling<'a> {
    right: handoff::Polling<'a, AtomicU32, Descriptors>,
    poller: &'a AtomicUsize,
}

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.poller.store(0, Relaxed);
    }
}

/// The state that an event loop shares with the application threads that use its engine.
pub(crate) struct ApplicationThreads {
    lock: Py<LoopLock>,
    wakeups: Wakeups<AtomicU32, Descriptors>,
    /// The thread that currently polls the engine in place of the event loop ([`Polling`]), or 0.
    poller: AtomicUsize,
    /// Whether the loop lock's holder is delivering events. `while_released` then keeps the lock.
    is_in_turn: AtomicBool,
    this: Weak<ApplicationThreads>,
    /// Futures whose waiters were resumed by application threads. Only the event loop's thread may
    /// complete them.
    futures: Guarded<Vec<Py<PyAny>>>,
}

impl Traverse for ApplicationThreads {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        gc::report(visit, &[&self.lock, &self.futures])
    }
}

impl ApplicationThreads {
    pub(crate) fn new(
        lock: Py<LoopLock>,
        engine: Arc<OwnedFd>,
    ) -> io::Result<Arc<ApplicationThreads>> {
        let wakeups = Wakeups::new(Descriptors::new(engine)?);
        Ok(Arc::new_cyclic(|this| ApplicationThreads {
            lock,
            wakeups,
            poller: AtomicUsize::new(0),
            is_in_turn: AtomicBool::new(false),
            this: Weak::clone(this),
            futures: Guarded::default(),
        }))
    }

    /// Takes the loop lock for an application thread.
    #[inline]
    pub(crate) fn enter(&self, py: Python<'_>) -> LoopGuard<'_> {
        unlocked::note_lock(&self.this);
        self.lock().enter(py)
    }

    /// Runs `turn`, which delivers the engine's events, in the thread that holds the loop lock. The
    /// lock stays held throughout, even if a finalizer runs code that would release it.
    pub(crate) fn in_turn<T>(&self, turn: impl FnOnce() -> T) -> T {
        self.is_in_turn.store(true, Relaxed);
        let result = turn();
        self.is_in_turn.store(false, Relaxed);
        result
    }

    #[inline]
    pub(crate) fn lock(&self) -> &LoopLock {
        self.lock.get()
    }

    pub(crate) fn descriptors(&self) -> &Descriptors {
        self.wakeups.events()
    }

    /// Makes the event loop poll the engine and deliver its events. The caller must hold the
    /// `LoopLock`.
    #[inline]
    pub(crate) fn wake_loop(&self) {
        debug_assert!(self.lock().is_held());
        self.wakeups.wake_loop();
    }

    /// Makes the event loop flush the output. The caller must hold the `LoopLock`.
    #[inline]
    pub(crate) fn request_flush(&self) {
        self.wakeups.request_flush();
    }

    /// Undoes `request_flush`, because the caller writes the output itself. The event loop sleeps
    /// on unless it was also woken for other work.
    pub(crate) fn withdraw_flush(&self) {
        self.wakeups.withdraw_flush();
    }

    /// Queues a future for the event loop to complete, and wakes the loop.
    pub(crate) fn defer(&self, future: Py<PyAny>) {
        self.futures.lock().push(future);
        self.wake_loop();
    }

    /// Clears the event loop's wake-up before it polls the engine, and returns the asyncio futures
    /// that other threads have deferred to it.
    pub(crate) fn take_deferred(&self) -> Vec<Py<PyAny>> {
        self.wakeups.begin_turn();
        std::mem::take(&mut self.futures.lock())
    }

    /// Takes over polling from the event loop. Returns `None` if another thread already polls.
    pub(crate) fn take_polling(&self) -> Option<Polling<'_>> {
        let (right, poller) = (self.wakeups.take_polling()?, &self.poller);
        poller.store(this_thread(), Relaxed);
        Some(Polling { right, poller })
    }
}

impl Releasable for ApplicationThreads {
    fn while_released(&self, py: Python<'_>, act: &mut dyn FnMut()) {
        if !self.lock().is_application_thread() || self.is_in_turn.load(Relaxed) {
            return act();
        }
        // A thread that polls the engine hands that back to the event loop while `act` runs. It
        // also clears `poller`, so that a nested call from a signal handler does not resume polling
        // early.
        let is_poller = self.poller.load(Relaxed) == this_thread();
        if is_poller {
            self.poller.store(0, Relaxed);
            self.descriptors().set_loop_watching(true);
        }
        let forks = forks::count();
        self.lock().release();
        act();
        // If `act` has forked, the child does not take the lock again, because its holder may be a
        // thread that does not exist there.
        if forks != forks::count() {
            return;
        }
        unlocked::note_lock(&self.this);
        self.lock().take(py);
        if is_poller {
            self.poller.store(this_thread(), Relaxed);
            self.descriptors().set_loop_watching(false);
        }
    }
}

/// One blocking wait of an application thread. It takes the place of the future that an asyncio
/// task would await.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Sleeper {
    wait: handoff::Sleeper<AtomicU32>,
    thread: usize,
}

#[pymethods]
impl Sleeper {
    /// Mirrors `Future.cancelled`. It is always false, because a thread that gives up removes its
    /// waiter at once.
    #[staticmethod]
    fn cancelled() -> bool {
        false
    }
}

impl Sleeper {
    pub(crate) fn new() -> Sleeper {
        Sleeper {
            wait: handoff::Sleeper::default(),
            thread: this_thread(),
        }
    }

    /// Whether this sleeper belongs to the current thread.
    pub(crate) fn is_own(&self) -> bool {
        self.thread == this_thread()
    }

    pub(crate) fn is_resumed(&self) -> bool {
        self.wait.is_resumed()
    }

    pub(crate) fn resume(&self, application_threads: &ApplicationThreads) {
        self.wait.resume(&application_threads.wakeups);
    }

    /// Blocks until the sleeper is resumed, a signal arrives, `timeout` passes or, with `polling`,
    /// the engine has work. Returns whether the engine has work.
    pub(crate) fn block(&self, polling: Option<&Polling<'_>>, timeout: Option<Duration>) -> bool {
        self.wait
            .block(polling.map(|polling| &polling.right), timeout)
    }
}
