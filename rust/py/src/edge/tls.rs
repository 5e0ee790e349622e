//! TLS without a socket, for the HTTP server of the token endpoint.

use pyo3::prelude::*;
use ztransport_tls::{Alpn, Filter};

use crate::errors;
use crate::material::Material;

/// The TLS state of one connection, without a socket. Methods raise `TLSError`.
#[pyclass(module = "ztransport._ztransport")]
pub(crate) struct TlsFilter(Filter);

#[pymethods]
impl TlsFilter {
    /// Create the server side of a connection whose client offers ``http/1.1`` or no ALPN.
    #[staticmethod]
    fn accept_http1(material: &Material) -> Self {
        Self(Filter::accept_with(&material.inner, Alpn::Http1))
    }

    #[getter]
    fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    #[getter]
    fn peer_has_closed(&self) -> bool {
        self.0.peer_has_closed()
    }

    /// Process bytes from the peer, and return the plaintext that they complete.
    fn open(&mut self, py: Python<'_>, ciphertext: &[u8]) -> PyResult<Vec<u8>> {
        let mut plaintext = Vec::with_capacity(ciphertext.len());
        let opened = self.0.handle_input(ciphertext, &mut plaintext);
        opened.map_err(|error| errors::tls(py, &error))?;
        Ok(plaintext)
    }

    /// Encrypt bytes and queue them for `output`.
    fn seal(&mut self, py: Python<'_>, plaintext: &[u8]) -> PyResult<()> {
        (self.0.seal(plaintext)).map_err(|error| errors::tls(py, &error))
    }

    /// Take the bytes that must be written to the socket.
    fn output(&mut self) -> PyResult<Vec<u8>> {
        let mut ciphertext = Vec::with_capacity(self.0.pending_bytes());
        while self.0.write_to(&mut ciphertext)? > 0 {}
        Ok(ciphertext)
    }

    /// Queue the TLS alert ``close_notify`` for `output`.
    fn close(&mut self) {
        self.0.close();
    }
}
