//! The threads other than the loop's that use an engine. Their protocol is in `ztransport_handoff`.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use pyo3::prelude::*;
use ztransport_handoff::{self as handoff, Descriptors, Wakeups, this_thread};

use crate::runtime::guarded::Guarded;
use crate::runtime::loop_lock::LoopLock;

/// The right to poll the engine's descriptor in place of the loop.
pub(crate) type Polling<'a> = handoff::Polling<'a, AtomicU32, Descriptors>;

/// What the loop and its guests share of one engine.
pub(crate) struct Guests {
    lock: Py<LoopLock>,
    wakeups: Wakeups<AtomicU32, Descriptors>,
    /// Futures that guests have resumed. Only the loop's thread may complete them.
    futures: Guarded<Vec<Py<PyAny>>>,
}

impl Guests {
    pub(crate) fn new(lock: Py<LoopLock>, engine: Arc<OwnedFd>) -> io::Result<Guests> {
        Ok(Guests {
            lock,
            wakeups: Wakeups::new(Descriptors::new(engine)?),
            futures: Guarded::default(),
        })
    }

    #[inline]
    pub(crate) fn lock(&self) -> &LoopLock {
        self.lock.get()
    }

    pub(crate) fn watched(&self) -> BorrowedFd<'_> {
        self.wakeups.events().watched()
    }

    /// Makes the loop run a turn. The caller holds the lock.
    #[inline]
    pub(crate) fn wake_loop(&self) {
        debug_assert!(self.lock().is_held());
        self.wakeups.wake_loop();
    }

    /// Has the loop complete a future.
    pub(crate) fn defer(&self, future: Py<PyAny>) {
        self.futures.lock().push(future);
        self.wake_loop();
    }

    /// The loop begins a turn. Returns the futures to complete.
    pub(crate) fn take_deferred(&self) -> Vec<Py<PyAny>> {
        self.wakeups.begin_turn();
        std::mem::take(&mut self.futures.lock())
    }

    /// Takes the polling over from the loop; none if another guest has.
    pub(crate) fn take_polling(&self) -> Option<Polling<'_>> {
        self.wakeups.take_polling()
    }
}

/// One wait of a guest: what a future is to a task.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Sleeper {
    wait: handoff::Sleeper<AtomicU32>,
    thread: usize,
}

#[pymethods]
impl Sleeper {
    /// As of a future. A guest that gives up withdraws its waiter at once.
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

    /// Whether it is the wait of the running thread.
    pub(crate) fn is_own(&self) -> bool {
        self.thread == this_thread()
    }

    pub(crate) fn is_resumed(&self) -> bool {
        self.wait.is_resumed()
    }

    pub(crate) fn resume(&self, guests: &Guests) {
        self.wait.resume(&guests.wakeups);
    }

    /// Blocks until something happens. Returns whether the engine has work.
    pub(crate) fn block(&self, polling: Option<&Polling<'_>>, timeout: Option<Duration>) -> bool {
        self.wait.block(polling, timeout)
    }
}
