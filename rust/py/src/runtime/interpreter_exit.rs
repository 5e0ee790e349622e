//! Parks daemon threads that still use an engine when the interpreter exits.
//!
//! During finalization, CPython terminates a daemon thread as soon as it tries to take the GIL. It
//! does so by unwinding the thread's stack, which the Rust frames of this extension do not survive.
//! So once exit has begun, a thread that enters the binding is parked until the process ends.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pyo3::prelude::*;

/// The longest time that interpreter exit waits for other threads to finish delivering an engine's
/// events or busy polling.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(1);
/// The time that interpreter exit always waits if an engine was used, so that other threads can
/// return from brief calls into the binding, which `BUSY` does not count.
const GRACE_PERIOD: Duration = Duration::from_millis(5);

/// Whether the interpreter is exiting.
static IS_EXITING: AtomicBool = AtomicBool::new(false);
/// Whether any engine has been polled in this process.
static WAS_USED: AtomicBool = AtomicBool::new(false);
/// The number of threads that are delivering an engine's events or busy polling.
static BUSY: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static IS_BUSY: Cell<bool> = const { Cell::new(false) };
    /// Whether this is the thread that runs the interpreter's exit, which must never be parked.
    static IS_EXITING_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// A guard that counts the current thread as delivering an engine's events or busy polling.
/// Interpreter exit waits for such threads.
pub(crate) struct Busy;

impl Busy {
    pub(crate) fn new() -> Busy {
        WAS_USED.store(true, Ordering::Relaxed);
        if !IS_BUSY.replace(true) {
            BUSY.fetch_add(1, Ordering::Relaxed);
        }
        Busy
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        if IS_BUSY.replace(false) {
            BUSY.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Marks the interpreter as exiting, and waits until the other threads that are polling an engine
/// have finished or are parked.
pub(crate) fn begin(py: Python<'_>) {
    if !WAS_USED.load(Ordering::Relaxed) {
        return;
    }
    IS_EXITING_THREAD.set(true);
    IS_EXITING.store(true, Ordering::Relaxed);
    drop(Busy);
    let began = Instant::now();
    py.detach(|| std::thread::sleep(GRACE_PERIOD));
    while BUSY.load(Ordering::Relaxed) > 0 && began.elapsed() < BUSY_WAIT_MAX {
        py.detach(|| std::thread::sleep(Duration::from_millis(1)));
    }
}

/// Parks the current thread forever if the interpreter is exiting, unless this thread runs the
/// exit.
#[cold]
pub(crate) fn park_if_exiting(py: Python<'_>) {
    if IS_EXITING.load(Ordering::Relaxed) && !IS_EXITING_THREAD.get() {
        drop(Busy);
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
