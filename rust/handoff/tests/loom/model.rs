//! Futexes and events for loom, which reports a lost wake-up as a deadlock.

use std::time::Duration;

use loom::sync::{Condvar, Mutex, MutexGuard};
use ztransport_handoff::{Atomic, Events, Futex};

/// A value whose changes threads can wait for.
#[derive(Default)]
pub(crate) struct Monitor<T> {
    value: Mutex<T>,
    changed: Condvar,
}

impl<T> Monitor<T> {
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.value.lock().expect("no thread has panicked")
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut T)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }

    pub(crate) fn wait_until(&self, is_ready: impl Fn(&T) -> bool) -> MutexGuard<'_, T> {
        let mut value = self.lock();
        while !is_ready(&value) {
            value = self.changed.wait(value).expect("no thread has panicked");
        }
        value
    }
}

/// Atomics are modelled by mutexes, because loom weakens sequentially consistent operations to
/// acquire and release.
impl<T: Copy + Default + Eq + Send> Atomic<T> for Monitor<T> {
    fn load(&self) -> T {
        *self.lock()
    }

    fn store(&self, value: T) {
        *self.lock() = value;
    }

    fn swap(&self, value: T) -> T {
        std::mem::replace(&mut self.lock(), value)
    }

    fn replace_if(&self, old: T, new: T) -> bool {
        let mut value = self.lock();
        let is_old = *value == old;
        if is_old {
            *value = new;
        }
        is_old
    }
}

pub(crate) type ModelFutex = Monitor<u32>;

impl Futex for ModelFutex {
    fn add(&self, change: i32) {
        let mut value = self.lock();
        *value = value.wrapping_add_signed(change);
    }

    fn wait(&self, seen: u32, _timeout: Option<Duration>) {
        let value = self.lock();
        if *value == seen {
            drop(self.changed.wait(value));
        }
    }

    fn wake(&self) {
        self.changed.notify_all();
    }
}

/// The state of the modelled descriptors, as epoll would report it.
#[derive(Default)]
pub(crate) struct Readiness {
    pub(crate) has_work: bool,
    pub(crate) is_loop_event_set: bool,
    pub(crate) is_loop_ignoring: bool,
    pub(crate) is_poll_interrupted: bool,
    /// Set when the test is over, to stop the event loop.
    pub(crate) is_stopped: bool,
}

impl Readiness {
    pub(crate) fn wakes_loop(&self) -> bool {
        self.is_loop_event_set || (self.has_work && !self.is_loop_ignoring)
    }
}

#[derive(Default)]
pub(crate) struct Epoll(pub(crate) Monitor<Readiness>);

impl Events for Epoll {
    fn set_loop_event(&self, is_set: bool) {
        self.0.change(|now| now.is_loop_event_set = is_set);
    }

    fn set_loop_watching(&self, is_watching: bool) {
        self.0.change(|now| {
            assert_eq!(
                now.is_loop_ignoring, is_watching,
                "two application threads poll"
            );
            now.is_loop_ignoring = !is_watching;
        });
    }

    fn interrupt_poll(&self) {
        self.0.change(|now| now.is_poll_interrupted = true);
    }

    fn poll(&self, _timeout: Option<Duration>) -> bool {
        let mut now = (self.0).wait_until(|now| now.has_work || now.is_poll_interrupted);
        now.is_poll_interrupted = false;
        now.has_work
    }
}
