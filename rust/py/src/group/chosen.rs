//! The result of `Group.peer_for`: a peer together with the group and the key that have chosen it.

use pyo3::prelude::*;
use ztransport_engine::{NodeKey, Route};

use crate::gc::{self, Visit, Visited};
use crate::peer::handle::PeerHandle;
use crate::runtime::core::Engine;
use crate::runtime::node::NodeCore;

/// The native base class of `ChosenPeer`, which has what `Message.forward` reads.
#[pyclass(frozen, subclass, module = "ztransport._ztransport")]
pub(crate) struct Choice {
    pub(crate) engine: Py<Engine>,
    pub(crate) node: NodeKey,
    pub(crate) route: Route,
    /// The key's peer; `None` if no peer was connected.
    #[pyo3(get, name = "_peer")]
    pub(crate) peer: Option<Py<PeerHandle>>,
    /// The group's `Rerouter`, which takes the requests that the peer cannot.
    #[pyo3(get, name = "_rerouter")]
    pub(crate) rerouter: Py<PyAny>,
}

#[pymethods]
impl Choice {
    #[new]
    fn new(
        node: &Bound<'_, NodeCore>,
        group: u32,
        key_hash: u32,
        peer: Option<Py<PeerHandle>>,
        rerouter: Py<PyAny>,
    ) -> Choice {
        Choice {
            engine: node.get().engine.clone_ref(node.py()),
            node: node.get().key,
            route: Route {
                group,
                key: key_hash,
            },
            peer,
            rerouter,
        }
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.engine, &self.peer, &self.rerouter])
    }
}
