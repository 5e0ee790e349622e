//! The handlers of one-way messages that a graceful shutdown waits for.
//!
//! The engine knows when a request has ended. Of a one-way message it knows only that it was
//! delivered, so the binding counts those that are queued for a handler or running in one.

use pyo3::prelude::*;
use ztransport_engine::NodeKey;

use crate::handlers::message::Message;
use crate::routing::node::NodeEntry;
use crate::runtime::core::Core;

impl Core {
    /// A message is queued for a task or a thread. [`release`] or [`abandon`] must follow.
    #[inline]
    pub(crate) fn count_queued(&mut self, message: &Message) {
        if message.envelope.request.is_none() {
            self.update_drain(message.link.get().node, |node| node.counters.handling += 1);
        }
    }

    /// Applies a change to a node, and lets its drain wait or end accordingly.
    ///
    /// The connections stay open while handlers run, because these may still send to other peers.
    #[inline]
    pub(crate) fn update_drain(&mut self, key: NodeKey, change: impl FnOnce(&mut NodeEntry)) {
        let Some(node) = self.node(key) else { return };
        change(node);
        if !node.is_leaving {
            return;
        }
        let is_handling = node.counters.handling > 0;
        if node.is_drained() {
            let draining = std::mem::take(&mut node.draining);
            self.wake(draining);
        }
        self.engine.hold_drain(key, is_handling);
    }
}

/// The handler of a message has ended. The sender of a one-way message gets its credit back.
#[inline]
pub(crate) fn release(py: Python<'_>, message: &Message) -> PyResult<()> {
    end(py, message, false)
}

/// The same for a handler that was cancelled or never started.
pub(crate) fn abandon(py: Python<'_>, message: &Message) -> PyResult<()> {
    end(py, message, true)
}

#[inline]
fn end(py: Python<'_>, message: &Message, is_abandoned: bool) -> PyResult<()> {
    if message.envelope.request.is_some() {
        return Ok(());
    }
    let (from, subject) = (message.envelope.from, message.envelope.number);
    let bytes = message.credit_bytes(py);
    message.engine().with(py, |core| {
        if !message.is_passed_on() {
            core.engine.release(from, subject, 1, bytes);
        }
        core.update_drain(message.link.get().node, |node| {
            node.counters.handling -= 1;
            node.counters.abandoned += u64::from(is_abandoned);
        });
    })
}
