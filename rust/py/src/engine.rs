//! The methods by which an event loop drives its engine.

use std::mem::take;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::time::Instant;

use pyo3::prelude::*;
use ztransport_engine::{self as engine, EngineSettings, IdleStrategy};

use crate::runtime::backend::Host;
use crate::runtime::core::{Engine, Waiter};
use crate::runtime::shutdown::{self, Busy};
use crate::{dispatch, errors};

#[pymethods]
impl Engine {
    /// `spin_us` bounds every idle spin; 0 sleeps at once, and none spins only during ping-pong traffic.
    #[new]
    fn new(py: Python<'_>, host: Py<Host>, spin_us: Option<u32>) -> PyResult<Engine> {
        let idle = match spin_us {
            None => IdleStrategy::Adaptive,
            Some(0) => IdleStrategy::Sleep,
            Some(max_us) => IdleStrategy::Spin { max_us },
        };
        let made = engine::Engine::new(EngineSettings { idle });
        let made = made.map_err(|failure| errors::failure(py, &failure, None))?;
        Ok(Engine::around(made, host))
    }

    /// The descriptor that is readable whenever `turn` has work.
    fn fileno(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }

    /// The descriptors of all sockets, for the child of a fork.
    fn sockets(&self) -> Vec<RawFd> {
        self.socket_descriptors()
    }

    /// Does everything that is ready. `True`: let others run, then call again without waiting.
    fn turn(slf: &Bound<'_, Self>) -> PyResult<bool> {
        dispatch::turn(slf)
    }

    /// Writes what calls outside of a turn have queued.
    fn flush(slf: &Bound<'_, Self>) -> PyResult<()> {
        let is_in_turn = slf.get().with(slf.py(), |core| {
            if core.batch.is_some() {
                core.engine.flush();
                core.send_budget.end();
            }
            core.batch.is_none()
        })?;
        match is_in_turn {
            true => dispatch::refuse_nested(slf),
            false => Ok(()),
        }
    }

    /// Parks the task that flushes until there is something to flush.
    fn park_flusher(slf: &Bound<'_, Self>) -> PyResult<Py<Waiter>> {
        Engine::park(slf, |core, token| core.flusher = Some(token))
    }

    /// Whether a spin makes sense now.
    fn may_spin(&self, py: Python<'_>) -> PyResult<bool> {
        self.with(py, |core| core.engine.spin_nanos().is_some())
    }

    /// Whether work came during a bounded spin of at most `seconds_max`; at once `False` unless
    /// spinning makes sense now.
    #[pyo3(signature = (seconds_max = f64::INFINITY))]
    fn spin(&self, py: Python<'_>, seconds_max: f64) -> PyResult<bool> {
        // After a fork there is nothing to look for, and nobody to tell.
        let Ok(Some(bound_ns)) = self.with(py, |core| core.engine.spin_nanos()) else {
            return Ok(false);
        };
        let _busy = Busy::new();
        let bound_ns = (seconds_max * 1e9).min(bound_ns as f64) as u64;
        let began = Instant::now();
        let descriptor = self.descriptor.as_fd();
        let found = py.detach(|| engine::spin(descriptor, bound_ns));
        let took_ns = began.elapsed().as_nanos() as u64;
        self.with(py, |core| core.engine.note_spin(took_ns, found))?;
        Ok(found)
    }

    /// The child of a fork counts it, so that engines from before it refuse to work there.
    #[staticmethod]
    fn forked() {
        Engine::count_fork();
    }

    /// The interpreter ends: threads that still run a loop come to rest first.
    #[staticmethod]
    fn end_threads(py: Python<'_>) {
        shutdown::begin(py);
    }

    /// Ends what was forgotten while the engine could not be used.
    fn let_go(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, |core| self.end_forgotten(core))
    }

    /// Drops what the engine holds of Python; it is not used any more.
    fn clear(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, |core| {
            (
                core.engine.take_values(),
                take(&mut core.workers),
                take(&mut core.waiters),
                take(&mut core.early),
            )
        })?;
        Ok(())
    }
}
