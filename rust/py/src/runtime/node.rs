//! The handle of a node. Its Python methods are in `crate::node`.

use std::sync::Arc;

use pyo3::prelude::*;
use ztransport_engine::NodeKey;

use crate::runtime::core::Engine;

/// One node; `Node` in Python is below it.
#[pyclass(frozen, subclass, weakref, module = "ztransport._ztransport")]
pub(crate) struct NodeCore {
    pub(crate) engine: Py<Engine>,
    pub(crate) key: NodeKey,
    pub(crate) cluster: String,
    pub(crate) node_id: String,
    /// Which methods gRPC clients call as streams.
    pub(crate) grpc: Arc<ztransport_grpc::Server>,
}
