//! Stops a node's handlers, when its drain times out or it closes.

use std::mem::take;
use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use ztransport_engine::NodeKey;

use crate::handlers::backlog::Delayed;
use crate::handlers::message::Received;
use crate::handlers::threads::CallQueue;
use crate::handlers::workers::{JobKey, stopped_fault};
use crate::runtime::core::{Core, Engine};

/// Refuses the node's queued and later work as safe to retry, and cancels its tasks, except those
/// that wait for the drain themselves. Threads cannot be cancelled, and stay counted.
pub(crate) fn stop(engine: &Bound<'_, Engine>, key: NodeKey) -> PyResult<()> {
    let (py, own) = (engine.py(), engine.get());
    let found = own.with_node(py, key, |node| {
        node.routes.is_stopped = true;
        let excused: Vec<_> = node
            .excused
            .iter()
            .map(|handler| handler.call.as_ptr())
            .collect();
        (take(&mut node.on_stop), node.call_queue.take(), excused)
    })?;
    let Some((callbacks, call_queue, excused)) = found else {
        return Ok(());
    };
    own.generation.fetch_add(1, Ordering::Relaxed);
    for callback in callbacks {
        callback.call0(py)?;
    }
    if let Some(queue) = call_queue {
        queue.bind(py).cast::<CallQueue>()?.get().stop(py)?;
    }
    refuse_queued(engine, key)?;
    for worker in own.with(py, |core| core.workers().tasks_of(py, key))? {
        let worker = worker.get();
        if !(worker.call(py)).is_some_and(|call| excused.contains(&call.as_ptr())) {
            worker.stop(py)?;
        }
    }
    Ok(())
}

fn refuse_queued(engine: &Bound<'_, Engine>, key: NodeKey) -> PyResult<()> {
    let (py, own) = (engine.py(), engine.get());
    let (mut jobs, delayed) = own.with(py, |core| core.workers().take_queued(key))?;
    for delayed in delayed {
        match delayed {
            Delayed::Message(message) => own.with(py, |core| core.refuse_received(&message))?,
            Delayed::Stream(pending) => jobs.push(pending),
            Delayed::Event(..) => {}
        }
    }
    (jobs.iter()).try_for_each(|pending| pending.refuse(py, stopped_fault()))
}

impl Core {
    fn refuse_received(&mut self, message: &Received) {
        let (node, envelope) = (message.peer_handle.get().node, &message.envelope);
        if let Some(id) = envelope.request {
            (self.workers()).unqueue(JobKey::Call((envelope.from, id)));
            self.fault((envelope.from, id), &stopped_fault());
        } else {
            let bytes = envelope.credit_bytes(&message.payload);
            (self.engine).release(envelope.from, envelope.number, 1, bytes);
            self.update_drain(node, |node| node.counters.abandoned += 1);
        }
        self.end_handler(node, envelope.request.is_none());
    }
}
