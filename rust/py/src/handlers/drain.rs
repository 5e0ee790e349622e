//! Counts a node's handlers, so that a graceful shutdown (drain) waits for them.
//!
//! The engine sees only open requests and streams. It does not see the handler of a one-way
//! message, nor one that outlives its caller. So the binding counts every handler that is queued or
//! running, and holds the drain open until only those are left that wait for the drain themselves.
//! The readers of subscriptions hold it too, and `_core/readers.py` decides for how long.

use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use ztransport_engine::NodeKey;

use crate::handlers::message::Message;
use crate::routing::node::{Excused, NodeEntry};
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

    /// Counts a Zeebe request whose handler is cancelled as `unfinished`, because in that protocol
    /// it may be a one-way message. Returns whether the caller must log that now.
    pub(crate) fn count_cancelled(&mut self, message: &Message) -> bool {
        let is_zeebe = message.peer_handle.get().protocol() == Some("zeebe");
        let node = self.node(message.node()).filter(|_| is_zeebe);
        node.is_some_and(|node| {
            node.counters.abandoned += 1;
            !node.routes.is_stopped
        })
    }

    /// Keeps a node's drain open because a subscription has received messages, and wakes the tasks
    /// that wait for the drain. They let it end once no task or thread is reading.
    #[inline]
    pub(crate) fn note_buffered(&mut self, key: NodeKey) {
        if self.engine.is_draining(key) {
            let mut drain_waiters = Vec::new();
            self.update_drain(key, |node| {
                node.is_reading = true;
                drain_waiters = std::mem::take(&mut node.drain_waiters);
            });
            self.wake(drain_waiters);
        }
    }

    /// Excludes a handler from its node's drain. One that drains its own node would otherwise wait
    /// for itself.
    pub(crate) fn excuse(&mut self, py: Python<'_>, key: NodeKey, new: Excused) {
        if let Some(known) = self.excused(key, &new.call) {
            known.drains += 1;
            return;
        }
        if let Some(inbound) = new.inbound {
            self.engine.excuse_call(key, inbound, true);
        }
        self.update_drain(key, |node| {
            node.counters.handling -= i64::from(is_one_way(new.call.bind(py)));
            if !node.once_excused.iter().any(|call| call.is(&new.call)) {
                node.once_excused.push(new.call.clone_ref(py));
            }
            node.excused.push(new);
        });
    }

    /// Undoes one [`excuse`](Core::excuse), unless the handler has ended meanwhile.
    pub(crate) fn end_excuse(&mut self, key: NodeKey, call: &Bound<'_, PyAny>) {
        match self.excused(key, call.as_unbound()) {
            Some(excused) if excused.drains > 1 => excused.drains -= 1,
            Some(_) => self.include(key, call),
            None => {}
        }
    }

    /// Ends the excuse of a task's handler before it stops being counted. Its drain may continue in
    /// another task, and would otherwise overlook one of the other handlers.
    #[inline]
    pub(crate) fn end_task_excuse<'py>(
        &mut self,
        key: NodeKey,
        call: impl FnOnce() -> Bound<'py, PyAny>,
    ) {
        if self.node(key).is_none_or(|node| node.excused.is_empty()) {
            return;
        }
        let call = call();
        if (self.excused(key, call.as_unbound())).is_some_and(|excused| !excused.is_thread) {
            self.include(key, &call);
        }
    }

    /// Lets the handlers that have drained their node, and answered their requests, outlive their
    /// callers' connections, because their own drain closes those.
    pub(crate) fn detach_answered(&mut self, py: Python<'_>, key: NodeKey) {
        let Some(node) = self.node(key) else { return };
        let answered = node.once_excused.iter().filter_map(|call| {
            let message = call.bind(py).cast::<Message>().ok()?.get();
            message.request_key().filter(|_| !message.awaits_reply())
        });
        for request in answered.collect::<Vec<_>>() {
            self.workers().detach(request);
        }
    }

    fn excused(&mut self, key: NodeKey, call: &Py<PyAny>) -> Option<&mut Excused> {
        (self.node(key)?.excused.iter_mut()).find(|excused| excused.call.is(call))
    }

    /// Makes the drain wait for an excused handler again.
    fn include(&mut self, key: NodeKey, call: &Bound<'_, PyAny>) {
        let inbound = (self.excused(key, call.as_unbound())).and_then(|excused| excused.inbound);
        self.update_drain(key, |node| {
            node.excused.retain(|excused| !excused.call.is(call));
            node.counters.handling += i64::from(is_one_way(call));
        });
        if let Some(inbound) = inbound {
            self.engine.excuse_call(key, inbound, false);
        }
    }

    /// Applies `change` to a node's state, and updates the node's drain if one is in progress.
    ///
    /// The drain keeps the connections open while handlers run, because these may still call other
    /// peers. Once it is complete, the tasks that wait for it are woken.
    #[inline]
    pub(crate) fn update_drain(&mut self, key: NodeKey, change: impl FnOnce(&mut NodeEntry)) {
        let is_draining = self.engine.is_draining(key);
        let Some(node) = self.node(key) else { return };
        change(node);
        if !is_draining {
            return;
        }
        let is_working = node.is_working();
        if node.is_drained() {
            let drain_waiters = std::mem::take(&mut node.drain_waiters);
            self.wake(drain_waiters);
        }
        self.engine.hold_drain(key, is_working);
    }
}

fn is_one_way(call: &Bound<'_, PyAny>) -> bool {
    (call.cast::<Message>()).is_ok_and(|message| message.get().is_one_way())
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

/// Records that a message's async handler is cancelled, or has been before it started. Only the first
/// call has an effect.
pub(crate) fn note_cancelled(py: Python<'_>, message: &Message) -> PyResult<()> {
    if message.is_cancelled.swap(true, Ordering::Relaxed) || message.is_one_way() {
        return Ok(());
    }
    let engine = message.engine();
    match engine.with(py, |core| core.count_cancelled(message))? {
        true => engine.backend().log(py, "abandoned", (&message.subject,)),
        false => Ok(()),
    }
}
