//! Ties the extension to one interpreter of the process.
//!
//! Its statics hold Python objects, such as the exception classes. A second interpreter would get
//! those of the first, which its `except` clauses do not match.

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

/// The `sys` module of the interpreter that came first. Each interpreter has its own.
static OWNER: PyOnceLock<Py<PyModule>> = PyOnceLock::new();

/// Reserve the extension for the calling interpreter. Return `False` if another one has it.
#[pyfunction]
pub(crate) fn claim_interpreter(py: Python<'_>) -> PyResult<bool> {
    let own = py.import("sys")?;
    Ok(own.is(OWNER.get_or_init(py, || own.clone().unbind())))
}
