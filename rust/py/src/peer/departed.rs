//! Stops redialling peers that have left the cluster.
//!
//! A pooled peer is otherwise redialled for as long as its node is open. Where members are replaced
//! by others with new addresses, such peers would accumulate.

use pyo3::prelude::*;
use pyo3::types::PyWeakrefReference;
use ztransport_engine::{NodeKey, PeerKey};

use crate::peer::entry::HandleRef;
use crate::runtime::core::{Core, Engine};

/// Records that a cluster member has joined or left, on each of the node's redialled (pooled) peers
/// that has the member's name or address.
pub(crate) fn note_member(core: &mut Core, node: NodeKey, name: &str, at: &str, is_present: bool) {
    for peer in core.engine.pooled_peers(node) {
        let Some(entry) = core.peer(peer) else {
            continue;
        };
        let HandleRef::Strong(peer_handle) = &entry.handle_ref else {
            continue;
        };
        // A member may rejoin under its old name at a new address, and the peer for the old address
        // must stay marked as departed. So on a join, the name matches only peers that are
        // connected.
        let peer_handle = peer_handle.get();
        let goes_by_name = !is_present || peer_handle.is_up();
        let is_meant =
            peer_handle.info(|info| info.address == at || (goes_by_name && info.node_id == name));
        if is_meant == Some(true) {
            entry.has_left_cluster = !is_present;
        }
    }
}

/// Closes an unreachable peer that has left the cluster, unless the application still holds its
/// handle or a call waits for it.
pub(crate) fn close_if_unused(engine: &Bound<'_, Engine>, peer: PeerKey) -> PyResult<()> {
    let (py, engine) = (engine.py(), engine.get());
    let peer_handle = engine.with(py, |core| {
        let is_awaited = core.engine.has_waiting(peer);
        let entry = core
            .peer(peer)
            .filter(|entry| entry.has_left_cluster && !is_awaited)?;
        entry.handle_ref.upgrade(py)
    })?;
    let Some(peer_handle) = peer_handle else {
        return Ok(());
    };
    // To find out whether the application still holds the peer's handle, swap our strong reference
    // for a weak one and see whether the handle survives.
    let weak = HandleRef::Weak(PyWeakrefReference::new(peer_handle.bind(py))?.unbind());
    drop(peer_handle);
    let hold = |handle_ref| {
        engine.with(py, |core| {
            core.peer(peer)
                .map(|entry| std::mem::replace(&mut entry.handle_ref, handle_ref))
        })
    };
    drop(hold(weak)?);
    match engine.with(py, |core| core.peer(peer)?.handle_ref.upgrade(py))? {
        Some(peer_handle) => hold(HandleRef::Strong(peer_handle)).map(drop),
        None => engine.with(py, |core| core.engine.close_peer(peer)),
    }
}
