//! The end of a handler's call: what it returned or raised goes to its caller and to the log.

use pyo3::exceptions::PyBaseExceptionGroup;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyCFunction};

use crate::errors;
use crate::handlers::message::Message;

static ANSWER: PyOnceLock<Py<PyCFunction>> = PyOnceLock::new();
static REFUSE: PyOnceLock<Py<PyCFunction>> = PyOnceLock::new();

/// Returns our error if it is the only exception in a possibly nested group, else the argument.
///
/// A task group or nursery wraps whatever is raised in it, also a deliberate `Rejected`.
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

/// Replies with what a handler returned.
#[pyfunction]
fn answer(message: &Message, result: &Bound<'_, PyAny>) -> PyResult<()> {
    message.answer(result)
}

/// Replies with what a handler raised.
#[pyfunction]
pub(crate) fn refuse(message: &Message, error: Bound<'_, PyAny>) -> PyResult<()> {
    message.refuse(error.py(), PyErr::from_value(sole_error(error)?))
}

/// Replies for a synchronous handler. A result that is not a payload is logged in its `context`.
#[inline]
pub(crate) fn answer_in(
    context: &Bound<'_, PyAny>,
    message: &Bound<'_, Message>,
    result: &Bound<'_, PyAny>,
) -> PyResult<()> {
    if result.is_none() || result.is_exact_instance_of::<PyBytes>() {
        return message.get().answer(result);
    }
    let py = context.py();
    let answer = ANSWER.get_or_try_init(py, || wrap_pyfunction!(answer, py).map(Bound::unbind))?;
    (context.call_method1(intern!(py, "run"), (answer, message, result))).map(drop)
}

/// Replies for a synchronous handler that raised, and logs that in its `context`.
pub(crate) fn refuse_in(
    context: &Bound<'_, PyAny>,
    message: &Bound<'_, Message>,
    error: PyErr,
) -> PyResult<()> {
    let py = context.py();
    let refuse = REFUSE.get_or_try_init(py, || wrap_pyfunction!(refuse, py).map(Bound::unbind))?;
    let arguments = (refuse, message, error.into_value(py));
    (context.call_method1(intern!(py, "run"), arguments)).map(drop)
}
