//! The lock that lets other threads use an engine while its event loop sleeps.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};

use pyo3::prelude::*;
use rustix::thread::futex;

use crate::runtime::shutdown;

/// The loop holds it except while it waits for I/O. Another thread holds it for one call, and
/// usually does not release the GIL meanwhile, so threads rarely wait for each other.
#[pyclass(frozen, module = "ztransport._ztransport")]
#[derive(Default)]
pub(crate) struct LoopLock {
    /// The thread that holds it, or 0.
    holder: AtomicUsize,
    loop_thread: AtomicUsize,
    waiting_guests: AtomicUsize,
    is_loop_waiting: AtomicBool,
    /// The futex that waiting threads sleep on.
    releases: AtomicU32,
}

/// The lock, held by a guest: a thread other than the loop's.
pub(crate) struct Held<'a>(&'a LoopLock);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

#[pymethods]
impl LoopLock {
    #[new]
    fn new() -> LoopLock {
        LoopLock::default()
    }

    /// Takes the lock for the loop. Waiting guests go first, or a busy loop would starve them.
    fn acquire(&self, py: Python<'_>) {
        self.loop_thread.store(this_thread(), SeqCst);
        self.is_loop_waiting.store(true, SeqCst);
        loop {
            let seen = self.releases.load(SeqCst);
            if self.is_held() || (self.waiting_guests.load(SeqCst) == 0 && self.try_take()) {
                break;
            }
            self.sleep(py, seen);
        }
        self.is_loop_waiting.store(false, SeqCst);
    }

    #[inline]
    fn release(&self) {
        self.holder.store(0, SeqCst);
        if self.waiting_guests.load(SeqCst) > 0 || self.is_loop_waiting.load(SeqCst) {
            self.releases.fetch_add(1, SeqCst);
            futex::wake(&self.releases, futex::Flags::PRIVATE, u32::MAX >> 1).ok();
        }
    }

    /// Whether this thread holds the lock as a guest.
    #[inline]
    pub(crate) fn is_guest(&self) -> bool {
        self.is_held() && self.loop_thread.load(SeqCst) != this_thread()
    }

    /// Whether this thread may take the lock as a guest. Green threads may not: they all run in the
    /// loop's thread.
    #[inline]
    pub(crate) fn admits(&self) -> bool {
        !self.is_held() && self.loop_thread.load(SeqCst) != this_thread()
    }
}

impl LoopLock {
    #[inline]
    pub(crate) fn is_held(&self) -> bool {
        self.holder.load(SeqCst) == this_thread()
    }

    /// Takes the lock as a guest. It is not interruptible: the loop holds it only for one pass.
    #[inline]
    pub(crate) fn enter(&self, py: Python<'_>) -> Held<'_> {
        if !self.try_take() {
            self.wait(py);
        }
        Held(self)
    }

    #[cold]
    fn wait(&self, py: Python<'_>) {
        self.waiting_guests.fetch_add(1, SeqCst);
        loop {
            let seen = self.releases.load(SeqCst);
            if self.try_take() {
                break;
            }
            self.sleep(py, seen);
        }
        self.waiting_guests.fetch_sub(1, SeqCst);
    }

    #[inline]
    fn try_take(&self) -> bool {
        let taken = (self.holder).compare_exchange(0, this_thread(), SeqCst, SeqCst);
        taken.is_ok()
    }

    fn sleep(&self, py: Python<'_>, seen: u32) {
        shutdown::detach(py, || {
            futex::wait(&self.releases, futex::Flags::PRIVATE, seen, None).ok()
        });
    }
}

/// A number no other living thread has: the address of something of its own.
#[inline]
pub(crate) fn this_thread() -> usize {
    thread_local!(static HERE: u8 = const { 0 });
    HERE.with(|here| std::ptr::from_ref(here) as usize)
}
