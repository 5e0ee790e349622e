//! A listening socket that is bound before an event loop or a node exists.

use pyo3::prelude::*;
use ztransport_engine::Listening;

use crate::errors;
use crate::runtime::guarded::Guarded;

/// A listening socket. The kernel queues its clients until a node takes it over.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Listener {
    /// The listening address, with the port that was bound.
    #[pyo3(get)]
    address: String,
    pub(crate) socket: Guarded<Option<Listening>>,
}

#[pymethods]
impl Listener {
    #[new]
    fn new(py: Python<'_>, address: &str, reuse_port: bool) -> PyResult<Listener> {
        let opened = Listening::open(address, reuse_port);
        let socket = opened.map_err(|failure| errors::failure(py, &failure, None))?;
        Ok(Listener {
            address: socket.address().to_owned(),
            socket: Guarded::new(Some(socket)),
        })
    }

    /// Close the socket, unless a node has taken it over.
    fn close(&self) {
        if let Some(socket) = self.socket.with(Option::take) {
            socket.close();
        }
    }
}
