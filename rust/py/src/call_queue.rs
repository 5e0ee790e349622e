//! The methods that a handler thread of `ztransport.sync` calls: wait for a call, and reply.

use pyo3::prelude::*;

use crate::blocking::ThreadAccess;
use crate::handlers::drain::release;
use crate::handlers::message::Message;
use crate::handlers::outcome::reply_with_error;
use crate::handlers::threads::{Call, CallQueue};
use crate::runtime::core::Engine;
use crate::runtime::guarded::Guarded;
use crate::runtime::notifier::Notifier;

#[pymethods]
impl CallQueue {
    #[new]
    fn new(engine: Py<Engine>, shortage: Py<Notifier>) -> CallQueue {
        CallQueue {
            engine,
            shortage,
            state: Guarded::default(),
        }
    }

    /// Block until there is a call, and return its handler and message; `None` once closed.
    fn next(&self, py: Python<'_>) -> PyResult<Option<(Py<PyAny>, Py<Message>)>> {
        let engine = self.engine.bind(py);
        let Some(mut access) = ThreadAccess::begin(engine) else {
            return Ok(None);
        };
        access.may_get_signals = false;
        loop {
            access.hold();
            if let Some(call) = self.take(py)? {
                // Write the reply of this thread's previous handler now, because the handler that
                // it is about to run may block.
                engine.get().flush_due(py)?;
                drop(access);
                return Ok(Some((call.function, call.message)));
            }
            if self.state.lock().is_closed {
                return access.leave().map(|()| None);
            }
            let waiter = Engine::park(engine, |_, _| {})?;
            self.state.lock().idle.push(waiter.clone_ref(py));
            access.sleep(waiter.get(), None)?;
        }
    }

    /// Reply with a handler's return value. It is written when the thread next calls `next`.
    fn finish(&self, message: &Message, result: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = result.py();
        ThreadAccess::begin(self.engine.bind(py)).map_or(Ok(()), |_access| {
            message.reply_with(result)?;
            release(py, message)
        })
    }

    /// Reply with the fault for a handler's exception.
    fn fail(&self, message: &Message, error: Bound<'_, PyAny>) -> PyResult<()> {
        let py = error.py();
        ThreadAccess::begin(self.engine.bind(py)).map_or(Ok(()), |_access| {
            reply_with_error(message, error)?;
            release(py, message)
        })
    }

    /// Return whether a message is one-way, so that a graceful shutdown counts its handler.
    #[staticmethod]
    fn is_one_way(message: &Message) -> bool {
        message.request_key().is_none()
    }

    /// Return the number of queued calls, and the seconds that the oldest has waited.
    fn backlog(&self, py: Python<'_>) -> PyResult<(usize, f64)> {
        self.engine.get().with(py, |core| {
            let state = self.state.lock();
            let oldest = state.calls.iter().position(|call| call.is_wanted(core));
            oldest.map_or((0, 0.0), |oldest| {
                let waited = state.calls[oldest].since.elapsed();
                (state.calls.len() - oldest, waited.as_secs_f64())
            })
        })
    }

    /// Drop the queued calls, and end the handler threads once they are idle.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.engine.get().with(py, |core| {
            let mut state = self.state.lock();
            state.is_closed = true;
            core.wake(state.idle.iter().map(|thread| thread.get().token()));
            for key in state.calls.iter().filter_map(Call::key) {
                core.workers().for_threads.remove(&key);
            }
            let idle = std::mem::take(&mut state.idle);
            (idle, std::mem::take(&mut state.calls))
        })?;
        Ok(())
    }
}

impl CallQueue {
    /// Removes and returns the oldest queued call that has not been cancelled.
    fn take(&self, py: Python<'_>) -> PyResult<Option<Call>> {
        while let Some(call) = self.state.with(|state| state.calls.pop_front()) {
            let is_wanted = self.engine.get().with(py, |core| {
                (call.key()).is_none_or(|key| core.workers().for_threads.remove(&key))
            })?;
            if is_wanted {
                return Ok(Some(call));
            }
        }
        Ok(None)
    }
}
