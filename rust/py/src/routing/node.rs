//! The state that the binding keeps for each node.

use std::sync::Arc;

use pyo3::prelude::*;
use ztransport_engine::{Engine, NodeKey};

use crate::routing::routes::{Handler, Routes};
use crate::statistics::Counters;

/// A node as the binding knows it.
pub(crate) struct NodeEntry {
    pub(crate) routes: Routes,
    pub(crate) counters: Counters,
    /// The class of its peers.
    pub(crate) peer_class: Py<PyAny>,
    /// The class of its streams.
    pub(crate) stream_class: Py<PyAny>,
    /// Calls of a sync handler longer than this are counted and logged.
    pub(crate) handler_budget_ns: u64,
    pub(crate) handler_bytes_max: u64,
    /// Its name in the log.
    pub(crate) node_id: String,
    /// Whether callers learn what a handler raised.
    pub(crate) expose_errors: bool,
    /// Called when the node's membership has changes.
    pub(crate) members_changed: Option<Py<PyAny>>,
    /// Wait for the end of a drain.
    pub(crate) draining: Vec<u64>,
    /// Takes what is called before the node has its handlers.
    pub(crate) early: Option<Arc<Handler>>,
    /// While it is set, one-way messages without a handler are kept, and it is called for each.
    pub(crate) on_early_message: Option<Py<PyAny>>,
    /// Wait until handlers come or go, or a drain begins.
    pub(crate) for_handlers: Vec<u64>,
    /// Wait until a peer comes or goes.
    pub(crate) watching: Vec<u64>,
    /// How often that has happened.
    pub(crate) peer_changes: u64,
    /// How many peers are connected.
    pub(crate) peer_count: usize,
    /// It takes nothing new.
    pub(crate) is_leaving: bool,
    /// Its connections have ended after a drain.
    pub(crate) drained: bool,
}

impl NodeEntry {
    /// Whether a drain has nothing left to wait for.
    pub(crate) fn is_drained(&self) -> bool {
        self.drained && self.counters.handling <= 0
    }

    /// The entry of a node, beside which the rest of the core can be used.
    pub(crate) fn of(engine: &mut Engine, key: NodeKey) -> Option<&mut NodeEntry> {
        engine.node_value(key)?.get_mut()
    }
}
