//! Assembles a line of the audit log from its parts.

use std::io::Write;

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use super::tree::Tree;

/// Return an audit line with its line feed, and add it to ``tree`` without the line feed.
///
/// ``second`` is the time as text without its fraction, whose milliseconds are taken from
/// ``time_ns``. ``body`` and ``suffix`` are JSON object members, each after a comma.
#[pyfunction]
pub(crate) fn audit_line<'py>(
    tree: &Bound<'py, Tree>,
    second: &[u8],
    time_ns: u64,
    sequence: u64,
    body: &[u8],
    suffix: &[u8],
) -> PyResult<Bound<'py, PyBytes>> {
    let mut line = Vec::with_capacity(body.len() + suffix.len() + 80);
    line.extend_from_slice(b"{\"time\":\"");
    line.extend_from_slice(second);
    let millis = time_ns / 1_000_000 % 1_000;
    write!(line, ".{millis:03}Z\",\"sequence\":{sequence}")?;
    for part in [body, suffix, b"}"] {
        line.extend_from_slice(part);
    }
    tree.try_borrow_mut()?.add_leaf(&line);
    line.push(b'\n');
    Ok(PyBytes::new(tree.py(), &line))
}
