//! The state that the binding keeps for each node.

use std::collections::HashMap;
use std::sync::Arc;

use pyo3::prelude::*;
use ztransport_engine::{Engine, InboundKey, NodeKey};

use crate::routing::listing::Listing;
use crate::routing::routes::{Handler, Routes};
use crate::statistics::Counters;

/// A handler that waits for its own node's drain, which therefore does not wait for it.
pub(crate) struct Excused {
    /// The handler's message or stream.
    pub(crate) call: Py<PyAny>,
    /// The key of a stream, or of a request that awaits the reply.
    pub(crate) inbound: Option<InboundKey>,
    /// The number of drains that the handler waits for.
    pub(crate) drains: usize,
    /// Whether the handler runs in a thread, which may outlive its task.
    pub(crate) is_thread: bool,
}

/// The binding's state for one node, which the engine stores with it.
pub(crate) struct NodeEntry {
    pub(crate) routes: Routes,
    pub(crate) counters: Counters,
    /// The Python class to instantiate for the node's peers.
    pub(crate) peer_class: Py<PyAny>,
    /// The Python class to instantiate for streams that peers open.
    pub(crate) stream_class: Py<PyAny>,
    /// The `DroppedStreams`, which ends the streams that the program no longer refers to.
    pub(crate) dropped_streams: Py<PyAny>,
    /// Calls of a synchronous handler that take longer than this are counted and logged.
    pub(crate) handler_budget_ns: u64,
    pub(crate) handler_bytes_max: u64,
    /// The node's name, for the log.
    pub(crate) node_id: String,
    /// Whether callers receive the text of a handler's exception.
    pub(crate) expose_errors: bool,
    /// The callback to invoke when the node's cluster membership has changes.
    pub(crate) members_changed: Option<Py<PyAny>>,
    /// By group number, the callback that finds other peers for the group's forwarded messages
    /// whose peer has ended before they were sent.
    pub(crate) groups: HashMap<u32, Py<PyAny>>,
    /// Tokens of the tasks that wait for the node's graceful shutdown (drain) to end.
    pub(crate) drain_waiters: Vec<u64>,
    /// The number of handlers that are queued or running, in a task or a thread.
    pub(crate) handlers: i64,
    /// Whether the drain waits for the readers of subscriptions.
    pub(crate) is_reading: bool,
    pub(crate) excused: Vec<Excused>,
    /// The calls whose handlers have ever been excused. Their connections may end after the drain.
    pub(crate) once_excused: Vec<Py<PyAny>>,
    /// The callbacks that refuse calls which wait outside the binding, when the handlers stop.
    pub(crate) on_stop: Vec<Py<PyAny>>,
    /// The `CallQueue` of the node's handler threads. It is stored untyped because it belongs to a
    /// higher layer.
    pub(crate) call_queue: Option<Py<PyAny>>,
    /// The fallback handler that makes calls wait while a new node is still registering its
    /// handlers.
    pub(crate) early: Option<Arc<Handler>>,
    /// While this callback is set, one-way messages without a handler are buffered, and it is
    /// called for each.
    pub(crate) on_early_message: Option<Py<PyAny>>,
    /// Tokens of the tasks that wait for the handlers to change, or for a drain to begin.
    pub(crate) handler_waiters: Vec<u64>,
    /// Tokens of the tasks that wait for a peer to connect or disconnect.
    pub(crate) peer_waiters: Vec<u64>,
    /// How many times peers have connected or disconnected.
    pub(crate) peer_changes: u64,
    pub(crate) listing: Listing,
    /// Whether the end of the engine's drain has been delivered, and so all events before it.
    pub(crate) drained: bool,
}

impl NodeEntry {
    /// Returns the number of handlers that a drain waits for.
    pub(crate) fn awaited_handlers(&self) -> i64 {
        self.handlers - self.excused.len() as i64
    }

    /// Whether a drain must wait for a handler, or for the reader of a subscription.
    pub(crate) fn is_working(&self) -> bool {
        self.awaited_handlers() > 0 || self.is_reading
    }

    /// Whether the drain is complete: all connections have ended, and no work is pending.
    pub(crate) fn is_drained(&self) -> bool {
        self.drained && !self.is_working()
    }

    /// Returns the binding's state for a node. It borrows only the engine, so that the caller can
    /// still use the other fields of `Core`.
    pub(crate) fn of(engine: &mut Engine, key: NodeKey) -> Option<&mut NodeEntry> {
        engine.node_value(key)?.get_mut()
    }
}
