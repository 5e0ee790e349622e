//! Shares one engine between its event loop and other threads: the lock, and the wake-ups of both
//! sides. [`schedule`] decides in which order tasks and threads get handler calls.
//!
//! The event loop holds a [`Lock`] except while it sleeps. Any other thread, an *application
//! thread*, acquires the lock to call the engine, and blocks on a [`Sleeper`] if it must wait for a
//! result. One waiting thread polls the engine in place of the loop, so that its reply arrives
//! without a thread switch. [`Wakeups`] grants that role, and wakes the loop for work that
//! application threads leave to it.
//!
//! The algorithms reach the system only through this crate's traits, which the tests replace in
//! order to check the interleavings with loom.
//!
//! Here an application thread gets the lock once the loop releases it to sleep:
//!
//! ```
//! use std::sync::atomic::{AtomicU32, AtomicUsize};
//! use ztransport_handoff::{Lock, this_thread};
//!
//! let lock = Lock::<AtomicU32, AtomicUsize>::default();
//! // The Python binding releases the GIL around `block()`.
//! lock.acquire_for_loop(this_thread(), |block| block());
//! std::thread::scope(|scope| {
//!     scope.spawn(|| {
//!         lock.acquire_for_application(this_thread(), |block| block());
//!         assert!(lock.is_held_by(this_thread()) && !lock.is_loop(this_thread()));
//!         lock.release();
//!     });
//!     lock.release();
//! });
//! ```

#[cfg(not(target_os = "linux"))]
compile_error!("ztransport is Linux only: on macOS or Windows, use a Linux container");

mod linux;
mod lock;
pub mod schedule;
mod sleep;

use std::time::Duration;

pub use linux::Descriptors;
pub use lock::{Lock, this_thread};
pub use sleep::{Polling, Sleeper, Wakeups};

/// An atomic integer. All operations are sequentially consistent.
pub trait Atomic<T>: Default + Sync {
    /// Reads the value.
    fn load(&self) -> T;
    /// Writes the value.
    fn store(&self, value: T);
    /// Writes the value, and returns the previous one.
    fn swap(&self, value: T) -> T;
    /// Compare-and-swap: writes `new` if the value is `old`, and returns whether it did.
    fn replace_if(&self, old: T, new: T) -> bool;
}

/// An atomic integer that threads can wait on.
pub trait Futex: Atomic<u32> {
    /// Adds to the value, wrapping around.
    fn add(&self, change: i32);
    /// Blocks if the value is `seen`, until a wake-up, a signal or the timeout.
    fn wait(&self, seen: u32, timeout: Option<Duration>);
    /// Wakes all threads that wait.
    fn wake(&self);
}

/// The level-triggered events that two threads block on: the event loop's, and an application
/// thread that polls the engine in its place while it waits for a result.
pub trait Events {
    /// Sets or clears the event that makes the event loop poll the engine.
    fn set_loop_event(&self, is_set: bool);
    /// Sets whether the engine's descriptor wakes the event loop.
    fn set_loop_watching(&self, is_watching: bool);
    /// Interrupts the current [`poll`](Events::poll), or the next one if none is running.
    fn interrupt_poll(&self);
    /// Blocks until the engine has work, `interrupt_poll` is called, a signal arrives or the
    /// timeout passes. Returns whether the engine has work.
    fn poll(&self, timeout: Option<Duration>) -> bool;
}
