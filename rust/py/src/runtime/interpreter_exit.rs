//! Parks daemon threads that still use an engine when the interpreter exits.
//!
//! During finalization, CPython before 3.14 ends a daemon thread as soon as it tries to take the
//! GIL. It does so by unwinding the thread's stack, which the Rust frames of this extension do not
//! survive. So once exit has begun, a thread that enters the binding is parked until the process
//! ends. A thread that is already below it, in a handler for example, is parked by
//! `interpreter_exit.c` when the unwinding reaches the first Rust frame.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;

/// Whether the interpreter is exiting.
static IS_EXITING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Whether this is the thread that runs the interpreter's exit, which must never be parked.
    static IS_EXITING_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Marks the interpreter as exiting.
pub(crate) fn begin() {
    IS_EXITING_THREAD.set(true);
    IS_EXITING.store(true, Ordering::Relaxed);
}

/// Parks the current thread forever if the interpreter is exiting, unless this thread runs the
/// exit.
#[cold]
pub(crate) fn park_if_exiting(py: Python<'_>) {
    if IS_EXITING.load(Ordering::Relaxed) && !IS_EXITING_THREAD.get() {
        py.detach(|| {
            loop {
                std::thread::park();
            }
        });
    }
}

/// Runs `block` with the GIL released. If the interpreter has begun to exit meanwhile, the thread
/// is parked forever instead of taking the GIL again.
pub(crate) fn detach<T: Send>(py: Python<'_>, block: impl FnOnce() -> T + Send) -> T {
    py.detach(|| {
        let result = block();
        while has_begun() && !IS_EXITING_THREAD.get() {
            std::thread::park();
        }
        result
    })
}

/// Whether the interpreter is exiting.
#[inline]
pub(crate) fn has_begun() -> bool {
    IS_EXITING.load(Ordering::Relaxed)
}
