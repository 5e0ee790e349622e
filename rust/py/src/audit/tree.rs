//! The Merkle tree over the lines of an audit log, whose root hash is signed.

use aws_lc_rs::digest::{SHA256, digest};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

type Hash = [u8; 32];

/// An append-only Merkle tree (RFC 6962). It stores only one hash per complete subtree.
#[pyclass(module = "ztransport._ztransport", subclass)]
#[derive(Default)]
pub(crate) struct Tree {
    /// The number of leaves.
    #[pyo3(get)]
    size: u64,
    subtrees: Vec<Hash>,
}

#[pymethods]
impl Tree {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Add a leaf.
    #[expect(clippy::needless_pass_by_value, reason = "PyO3 converts arguments")]
    fn append(&mut self, leaf: PyBackedBytes) {
        self.add_leaf(&leaf);
    }

    /// The root hash, which covers all leaves.
    #[getter]
    fn root<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        let subtrees = self.subtrees.iter().rev().copied();
        let root = subtrees.reduce(|right, left| parent(&left, &right));
        PyBytes::new(py, &root.unwrap_or_else(|| hash(b"")))
    }
}

impl Tree {
    pub(super) fn add_leaf(&mut self, leaf: &[u8]) {
        let mut node = hash(&[&[0], leaf].concat());
        let kept = self.subtrees.len() - self.size.trailing_ones() as usize;
        for left in self.subtrees.drain(kept..).rev() {
            node = parent(&left, &node);
        }
        self.subtrees.push(node);
        self.size += 1;
    }
}

fn hash(data: &[u8]) -> Hash {
    let mut found = Hash::default();
    found.copy_from_slice(digest(&SHA256, data).as_ref());
    found
}

fn parent(left: &Hash, right: &Hash) -> Hash {
    let mut data = [1; 65];
    data[1..33].copy_from_slice(left);
    data[33..].copy_from_slice(right);
    hash(&data)
}
