//! The lock that lets application threads use an engine while its event loop sleeps.

use crate::{Atomic, Futex};

const UNLOCKED: usize = 0;

/// The values of `Lock::loop_state`, which says whether the event loop is waiting for the lock.
/// With `NEXT` the loop has priority, and other threads may not take the lock.
const NOT_WAITING: u32 = 0;
const WAITING: u32 = 1;
const NEXT: u32 = 2;

/// Returns a non-zero id that is unique among running threads: the address of a thread-local.
#[inline]
#[must_use]
pub fn this_thread() -> usize {
    thread_local!(static HERE: u8 = const { 0 });
    HERE.with(|here| std::ptr::from_ref(here) as usize)
}

/// A lock that starves neither the application threads nor the event loop.
///
/// The loop yields to the threads that are already waiting when it arrives, since a busy loop would
/// otherwise take the lock straight back. Once later threads have overtaken it, it gets priority:
/// without the GIL, a few busy threads are enough for one of them to be waiting at all times.
///
/// The methods take the caller's id from [`this_thread`]. Those that may block also take a function
/// that runs the blocking call, so that the caller can release the GIL around it.
#[derive(Default)]
pub struct Lock<W, T> {
    holder: T,
    loop_thread: T,
    waiting_threads: W,
    loop_state: W,
    /// Counts the releases that had waiters. A waiter reads it before it tries the lock and sleeps
    /// only while it is unchanged, so it cannot miss a release in between.
    releases: W,
}

impl<W: Futex, T: Atomic<usize>> Lock<W, T> {
    /// Acquires the lock for the event loop, unless the loop already holds it.
    pub fn acquire_for_loop(&self, thread: usize, block: impl Fn(&(dyn Fn() + Sync))) {
        self.loop_thread.store(thread);
        self.loop_state.store(WAITING);
        let (arrived, threads_ahead) = (self.releases.load(), self.waiting_threads.load());
        self.wait_until(block, || {
            let is_overtaken = self.releases.load().wrapping_sub(arrived) > threads_ahead;
            if is_overtaken {
                self.loop_state.store(NEXT);
            }
            let may_take = is_overtaken || self.waiting_threads.load() == 0;
            self.is_held_by(thread) || (may_take && self.try_take(thread))
        });
        self.loop_state.store(NOT_WAITING);
    }

    /// Acquires the lock for an application thread.
    #[inline]
    pub fn acquire_for_application(&self, thread: usize, block: impl Fn(&(dyn Fn() + Sync))) {
        let try_take = || self.loop_state.load() != NEXT && self.try_take(thread);
        if !try_take() {
            self.waiting_threads.add(1);
            self.wait_until(block, try_take);
            self.waiting_threads.add(-1);
        }
    }

    /// Releases the lock.
    #[inline]
    pub fn release(&self) {
        self.holder.store(UNLOCKED);
        if self.waiting_threads.load() > 0 || self.loop_state.load() != NOT_WAITING {
            self.releases.add(1);
            self.releases.wake();
        }
    }

    /// Whether `thread` holds the lock.
    #[inline]
    pub fn is_held_by(&self, thread: usize) -> bool {
        self.holder.load() == thread
    }

    /// Whether `thread` runs the event loop.
    #[inline]
    pub fn is_loop(&self, thread: usize) -> bool {
        self.loop_thread.load() == thread
    }

    #[inline]
    fn try_take(&self, thread: usize) -> bool {
        self.holder.replace_if(UNLOCKED, thread)
    }

    #[inline(never)]
    fn wait_until(&self, block: impl Fn(&(dyn Fn() + Sync)), has_taken: impl Fn() -> bool) {
        loop {
            let seen = self.releases.load();
            if has_taken() {
                return;
            }
            block(&|| self.releases.wait(seen, None));
        }
    }
}
