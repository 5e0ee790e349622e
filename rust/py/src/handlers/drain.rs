//! Counts a node's handlers, so that a graceful shutdown (drain) waits for them.
//!
//! The engine sees only open requests and streams. It does not see the handler of a one-way
//! message, nor one that outlives its caller. So the binding counts every handler that is queued or
//! running, and holds the drain open until only those are left that wait for the drain themselves.

use pyo3::prelude::*;
use ztransport_engine::NodeKey;

use crate::handlers::message::Message;
use crate::routing::node::NodeEntry;
use crate::runtime::core::Core;

impl Core {
    /// Counts a handler that is queued. [`end_handler`](Core::end_handler) or
    /// [`end_message`](Core::end_message) must follow. Returns whether the node still starts
    /// handlers.
    #[inline]
    pub(crate) fn count_handler(&mut self, node: NodeKey, is_one_way: bool) -> bool {
        let mut may_start = false;
        self.update_drain(node, |node| {
            node.handlers += 1;
            node.counters.handling += i64::from(is_one_way);
            may_start = !node.routes.is_stopped;
        });
        may_start
    }

    /// Undoes [`count_handler`](Core::count_handler).
    #[inline]
    pub(crate) fn end_handler(&mut self, node: NodeKey, is_one_way: bool) {
        self.update_drain(node, |node| {
            node.handlers -= 1;
            node.counters.handling -= i64::from(is_one_way);
        });
    }

    /// Records that a message's handler has ended. The sender of a one-way message gets its credit
    /// back.
    #[inline]
    pub(crate) fn end_message(&mut self, py: Python<'_>, message: &Message) {
        if message.is_one_way() && message.take_credit() {
            let (from, subject) = (message.envelope.from, message.envelope.number);
            (self.engine).release(from, subject, 1, message.credit_bytes(py));
        }
        self.end_handler(message.node(), message.is_one_way());
    }

    /// Leaves the handler of `call`, a message or a stream, out of its node's drain, or includes it
    /// again. A handler that drains its own node would otherwise wait for itself.
    pub(crate) fn excuse(&mut self, node: NodeKey, call: &Bound<'_, PyAny>, is_excused: bool) {
        let is_one_way = (call.cast::<Message>()).is_ok_and(|message| message.get().is_one_way());
        self.update_drain(node, |node| {
            if is_excused {
                node.excused.push(call.clone().unbind());
                node.counters.handling -= i64::from(is_one_way);
            } else if let Some(position) = node.excused.iter().position(|one| one.is(call)) {
                node.excused.swap_remove(position);
                node.counters.handling += i64::from(is_one_way);
            }
        });
    }

    /// Applies `change` to a node's state, and updates the node's drain if one is in progress.
    ///
    /// The drain keeps the connections open while handlers run, because these may still call other
    /// peers. Once it is complete, the tasks that wait for it are woken.
    #[inline]
    pub(crate) fn update_drain(&mut self, key: NodeKey, change: impl FnOnce(&mut NodeEntry)) {
        let Some(node) = self.node(key) else { return };
        change(node);
        if !node.is_draining {
            return;
        }
        let is_handling = node.awaited_handlers() > 0;
        if node.is_drained() {
            let drain_waiters = std::mem::take(&mut node.drain_waiters);
            self.wake(drain_waiters);
        }
        self.engine.hold_drain(key, is_handling);
    }
}

/// Like [`Core::end_message`], for a handler that was cancelled or never started. A one-way message
/// is then lost, and counted as `unfinished`.
pub(crate) fn abandon(py: Python<'_>, message: &Message) -> PyResult<()> {
    let engine = message.engine();
    let is_unexpected = engine.with(py, |core| {
        core.end_message(py, message);
        let node = core.node(message.node())?;
        node.counters.abandoned += u64::from(message.is_one_way());
        // What a shutdown cuts is logged in one line, with its total.
        Some(message.is_one_way() && !node.routes.is_stopped)
    })?;
    match is_unexpected {
        Some(true) => engine.backend().log(py, "abandoned", (&message.subject,)),
        _ => Ok(()),
    }
}
