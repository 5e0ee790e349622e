//! The error reply to a request, and its exception.

use pyo3::prelude::*;
use ztransport_proto::fault::{Defect, FaultCode, Retry};

use crate::errors;
use crate::peer::reply::ResponseMetadata;

/// A peer's error reply. Creating its exception runs Python code, which the turn of an application
/// thread must not. So such a turn delivers this object, and the blocked caller [raises](raised) it.
#[pyclass(frozen)]
pub(crate) struct ReceivedFault {
    pub(crate) code: FaultCode,
    pub(crate) retry: Retry,
    pub(crate) text: String,
    pub(crate) defect: Option<Defect>,
    pub(crate) response: ResponseMetadata,
}

impl ReceivedFault {
    pub(crate) fn to_error(&self, py: Python<'_>) -> PyErr {
        let error = match self.code {
            // A caller that had cancelled would get no event. So the peer has cancelled the
            // request itself, because the deadline passed on its clock first.
            FaultCode::Cancelled => errors::expired(py),
            code => errors::fault(py, code, self.retry, &self.text),
        };
        let error = errors::with_defect(py, error, self.defect);
        let attached = self.response.clone().attach(error.value(py));
        attached.err().unwrap_or(error)
    }
}

/// Whether the outcome of a request is a [`ReceivedFault`].
#[inline]
pub(crate) fn is_fault(outcome: &Bound<'_, PyAny>) -> bool {
    outcome.is_exact_instance_of::<ReceivedFault>()
}

/// Returns the outcome of a request, or its exception if it is a [`ReceivedFault`].
#[inline]
pub(crate) fn raised(py: Python<'_>, outcome: Py<PyAny>) -> PyResult<Py<PyAny>> {
    match outcome.bind(py).cast_exact::<ReceivedFault>() {
        Ok(fault) => Err(fault.get().to_error(py)),
        Err(_) => Ok(outcome),
    }
}
