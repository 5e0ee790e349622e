//! The handle of a node. Its Python methods are in `crate::node`.

use std::sync::Arc;

use pyo3::prelude::*;
use ztransport_engine::NodeKey;

use crate::runtime::core::Engine;

/// The handle of one node, and the native base class of `Node`.
#[pyclass(frozen, subclass, weakref, module = "ztransport._ztransport")]
pub(crate) struct NodeCore {
    pub(crate) engine: Py<Engine>,
    pub(crate) key: NodeKey,
    pub(crate) cluster: String,
    pub(crate) node_id: String,
    pub(crate) message_bytes_max: usize,
    /// The node's gRPC server state: its policy, its statistics, and which methods are served as
    /// streams.
    pub(crate) grpc: Arc<ztransport_grpc::Server>,
}
