//! The mutable state of a frozen Python object.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// A mutex that ignores poisoning. No Python code may run while it is locked: that could re-enter.
#[derive(Default)]
pub(crate) struct Guarded<T>(Mutex<T>);

impl<T> Guarded<T> {
    pub(crate) fn new(value: T) -> Guarded<T> {
        Guarded(Mutex::new(value))
    }

    /// For a single expression; longer uses go through [`with`](Guarded::with).
    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `act` under the lock. What it returns is dropped after unlocking.
    #[inline]
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut T) -> R) -> R {
        act(&mut self.lock())
    }
}
