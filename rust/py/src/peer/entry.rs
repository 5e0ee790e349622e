//! The state that the binding keeps for each peer.

use std::collections::BTreeSet;

use pyo3::prelude::*;
use pyo3::types::{PyWeakrefMethods, PyWeakrefReference};
use ztransport_engine::{NodeKey, PeerKey};
use ztransport_proto::flow_control::Limit;

use crate::errors;
use crate::peer::handle::{Link, Seed};
use crate::runtime::core::{Core, Engine};

/// Who keeps the link object of a peer.
pub(crate) enum Held {
    /// The binding, for as long as the peer is there.
    Here(Py<Link>),
    /// Its user alone, who dialled it without a pool: the peer is closed with the last reference.
    ByUser(Py<PyWeakrefReference>),
}

impl Held {
    pub(crate) fn by_user(link: &Bound<'_, Link>) -> PyResult<Held> {
        link.get().give_to_user();
        Ok(Held::ByUser(PyWeakrefReference::new(link)?.unbind()))
    }

    /// The link, unless its user has let go of it. To be dropped after unlocking.
    pub(crate) fn link(&self, py: Python<'_>) -> Option<Py<Link>> {
        match self {
            Held::Here(link) => Some(link.clone_ref(py)),
            Held::ByUser(link) => link.bind(py).upgrade_as().ok()?.map(Bound::unbind),
        }
    }
}

/// A peer as the binding knows it.
pub(crate) struct PeerEntry {
    pub(crate) held: Held,
    pub(crate) node: NodeKey,
    /// Whether it is counted among its node's connected peers.
    pub(crate) is_counted: bool,
    /// Whether it is a member that has left the cluster, or failed.
    pub(crate) has_left_cluster: bool,
    /// Wait until the peer has completed the handshake.
    pub(crate) opening: Vec<u64>,
    /// Limits for which a long wait was logged.
    pub(crate) logged_limits: BTreeSet<Limit>,
    /// Wait until the peer is gone.
    pub(crate) closing: Vec<u64>,
}

impl PeerEntry {
    /// The entry of a peer, beside which the rest of the core can be used.
    #[inline]
    pub(crate) fn of(
        engine: &mut ztransport_engine::Engine,
        key: PeerKey,
    ) -> Option<&mut PeerEntry> {
        engine.peer_value(key)?.get_mut()
    }

    pub(crate) fn new(held: Held, node: NodeKey) -> PeerEntry {
        PeerEntry {
            held,
            node,
            is_counted: false,
            has_left_cluster: false,
            opening: Vec::new(),
            logged_limits: BTreeSet::new(),
            closing: Vec::new(),
        }
    }
}

/// The link object of a new peer, of the class its node has for them.
pub(crate) fn new_link(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    node: NodeKey,
) -> PyResult<Py<Link>> {
    let py = engine.py();
    let class = engine
        .get()
        .with_node(py, node, |entry| entry.peer_class.clone_ref(py))?;
    let class = class.ok_or_else(|| errors::closed(py, "node"))?;
    let seed = Seed {
        engine: engine.clone().unbind(),
        peer,
        node,
        name: None,
    };
    Ok(class.bind(py).call1((seed,))?.cast_into::<Link>()?.unbind())
}

impl Core {
    #[inline]
    pub(crate) fn peer(&mut self, key: PeerKey) -> Option<&mut PeerEntry> {
        PeerEntry::of(&mut self.engine, key)
    }

    /// Keeps the number of a node's connected peers up to date.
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
