//! The methods that a handler thread of `ztransport.sync` calls: wait for a call, and reply.

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::blocking::ThreadAccess;
use crate::gc::{self, Visit, Visited};
use crate::handlers::message::Message;
use crate::handlers::outcome::reply_with_error;
use crate::handlers::threads::{Call, CallQueue};
use crate::runtime::core::{Core, Engine};
use crate::runtime::guarded::Guarded;
use crate::runtime::node::NodeCore;
use crate::runtime::notifier::Notifier;

#[pymethods]
impl CallQueue {
    #[new]
    fn new(
        py: Python<'_>,
        node: &NodeCore,
        shortage: Py<Notifier>,
        contention: Py<Notifier>,
    ) -> PyResult<Py<CallQueue>> {
        let queue = CallQueue {
            engine: node.engine.clone_ref(py),
            shortage,
            contention,
            state: Guarded::default(),
        };
        let queue = Py::new(py, queue)?;
        let _former = node.engine.get().with_node(py, node.key, |node| {
            node.call_queue.replace(queue.clone_ref(py).into_any())
        })?;
        Ok(queue)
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
                return access.end().map(|()| None);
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
            let replied = message.reply_with(result);
            self.end(py, message).and(replied)
        })
    }

    /// Reply with the fault for a handler's exception.
    fn fail(&self, message: &Message, error: Bound<'_, PyAny>) -> PyResult<()> {
        let py = error.py();
        ThreadAccess::begin(self.engine.bind(py)).map_or(Ok(()), |_access| {
            let replied = reply_with_error(message, error);
            self.end(py, message).and(replied)
        })
    }

    /// Let the next message of this one's sender and subject start, though its handler runs.
    fn end_turn(&self, py: Python<'_>, message: &Message) -> PyResult<()> {
        self.state.lock().end_turn(message);
        self.resume(py)
    }

    /// Return the handler, subject and waited seconds of each message that is next in turn.
    fn turn_waits(&self, py: Python<'_>) -> Vec<(Py<PyAny>, Py<PyString>, f64)> {
        let describe = |call: &Call| {
            let subject = call.message.get().subject.clone_ref(py);
            let waited = call.since.elapsed().as_secs_f64();
            (call.function.clone_ref(py), subject, waited)
        };
        self.state.lock().turns.oldest().map(describe).collect()
    }

    /// The number of threads that wait for a call.
    #[getter]
    fn idle_count(&self) -> usize {
        self.state.lock().idle.len()
    }

    /// Return how many calls need a thread, and the seconds that the oldest has waited.
    fn backlog(&self, py: Python<'_>) -> PyResult<(usize, f64)> {
        // No thread is started for a cancelled call, so it must end here, or a drain would wait.
        let remove = |core: &mut Core| self.state.lock().remove_cancelled(core);
        let _cancelled = self.engine.get().with(py, remove)?;
        let state = self.state.lock();
        let oldest = state.calls.iter().map(|call| call.since).min();
        let waited = oldest.map_or(0.0, |oldest| oldest.elapsed().as_secs_f64());
        // A message that has just got its turn wakes no idle thread: its predecessor's takes it.
        Ok((
            state.calls.ready_len().saturating_sub(state.idle.len()),
            waited,
        ))
    }

    /// Refuse the queued calls, and end the handler threads once they are idle.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.stop(py)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[&self.engine, &self.shortage, &self.contention, &self.state],
        )
    }
}

impl CallQueue {
    /// Removes and returns the next queued call that has not been cancelled. Peers take turns with
    /// each call.
    fn take(&self, py: Python<'_>) -> PyResult<Option<Call>> {
        let pop = |core: &mut Core| {
            let call = core.pop_call(&mut self.state.lock())?;
            let is_wanted =
                (call.key()).is_none_or(|key| core.workers().for_threads.remove(key).is_some());
            if !is_wanted {
                core.count_cancelled(call.message.get());
            }
            Some((call, is_wanted))
        };
        while let Some((call, is_wanted)) = self.engine.get().with(py, pop)? {
            if is_wanted {
                let mut state = self.state.lock();
                state.calls.rotate();
                state.begin_turn(&call);
                return Ok(Some(call));
            }
            self.end(py, call.message.get())?;
        }
        Ok(None)
    }

    fn end(&self, py: Python<'_>, message: &Message) -> PyResult<()> {
        self.state.lock().end_turn(message);
        (self.engine.get()).with(py, |core| core.end_message(py, message))
    }
}
