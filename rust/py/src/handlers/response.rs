//! The parts of a response that only gRPC clients get: headers, trailers and compression.

use pyo3::prelude::*;
use ztransport_engine::Refusal;
use ztransport_proto::external::CallOption;

use crate::peer::handle::PeerHandle;
use crate::runtime::Key;
use crate::{convert, errors};

/// Sets gRPC options on the response to a request or a stream. It is no error if the client has
/// gone.
pub(crate) struct Response<'a, 'py> {
    pub(crate) py: Python<'py>,
    pub(crate) peer_handle: &'a PeerHandle,
    pub(crate) key: Key,
}

impl Response<'_, '_> {
    fn set(&self, option: CallOption<'_>) -> PyResult<()> {
        let set = self.peer_handle.engine.get().with(self.py, |core| {
            core.engine.set_call_option(self.key.0, self.key.1, option)
        })?;
        match set {
            Ok(()) | Err(Refusal::Unknown) => Ok(()),
            Err(refusal) => Err(errors::refusal(self.py, &refusal)),
        }
    }

    pub(crate) fn set_headers(
        &self,
        pairs: Option<&Bound<'_, PyAny>>,
        flush: bool,
    ) -> PyResult<()> {
        let block = &pairs.map_or(Ok(Vec::new()), convert::header_block)?;
        self.set(CallOption::Headers { block, flush })
    }

    pub(crate) fn set_trailers(&self, pairs: &Bound<'_, PyAny>) -> PyResult<()> {
        self.set(CallOption::Trailers(&convert::header_block(pairs)?))
    }

    pub(crate) fn set_compression(&self, encoding: Option<&str>) -> PyResult<()> {
        self.set(CallOption::Compression(encoding.unwrap_or("identity")))
    }
}
