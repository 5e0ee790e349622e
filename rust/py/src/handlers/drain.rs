//! Makes a graceful shutdown (drain) wait for the handlers of one-way messages.
//!
//! The engine sees a request end when its reply is sent. A one-way message has no reply, so the
//! binding counts those that are queued for a handler or being handled, and holds the drain open
//! until that count is 0.

use pyo3::prelude::*;
use ztransport_engine::NodeKey;

use crate::handlers::message::Message;
use crate::routing::node::NodeEntry;
use crate::runtime::core::Core;

impl Core {
    /// Counts a one-way message whose handler is queued for a task or a thread, so that a graceful
    /// shutdown waits for it. Requests are ignored. [`release`] or [`abandon`] must follow.
    #[inline]
    pub(crate) fn count_queued(&mut self, message: &Message) {
        if message.envelope.request.is_none() {
            self.update_drain(message.peer_handle.get().node, |node| {
                node.counters.handling += 1;
            });
        }
    }

    /// Applies `change` to a node's state, and updates the node's graceful shutdown (drain) if one
    /// is in progress.
    ///
    /// The drain keeps the connections open while handlers of one-way messages run, because these
    /// may still send to other peers. Once it is complete, the tasks that wait for it are woken.
    #[inline]
    pub(crate) fn update_drain(&mut self, key: NodeKey, change: impl FnOnce(&mut NodeEntry)) {
        let Some(node) = self.node(key) else { return };
        change(node);
        if !node.is_draining {
            return;
        }
        let is_handling = node.counters.handling > 0;
        if node.is_drained() {
            let drain_waiters = std::mem::take(&mut node.drain_waiters);
            self.wake(drain_waiters);
        }
        self.engine.hold_drain(key, is_handling);
    }
}

/// Records that a message's handler has ended. The sender of a one-way message gets its credit
/// back.
#[inline]
pub(crate) fn release(py: Python<'_>, message: &Message) -> PyResult<()> {
    end(py, message, false)
}

/// Like [`release`], for a handler that was cancelled or never started. The node's statistics count
/// the message as `unfinished`.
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
        if message.take_credit() {
            core.engine.release(from, subject, 1, bytes);
        }
        core.update_drain(message.peer_handle.get().node, |node| {
            node.counters.handling -= 1;
            node.counters.abandoned += u64::from(is_abandoned);
        });
    })
}
