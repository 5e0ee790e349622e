//! Wakes an event loop from another thread without releasing the GIL.
//!
//! Python's own system calls release the GIL. The loop would then take over after each short job of
//! a worker thread, and pay for an iteration and a write each time. This way, it runs only when the
//! thread blocks or the interpreter switches threads, and finds a whole batch.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use pyo3::prelude::*;
use rustix::event::{EventfdFlags, eventfd};

/// A descriptor that is readable between `set` and `clear`. Neither releases the GIL.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Wakeup(OwnedFd);

#[pymethods]
impl Wakeup {
    #[new]
    fn new() -> io::Result<Wakeup> {
        let flags = EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC;
        Ok(Wakeup(eventfd(0, flags)?))
    }

    fn fileno(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    fn set(&self) {
        // The write fails only if the eventfd's counter is full, and then it is readable anyway.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    fn clear(&self) {
        // The read fails only if the eventfd was not set.
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }
}
