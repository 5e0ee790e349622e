//! Turns a handler's return value or exception into a reply and, for failures, a log record.

use pyo3::exceptions::PyBaseExceptionGroup;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyCFunction};

use crate::errors;
use crate::handlers::message::Message;

static REPLY_WITH: PyOnceLock<Py<PyCFunction>> = PyOnceLock::new();
static REPLY_WITH_ERROR: PyOnceLock<Py<PyCFunction>> = PyOnceLock::new();

/// Unwrap a possibly nested exception group whose only exception is a `ztransport.Error`.
///
/// Anything else is returned unchanged. Task groups and nurseries wrap whatever is raised in them,
/// even a deliberate `Rejected`.
#[pyfunction]
pub(crate) fn sole_error(error: Bound<'_, PyAny>) -> PyResult<Bound<'_, PyAny>> {
    let mut leaf = error.clone();
    while leaf.is_instance_of::<PyBaseExceptionGroup>() {
        let members = leaf.getattr(intern!(error.py(), "exceptions"))?;
        if members.len()? != 1 {
            return Ok(error);
        }
        leaf = members.get_item(0)?;
    }
    Ok(if errors::is_ours(&leaf)? { leaf } else { error })
}

/// Replies with a handler's return value. It is a Python function so that `Context.run` can call
/// it.
#[pyfunction]
fn reply_with(message: &Message, result: &Bound<'_, PyAny>) -> PyResult<()> {
    message.reply_with(result)
}

/// Replies with the fault for a handler's exception. An exception group that holds only one
/// `ztransport.Error` is unwrapped first.
#[pyfunction]
pub(crate) fn reply_with_error(message: &Message, error: Bound<'_, PyAny>) -> PyResult<()> {
    message.reply_with_error(error.py(), PyErr::from_value(sole_error(error)?))
}

/// Replies with a synchronous handler's return value. An invalid value is logged inside the
/// handler's `context`, so that the log record has its context variables.
#[inline]
pub(crate) fn reply_in(
    context: &Bound<'_, PyAny>,
    message: &Bound<'_, Message>,
    result: &Bound<'_, PyAny>,
) -> PyResult<()> {
    if result.is_none() || result.is_exact_instance_of::<PyBytes>() {
        return message.get().reply_with(result);
    }
    let py = context.py();
    let reply_with =
        REPLY_WITH.get_or_try_init(py, || wrap_pyfunction!(reply_with, py).map(Bound::unbind))?;
    (context.call_method1(intern!(py, "run"), (reply_with, message, result))).map(drop)
}

/// Replies with the fault for a synchronous handler's exception. Logging happens inside the
/// handler's `context`, so that the log record has its context variables.
pub(crate) fn reply_error_in(
    context: &Bound<'_, PyAny>,
    message: &Bound<'_, Message>,
    error: PyErr,
) -> PyResult<()> {
    let py = context.py();
    let reply_with_error = REPLY_WITH_ERROR.get_or_try_init(py, || {
        wrap_pyfunction!(reply_with_error, py).map(Bound::unbind)
    })?;
    let arguments = (reply_with_error, message, error.into_value(py));
    (context.call_method1(intern!(py, "run"), arguments)).map(drop)
}
