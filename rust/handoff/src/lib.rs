//! How threads share one engine with its event loop: the lock, and the wake-ups of both sides.
//!
//! The loop holds a [`Lock`] except while it sleeps. Any other thread, a *guest*, takes it to call
//! the engine. A guest that must wait for an outcome blocks on its [`Sleeper`]. One such guest polls
//! the engine in place of the loop, so that its reply arrives without a switch of threads;
//! [`Wakeups`] hands that right out, and wakes the loop for the work that guests leave to it.
//!
//! The protocols reach the system only through the traits here, which the tests replace in
//! order to check all interleavings with loom.

mod linux;
mod lock;
mod sleep;

use std::time::Duration;

pub use linux::Descriptors;
pub use lock::{Lock, this_thread};
pub use sleep::{Polling, Sleeper, Wakeups};

/// An atomic number. All operations are sequentially consistent.
pub trait Atomic<T>: Default + Sync {
    /// Reads the value.
    fn load(&self) -> T;
    /// Writes the value.
    fn store(&self, value: T);
    /// Writes the value, and returns the former one.
    fn swap(&self, value: T) -> T;
    /// Writes `new` if the value is `old`, and returns whether it was.
    fn replace_if(&self, old: T, new: T) -> bool;
}

/// A futex: an atomic number that threads can wait on.
pub trait Word: Atomic<u32> {
    /// Adds to the value, wrapping around.
    fn add(&self, change: i32);
    /// Blocks if the value is `seen`, until a wake-up, a signal or the timeout.
    fn wait(&self, seen: u32, timeout: Option<Duration>);
    /// Wakes all threads that wait.
    fn wake(&self);
}

/// The level-triggered events that the loop and the polling guest block on.
pub trait Events {
    /// Sets or clears the event that makes the loop run a turn.
    fn set_loop_event(&self, is_set: bool);
    /// Sets whether work for the engine wakes the loop.
    fn set_loop_watching(&self, is_watching: bool);
    /// Ends the present or the next [`poll`](Events::poll).
    fn interrupt_poll(&self);
    /// Blocks until the engine has work, an interruption, a signal or the timeout. Returns whether
    /// the engine has work.
    fn poll(&self, timeout: Option<Duration>) -> bool;
}
