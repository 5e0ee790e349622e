//! The lock that lets other threads use an engine while its event loop sleeps.
//!
//! The event loop of `ztransport.sync` holds this lock all the time, except while its selector
//! waits for I/O. An application thread, which is any other thread, takes it for one call and
//! releases it before it blocks or runs Python code (`crate::unlocked`). The holder counts as the
//! engine's owner, so the thread can call the same methods as a task, without a round trip through
//! the loop.
//!
//! Neither side can starve the other. The loop lets the threads that were already waiting go first,
//! and has priority once further ones have overtaken it (`ztransport_handoff::Lock`). A thread that
//! must wait for the lock releases the GIL, which the holder may need. With the GIL such waits are
//! rare, because a call usually does not release it.

use std::sync::atomic::{AtomicU32, AtomicUsize};

use pyo3::prelude::*;
use ztransport_handoff::{Lock, this_thread};

use crate::runtime::interpreter_exit;

/// The lock that an event loop releases while it sleeps, so that threads can use its engine.
#[pyclass(frozen, module = "ztransport._ztransport")]
#[derive(Default)]
pub(crate) struct LoopLock(Lock<AtomicU32, AtomicUsize>);

/// An application thread's hold on the loop lock, which is released on drop.
pub(crate) struct LoopGuard<'a>(&'a LoopLock);

impl Drop for LoopGuard<'_> {
    fn drop(&mut self) {
        // This thread may no longer hold the lock: code that runs `unlocked` does not take it again
        // after a panic or a fork.
        if self.0.is_held() {
            self.0.release();
        }
    }
}

#[pymethods]
impl LoopLock {
    #[new]
    fn new() -> LoopLock {
        LoopLock::default()
    }

    /// Take the lock for the event loop's thread.
    fn acquire(&self, py: Python<'_>) {
        (self.0).acquire_for_loop(this_thread(), |block| interpreter_exit::detach(py, block));
    }

    /// Release the lock.
    #[inline]
    pub(crate) fn release(&self) {
        self.0.release();
    }

    /// Return whether the current thread holds the lock and is not the event loop's.
    #[inline]
    pub(crate) fn is_application_thread(&self) -> bool {
        self.is_held() && !self.0.is_loop(this_thread())
    }

    /// Return whether the current thread may take the lock to call the engine directly.
    ///
    /// The holder may not, and neither may the event loop's thread, which green threads share.
    #[inline]
    pub(crate) fn admits(&self) -> bool {
        !self.is_held() && !self.0.is_loop(this_thread())
    }
}

impl LoopLock {
    #[inline]
    pub(crate) fn is_held(&self) -> bool {
        self.0.is_held_by(this_thread())
    }

    /// Takes the lock for an application thread. The wait is not interruptible, because the event
    /// loop holds the lock for only one iteration.
    #[inline]
    pub(crate) fn enter(&self, py: Python<'_>) -> LoopGuard<'_> {
        self.take(py);
        LoopGuard(self)
    }

    /// Takes the lock again for a thread that has released it but still has its [`LoopGuard`].
    #[inline]
    pub(crate) fn take(&self, py: Python<'_>) {
        (self.0)
            .acquire_for_application(this_thread(), |block| interpreter_exit::detach(py, block));
    }
}
