//! The counters of a replica, and the choice among equally eligible replicas.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use pyo3::exceptions::PyValueError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyList, PyTuple};

/// Counts calls. Any thread may use the methods, but `+=` on an attribute is not atomic.
#[pyclass(frozen, subclass, module = "ztransport._ztransport")]
#[derive(Default)]
pub(crate) struct CallCounts {
    running: AtomicI64,
    calls: AtomicI64,
}

#[pymethods]
impl CallCounts {
    #[new]
    #[pyo3(signature = (*_arguments))]
    fn new(_arguments: &Bound<'_, PyTuple>) -> CallCounts {
        CallCounts::default()
    }

    #[getter]
    fn running(&self) -> i64 {
        self.running.load(Relaxed)
    }

    #[setter]
    fn set_running(&self, count: i64) {
        self.running.store(count, Relaxed);
    }

    #[getter]
    fn calls(&self) -> i64 {
        self.calls.load(Relaxed)
    }

    #[setter]
    fn set_calls(&self, count: i64) {
        self.calls.store(count, Relaxed);
    }

    /// Count a call that is running until `end`.
    pub(crate) fn begin(&self) {
        self.count_call();
        self.count_running();
    }

    /// Count the end of a running call.
    pub(crate) fn end(&self) {
        self.running.fetch_sub(1, Relaxed);
    }

    /// Count a call, but not as running.
    pub(crate) fn count_call(&self) {
        self.calls.fetch_add(1, Relaxed);
    }

    /// Count a call as running until `end`, without adding it to `calls`.
    pub(crate) fn count_running(&self) {
        self.running.fetch_add(1, Relaxed);
    }
}

/// Advance a round robin, and return its least busy endpoint. Of equal ones, the first wins.
#[pyfunction]
pub(crate) fn next_endpoint<'py>(
    endpoints: &Bound<'py, PyList>,
) -> PyResult<Bound<'py, CallCounts>> {
    let chosen = least_busy(endpoints)?;
    rotate(endpoints).map(|()| chosen)
}

/// Returns what `next_endpoint` would, without advancing the round robin.
pub(crate) fn least_busy<'py>(endpoints: &Bound<'py, PyList>) -> PyResult<Bound<'py, CallCounts>> {
    let last = endpoints.len().checked_sub(1).ok_or_else(no_endpoint)?;
    let mut best = endpoints.get_item(last)?.cast_into::<CallCounts>()?;
    for index in 0..last {
        if best.get().running() == 0 {
            break;
        }
        let other = endpoints.get_item(index)?.cast_into::<CallCounts>()?;
        if other.get().running() < best.get().running() {
            best = other;
        }
    }
    Ok(best)
}

/// Advance a round robin: move its last endpoint to the front.
#[pyfunction]
pub(crate) fn rotate(endpoints: &Bound<'_, PyList>) -> PyResult<()> {
    let count = endpoints.len();
    if count > 1 {
        endpoints.insert(0, endpoints.get_item(count - 1)?)?;
        endpoints.del_item(count)?;
    }
    Ok(())
}

/// Return an endpoint's score for a key, in rendezvous hashing with a multiply-shift hash.
///
/// Clients of all versions must agree on a key's endpoint, so the scores must never change.
#[pyfunction]
pub(crate) fn key_score(endpoint: &Bound<'_, PyAny>, key_hash: u64) -> PyResult<u64> {
    let multiplier = endpoint.getattr(intern!(endpoint.py(), "multiplier"))?;
    Ok(key_hash.wrapping_mul(multiplier.extract()?))
}

/// Return the endpoint that a key belongs to: the one with the highest `key_score`.
#[pyfunction]
pub(crate) fn key_owner<'py>(
    endpoints: &Bound<'py, PyList>,
    key_hash: u64,
) -> PyResult<Bound<'py, CallCounts>> {
    let mut best = None;
    for endpoint in endpoints {
        let score = key_score(&endpoint, key_hash)?;
        if best.as_ref().is_none_or(|(highest, _)| score > *highest) {
            best = Some((score, endpoint));
        }
    }
    Ok(best.ok_or_else(no_endpoint)?.1.cast_into()?)
}

fn no_endpoint() -> PyErr {
    PyValueError::new_err("there is no endpoint to choose")
}
