//! Ends the redialling of members that have left the cluster.
//!
//! A pooled peer is redialled for as long as its node is open. Where members come and go under new
//! addresses, such peers would pile up.

use pyo3::prelude::*;
use pyo3::types::PyWeakrefReference;
use ztransport_engine::{NodeKey, PeerKey};

use crate::peer::entry::Held;
use crate::runtime::core::{Core, Engine};

/// Marks the dialled peers that are a member which has joined or left.
pub(crate) fn note_member(core: &mut Core, node: NodeKey, name: &str, at: &str, is_present: bool) {
    for peer in core.engine.pooled_peers(node) {
        let Some(entry) = core.peer(peer) else {
            continue;
        };
        let Held::Here(link) = &entry.held else {
            continue;
        };
        // A member that returns under its name may have another address.
        let link = link.get();
        let goes_by_name = !is_present || link.is_up();
        let is_meant =
            link.info(|info| info.address == at || (goes_by_name && info.node_id == name));
        if is_meant == Some(true) {
            entry.has_left_cluster = !is_present;
        }
    }
}

/// Closes an unreachable peer whose member has left, unless a reference or a waiting call needs it.
pub(crate) fn close_if_unused(engine: &Bound<'_, Engine>, peer: PeerKey) -> PyResult<()> {
    let (py, engine) = (engine.py(), engine.get());
    let link = engine.with(py, |core| {
        let is_awaited = core.engine.has_waiting(peer);
        let entry = core
            .peer(peer)
            .filter(|entry| entry.has_left_cluster && !is_awaited)?;
        entry.held.link(py)
    })?;
    let Some(link) = link else { return Ok(()) };
    // Letting go of our own references shows whether anybody else has one.
    let weak = Held::ByUser(PyWeakrefReference::new(link.bind(py))?.unbind());
    drop(link);
    let hold = |held| {
        engine.with(py, |core| {
            core.peer(peer)
                .map(|entry| std::mem::replace(&mut entry.held, held))
        })
    };
    drop(hold(weak)?);
    match engine.with(py, |core| core.peer(peer)?.held.link(py))? {
        Some(link) => hold(Held::Here(link)).map(drop),
        None => engine.with(py, |core| core.engine.close_peer(peer)),
    }
}
