//! The replies and statuses of gRPC servers, which carry headers and trailers.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyType};
use ztransport_proto::event::Metadata;

use crate::convert;

static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// The headers and the trailers of one response.
#[derive(Clone, Default)]
pub(crate) struct ResponseMetadata {
    pub(crate) headers: Option<Metadata>,
    pub(crate) trailers: Option<Metadata>,
}

impl ResponseMetadata {
    /// Sets `headers` and `trailers` on a `GrpcReply` or an exception. Both classes default to
    /// empty tuples, so absent ones are skipped.
    pub(crate) fn attach(self, to: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = to.py();
        let named = [
            (intern!(py, "headers"), self.headers),
            (intern!(py, "trailers"), self.trailers),
        ];
        for (name, metadata) in named {
            if metadata.is_some() {
                to.setattr(name, convert::metadata_tuple(py, metadata.as_deref())?)?;
            }
        }
        Ok(())
    }

    /// Creates a `GrpcReply` with this metadata. The class has no constructor written in Python, so
    /// no Python code runs. That lets a blocked thread of `ztransport.sync` deliver the reply
    /// itself.
    pub(crate) fn reply<'py>(self, message: &Bound<'py, PyBytes>) -> PyResult<Bound<'py, PyAny>> {
        let reply = class(message.py())?.call1((message,))?;
        self.attach(&reply).map(|()| reply)
    }
}

/// Returns the class `GrpcReply`, which the first call imports.
pub(crate) fn class(py: Python<'_>) -> PyResult<&Bound<'_, PyType>> {
    CLASS.import(py, "ztransport._core.grpc_reply", "GrpcReply")
}
