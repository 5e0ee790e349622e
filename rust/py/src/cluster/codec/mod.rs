//! The gossip codec, exposed for `ztransport.gossip`.

pub(crate) mod classes;
pub(crate) mod decode;
pub(crate) mod encode;
pub(crate) mod envelope;
mod keys;

use pyo3::prelude::*;

use crate::errors;

fn malformed(py: Python<'_>, text: &str) -> PyErr {
    errors::error(py, "ProtocolError", text, None)
}
