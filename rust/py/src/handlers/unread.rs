//! Pauses the queued requests of a caller that does not read its replies, to bound memory (W-59).
//!
//! The codecs admit no request of such a caller. But slow handlers let the admitted ones pile up
//! before the first replies exist: in the backlog, the task pool's queue and the handler threads'.
//! So each of these queues checks again before a request starts, and pauses its connection's lane.

use std::mem::take;

use pyo3::prelude::*;

use crate::handlers::backlog::Delayed;
use crate::handlers::pool::Workers;
use crate::handlers::threads::{Call, CallQueue, State};
use crate::handlers::workers::JobKey;
use crate::runtime::core::{Core, Engine};

impl Core {
    /// Removes the next entry of the backlog that may be delivered.
    pub(crate) fn pop_delayed(&mut self) -> Option<Delayed> {
        let backlog = &mut Workers::of(&mut self.workers).backlog;
        backlog.pop(|from| self.engine.must_pause_request(from))
    }

    /// Skips the async handlers' jobs that must wait.
    #[inline]
    pub(super) fn pause_jobs(&mut self) {
        Workers::of(&mut self.workers).scheduler.pause_while(|job| {
            matches!(job.key, Some(JobKey::Call((from, _))) if self.engine.must_pause_request(from))
        });
    }

    /// Removes the next call that a handler thread may start.
    pub(crate) fn pop_call(&mut self, state: &mut State) -> Option<Call> {
        state.calls.pause_while(|call| {
            let message = call.message.get();
            let must_wait =
                !message.is_one_way() && self.engine.must_pause_request(message.envelope.from);
            if must_wait {
                self.workers().paused_for_threads.insert(message.node());
            }
            must_wait
        });
        state.calls.pop()
    }
}

/// Resumes all paused requests if one of their callers has caught up or gone. Those of the others
/// are paused again when their turn comes.
pub(crate) fn resume(engine: &Bound<'_, Engine>) -> PyResult<()> {
    let (py, own) = (engine.py(), engine.get());
    let nodes = own.with(py, |core| {
        core.engine.take_may_resume_requests().then(|| {
            let workers = core.workers();
            workers.backlog.resume();
            workers.scheduler.resume();
            take(&mut workers.paused_for_threads)
        })
    })?;
    for node in nodes.into_iter().flatten() {
        let queue = own.with_node(py, node, |node| {
            Some(node.call_queue.as_ref()?.clone_ref(py))
        })?;
        if let Some(queue) = queue.flatten() {
            queue.bind(py).cast::<CallQueue>()?.get().resume(py)?;
        }
    }
    Ok(())
}
