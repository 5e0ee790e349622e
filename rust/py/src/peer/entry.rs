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
    /// The node id under which its node's `Listing` has the peer, while it is connected.
    pub(crate) counted_as: Option<String>,
    /// Whether the peer is an accepted connection for gossip.
    pub(crate) is_stand_in: bool,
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
            counted_as: None,
            is_stand_in: false,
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

    /// Adds a peer that has connected as the node `id` to its node's listing. Returns whether that
    /// changes what is listed.
    pub(crate) fn count_peer(&mut self, peer: PeerKey, id: &str) -> bool {
        self.uncount_peer(peer);
        let Some(entry) = self.peer(peer) else {
            return false;
        };
        entry.counted_as = Some(id.to_owned());
        let (node, stand_in) = (entry.node, entry.is_stand_in.then_some(peer));
        (self.node(node)).is_some_and(|node| node.listing.add(id, stand_in))
    }

    /// Undoes [`Core::count_peer`]. Returns whether that changes what is listed.
    pub(crate) fn uncount_peer(&mut self, peer: PeerKey) -> bool {
        let Some(entry) = self.peer(peer) else {
            return false;
        };
        let (node, stand_in) = (entry.node, entry.is_stand_in.then_some(peer));
        let counted = entry.counted_as.take().zip(self.node(node));
        counted.is_some_and(|(id, node)| node.listing.remove(&id, stand_in))
    }

    /// Like [`Core::peer`], but leaves out a stand-in that is not listed.
    pub(crate) fn listed_peer(&mut self, peer: PeerKey) -> Option<&mut PeerEntry> {
        let entry = self.peer(peer)?;
        if entry.is_stand_in {
            let (node, id) = (entry.node, entry.counted_as.clone()?);
            if self.node(node)?.listing.stand_in(&id) != Some(peer) {
                return None;
            }
        }
        self.peer(peer)
    }

    pub(crate) fn keep_peer(&mut self, peer: PeerKey, entry: PeerEntry) {
        if let Some(value) = self.engine.peer_value(peer) {
            value.set(entry);
        }
    }
}
