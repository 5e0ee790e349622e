//! Daemon threads that still run a loop when the interpreter ends. Python ends such a thread as soon as it
//! asks for the interpreter again, by unwinding its stack, which no frame of this module survives. So a
//! thread that comes here after that moment stays here until the process is gone.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pyo3::prelude::*;

/// How long the end of the interpreter waits for handlers in other threads.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long it waits in any case, where there were nodes: for threads in shorter calls.
const PAUSE: Duration = Duration::from_millis(5);

/// Whether the interpreter ends.
static ENDS: AtomicBool = AtomicBool::new(false);
/// Whether there was ever a turn.
static WAS_USED: AtomicBool = AtomicBool::new(false);
/// Threads that are in the middle of a turn or a spin.
static BUSY: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static IS_BUSY: Cell<bool> = const { Cell::new(false) };
    /// Whether this is the thread that ends the interpreter.
    static IS_LAST: Cell<bool> = const { Cell::new(false) };
}

/// A turn or a spin of this thread.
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

/// The interpreter ends: lets threads come to rest that are in the middle of something.
pub(crate) fn begin(py: Python<'_>) {
    if !WAS_USED.load(Ordering::Relaxed) {
        return;
    }
    IS_LAST.set(true);
    ENDS.store(true, Ordering::Relaxed);
    drop(Busy);
    let began = Instant::now();
    py.detach(|| std::thread::sleep(PAUSE));
    while BUSY.load(Ordering::Relaxed) > 0 && began.elapsed() < PATIENCE {
        py.detach(|| std::thread::sleep(Duration::from_millis(1)));
    }
}

/// Keeps a thread for ever once the interpreter ends, unless it is the one that ends it.
#[cold]
pub(crate) fn stay(py: Python<'_>) {
    if ENDS.load(Ordering::Relaxed) && !IS_LAST.get() {
        drop(Busy);
        py.detach(|| {
            loop {
                std::thread::park();
            }
        });
    }
}

/// Blocks with the interpreter released. If that has ended meanwhile, the thread stays here.
pub(crate) fn detach<T: Send>(py: Python<'_>, block: impl FnOnce() -> T + Send) -> T {
    py.detach(|| {
        let result = block();
        while has_begun() && !IS_LAST.get() {
            std::thread::park();
        }
        result
    })
}

/// Whether threads that come here are to be kept.
#[inline]
pub(crate) fn has_begun() -> bool {
    ENDS.load(Ordering::Relaxed)
}
