//! Converts the exceptions of handlers to faults, the error replies that their callers receive.

use pyo3::exceptions::PyTypeError;
use pyo3::intern;
use pyo3::prelude::*;
use ztransport_proto::fault::{FaultCode, Retry};

use crate::convert;
use crate::errors::{class, is_ours};

/// The text of the `ShuttingDown` fault for a call whose handler never started. In a stream reset,
/// it is reserved to say that a retry is safe, for peers without the flag REFUSED (W-37).
pub(crate) const NOT_STARTED: &str = "the node shut down before the handler started";

/// An error reply as the caller receives it: a code, whether a retry is safe, and a text.
pub(crate) struct Fault {
    pub(crate) code: FaultCode,
    pub(crate) retry: Retry,
    pub(crate) text: String,
}

impl Fault {
    pub(crate) fn new(code: FaultCode, retry: Retry, text: &str) -> Fault {
        Fault {
            code,
            retry,
            text: text.to_owned(),
        }
    }

    /// Returns the text for a stream reset, which is never the reserved one if work has begun.
    pub(crate) fn reset_text(&self) -> &str {
        match self.text == NOT_STARTED && self.retry != Retry::NotStarted {
            true => ztransport_grpc::NESTED_FAILURE,
            false => &self.text,
        }
    }

    pub(crate) fn handler_failure() -> Fault {
        Fault::new(
            FaultCode::HandlerFailure,
            Retry::Failed,
            "the handler failed",
        )
    }
}

/// Converts an exception from a handler to a fault (error reply). A `ztransport.Error` keeps its
/// code and text, and `Error._retry_after_handler` decides whether a retry is safe. Any other
/// exception becomes a generic `HandlerFailure`, with its `repr` only if `expose` is set.
pub(crate) fn to_fault(error: &Bound<'_, PyAny>, expose: bool) -> Fault {
    if let Ok(Some(fault)) = relayed(error) {
        return fault;
    }
    let mut fault = Fault::handler_failure();
    if expose && let Ok(text) = error.repr().and_then(|repr| convert::error_text(&repr)) {
        fault.text = text;
    }
    fault
}

/// Converts a handler's exception to the fault for its caller. Unlike [`to_fault`], it first lets
/// `Error._for_caller` hide an error that has escaped from a call that the handler itself made.
pub(crate) fn to_handler_fault(error: &Bound<'_, PyAny>, expose: bool) -> PyResult<Fault> {
    if !is_ours(error)? {
        return Ok(to_fault(error, expose));
    }
    let sent = error.call_method1(intern!(error.py(), "_for_caller"), (expose,))?;
    Ok(to_fault(&sent, expose))
}

/// Whether an exception is a handler's intended error reply, such as `Rejected`, and so is not
/// logged as a failure.
pub(crate) fn is_regular(error: &Bound<'_, PyAny>) -> PyResult<bool> {
    let name = intern!(error.py(), "_is_regular");
    Ok(is_ours(error)? && error.call_method0(name)?.is_truthy()?)
}

/// Return the status code that a gRPC client gets when a handler raises ``error``.
#[pyfunction]
pub(crate) fn grpc_status(error: &Bound<'_, PyAny>) -> u8 {
    let fault = to_fault(error, false);
    ztransport_grpc::status_code(fault.code, fault.retry, &fault.text)
}

fn relayed(error: &Bound<'_, PyAny>) -> PyResult<Option<Fault>> {
    let py = error.py();
    if !is_ours(error)? {
        return Ok(None);
    }
    let code = FaultCode::from_wire(error.getattr(intern!(py, "fault_code"))?.extract()?);
    let retry = error.call_method0(intern!(py, "_retry_after_handler"))?;
    let text = convert::error_text(&error.getattr(intern!(py, "text"))?)?;
    Ok(Some(Fault {
        code,
        retry: retry_from_name(retry.extract()?),
        text,
    }))
}

/// Converts the arguments of `Reply.fault`, an `Error` or a rejection's code and text, to a fault.
pub(crate) fn chosen_fault(reason: &Bound<'_, PyAny>, text: &str) -> PyResult<Fault> {
    if let Ok(code) = reason.extract::<u16>() {
        let made = class(reason.py(), "Rejected")?.call1((code, text))?;
        return Ok(to_fault(&made, false));
    }
    match relayed(reason)? {
        Some(fault) => Ok(fault),
        None => Err(PyTypeError::new_err(
            "expected a ztransport.Error or a code",
        )),
    }
}

fn retry_from_name(name: &str) -> Retry {
    match name {
        "not_started" => Retry::NotStarted,
        "unknown" => Retry::Unknown,
        _ => Retry::Failed,
    }
}
