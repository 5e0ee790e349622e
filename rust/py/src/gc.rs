//! Shows Python's garbage collector the objects that the extension's classes hold.
//!
//! Every class that holds Python objects has a `__traverse__`, or a reference cycle through it would
//! never be freed. It must report only references that the object owns alone: one behind a shared
//! `Arc` would be counted twice. `bytes` and `Message` objects need no report, because the collector
//! does not track them. A `__clear__` is needed only where a cycle can consist of our classes alone.
//!
//! In Python 3.11, creating an instance of such a class can start a collection, which runs
//! finalizers. So none may be created while the engine or a `Guarded` is locked.

use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit};
use try_lock::TryLock;

pub(crate) type Visit<'a> = PyVisit<'a>;
pub(crate) type Visited = Result<(), PyTraverseError>;

/// A value that owns references to Python objects.
pub(crate) trait Traverse {
    fn traverse(&self, visit: &Visit<'_>) -> Visited;
}

/// Reports the references of these fields to the collector.
#[inline]
pub(crate) fn report(visit: &Visit<'_>, fields: &[&dyn Traverse]) -> Visited {
    fields.iter().try_for_each(|field| field.traverse(visit))
}

/// Like [`report`], for a `__traverse__` method, which gets its visitor by value.
#[inline]
#[expect(clippy::needless_pass_by_value, reason = "PyO3 sets the signature")]
pub(crate) fn traverse(visit: Visit<'_>, fields: &[&dyn Traverse]) -> Visited {
    report(&visit, fields)
}

impl<T> Traverse for Py<T> {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        visit.call(self)
    }
}

impl<T: Traverse> Traverse for Option<T> {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        self.iter().try_for_each(|value| value.traverse(visit))
    }
}

impl<T: Traverse> Traverse for Vec<T> {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        self.iter().try_for_each(|value| value.traverse(visit))
    }
}

/// A locked value is skipped, because the garbage collector must not wait for a lock. That is safe:
/// such an object is in use, so it keeps what it holds alive in any case.
impl<T: Traverse> Traverse for TryLock<T> {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        self.try_lock()
            .map_or(Ok(()), |value| value.traverse(visit))
    }
}

/// A `PyResult` that holds its exception as an object, because the garbage collector cannot
/// traverse a `PyErr`.
pub(crate) enum Outcome {
    Value(Py<PyAny>),
    Error(Py<PyAny>),
}

impl Outcome {
    #[inline]
    pub(crate) fn of(py: Python<'_>, result: PyResult<Py<PyAny>>) -> Outcome {
        match result {
            Ok(value) => Outcome::Value(value),
            Err(error) => Outcome::Error(error.into_value(py).into_any()),
        }
    }

    #[inline]
    pub(crate) fn is_error(&self) -> bool {
        matches!(self, Outcome::Error(_))
    }

    #[inline]
    pub(crate) fn into_result(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self {
            Outcome::Value(value) => Ok(value),
            Outcome::Error(error) => Err(PyErr::from_value(error.into_bound(py))),
        }
    }
}

impl Traverse for Outcome {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        let (Outcome::Value(object) | Outcome::Error(object)) = self;
        visit.call(object)
    }
}
