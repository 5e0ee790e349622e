//! The state that the binding keeps for each peer.

use std::collections::BTreeSet;

use pyo3::prelude::*;
use pyo3::types::{PyWeakrefMethods, PyWeakrefReference};
use ztransport_engine::{NodeKey, PeerKey};
use ztransport_proto::flow_control::Limit;

use crate::errors;
use crate::peer::handle::{PeerHandle, PeerRef};
use crate::runtime::core::{Core, Engine};

/// The binding's reference to a peer's handle, which decides how long the peer lives.
pub(crate) enum HandleRef {
    /// For an accepted peer, or a dialled one that is shared (pooled): the binding keeps the handle
    /// alive until the peer is gone.
    Strong(Py<PeerHandle>),
    /// For a dialled peer that is not shared: it is closed when the application drops its last
    /// reference to the handle.
    Weak(Py<PyWeakrefReference>),
}

impl HandleRef {
    pub(crate) fn weak(peer_handle: &Bound<'_, PeerHandle>) -> PyResult<HandleRef> {
        peer_handle.get().set_close_on_drop();
        Ok(HandleRef::Weak(
            PyWeakrefReference::new(peer_handle)?.unbind(),
        ))
    }

    /// Returns the peer's handle, unless the application has dropped it. The result must be dropped
    /// after unlocking the engine.
    pub(crate) fn upgrade(&self, py: Python<'_>) -> Option<Py<PeerHandle>> {
        match self {
            HandleRef::Strong(peer_handle) => Some(peer_handle.clone_ref(py)),
            HandleRef::Weak(peer_handle) => {
                peer_handle.bind(py).upgrade_as().ok()?.map(Bound::unbind)
            }
        }
    }
}

/// The binding's state for one peer, which the engine stores with it.
pub(crate) struct PeerEntry {
    pub(crate) handle_ref: HandleRef,
    pub(crate) node: NodeKey,
    /// Whether the peer is included in its node's count of connected peers.
    pub(crate) is_counted: bool,
    /// Whether the peer is a cluster member that has left or failed.
    pub(crate) has_left_cluster: bool,
    /// Tokens of the tasks that wait for the peer's handshake to complete.
    pub(crate) opening: Vec<u64>,
    /// The flow-control limits for which a long wait on this peer has been logged.
    pub(crate) logged_limits: BTreeSet<Limit>,
    /// Tokens of the tasks that wait until the peer is gone, or its connection stops accepting
    /// calls.
    pub(crate) closing: Vec<u64>,
}

impl PeerEntry {
    /// Returns the binding's state for a peer. It borrows only the engine, so that the caller can
    /// still use the other fields of `Core`.
    #[inline]
    pub(crate) fn of(
        engine: &mut ztransport_engine::Engine,
        key: PeerKey,
    ) -> Option<&mut PeerEntry> {
        engine.peer_value(key)?.get_mut()
    }

    pub(crate) fn new(handle_ref: HandleRef, node: NodeKey) -> PeerEntry {
        PeerEntry {
            handle_ref,
            node,
            is_counted: false,
            has_left_cluster: false,
            opening: Vec::new(),
            logged_limits: BTreeSet::new(),
            closing: Vec::new(),
        }
    }
}

/// Creates the handle of a new peer, as an instance of its node's Python `Peer` class.
pub(crate) fn new_peer_handle(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    node: NodeKey,
) -> PyResult<Py<PeerHandle>> {
    let py = engine.py();
    let class = engine
        .get()
        .with_node(py, node, |entry| entry.peer_class.clone_ref(py))?;
    let class = class.ok_or_else(|| errors::closed(py, "node"))?;
    let peer_ref = PeerRef {
        engine: engine.clone().unbind(),
        peer,
        node,
        name: None,
    };
    Ok(class
        .bind(py)
        .call1((peer_ref,))?
        .cast_into::<PeerHandle>()?
        .unbind())
}

impl Core {
    #[inline]
    pub(crate) fn peer(&mut self, key: PeerKey) -> Option<&mut PeerEntry> {
        PeerEntry::of(&mut self.engine, key)
    }

    /// Updates the node's count of connected peers when a peer connects or disconnects.
    pub(crate) fn count_peer(&mut self, peer: PeerKey, is_up: bool) {
        let Some(entry) = self.peer(peer).filter(|entry| entry.is_counted != is_up) else {
            return;
        };
        entry.is_counted = is_up;
        let node = entry.node;
        if let Some(node) = self.node(node) {
            node.peer_count = if is_up {
                node.peer_count + 1
            } else {
                node.peer_count - 1
            };
        }
    }

    pub(crate) fn keep_peer(&mut self, peer: PeerKey, entry: PeerEntry) {
        if let Some(value) = self.engine.peer_value(peer) {
            value.set(entry);
        }
    }
}
