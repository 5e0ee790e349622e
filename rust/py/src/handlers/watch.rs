//! Detects changes to a pooled task, which must then run no further handler.
//!
//! `ztransport._backends.reuse` explains why, chooses the probes for each event loop, and tests
//! them.

use pyo3::prelude::*;
use pyo3::types::{PyInt, PyList, PyString, PyType};

use crate::convert;

const PROBES_MAX: usize = 3;

/// Detects changes to the tasks of one class, in one event loop.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Watch {
    kind: Py<PyType>,
    /// Functions of a task. While it is unchanged, each returns the same object, or a list of the
    /// same objects.
    probes: Vec<Py<PyAny>>,
    /// Returns a true value if something observes all tasks, such as a task factory.
    observer: Py<PyAny>,
    /// `await settle()` ends the task's step, and with it references that last only that long.
    pub(super) settle: Option<Py<PyAny>>,
}

#[pymethods]
impl Watch {
    #[new]
    #[pyo3(signature = (kind, probes, observer, settle = None))]
    fn new(
        kind: Py<PyType>,
        probes: Vec<Py<PyAny>>,
        observer: Py<PyAny>,
        settle: Option<Py<PyAny>>,
    ) -> Watch {
        assert!(probes.len() <= PROBES_MAX);
        Watch {
            kind,
            probes,
            observer,
            settle,
        }
    }

    /// For the self-test: return whether ``task`` looks changed after a call of ``change``.
    fn notices(
        slf: &Bound<'_, Self>,
        task: &Bound<'_, PyAny>,
        change: &Bound<'_, PyAny>,
    ) -> PyResult<bool> {
        let Some(snapshot) = Snapshot::take(slf, task)? else {
            return Ok(true);
        };
        change.call0()?;
        Ok(snapshot.new_references(task) != 0 || !snapshot.matches(task)?)
    }
}

impl Watch {
    #[inline]
    fn is_observed(&self, py: Python<'_>) -> PyResult<bool> {
        self.observer.bind(py).call0()?.is_truthy()
    }
}

/// The state of a task before its first handler.
pub(super) struct Snapshot {
    pub(super) watch: Py<Watch>,
    references: isize,
    results: [Option<Py<PyAny>>; PROBES_MAX],
}

impl Snapshot {
    /// Returns `None` if the task cannot be reused anyway. No caller may hold a temporary reference
    /// to it, which would distort its reference count.
    pub(super) fn take(
        watch: &Bound<'_, Watch>,
        task: &Bound<'_, PyAny>,
    ) -> PyResult<Option<Snapshot>> {
        let (py, own) = (task.py(), watch.get());
        if !task.is_exact_instance(own.kind.bind(py)) || own.is_observed(py)? {
            return Ok(None);
        }
        let mut results = [const { None }; PROBES_MAX];
        for (probe, result) in own.probes.iter().zip(&mut results) {
            *result = Some(probe.call1(py, (task,))?);
        }
        Ok(Some(Snapshot {
            watch: watch.clone().unbind(),
            references: convert::references(task),
            results,
        }))
    }

    #[inline]
    pub(super) fn new_references(&self, task: &Bound<'_, PyAny>) -> isize {
        convert::references(task) - self.references
    }

    /// Whether the task is unchanged, apart from the strong references to it.
    #[inline]
    pub(super) fn matches(&self, task: &Bound<'_, PyAny>) -> PyResult<bool> {
        let (py, watch) = (task.py(), self.watch.get());
        for (probe, former) in watch.probes.iter().zip(self.results.iter().flatten()) {
            if !is_identical(&probe.bind(py).call1((task,))?, former.bind(py)) {
                return Ok(false);
            }
        }
        Ok(!watch.is_observed(py)?)
    }
}

#[inline]
fn is_identical(now: &Bound<'_, PyAny>, former: &Bound<'_, PyAny>) -> bool {
    match (now.cast_exact::<PyList>(), former.cast_exact::<PyList>()) {
        (Ok(now), Ok(former)) => {
            now.len() == former.len()
                && (now.iter().zip(former))
                    .all(|(now, former)| now.is(&former) || is_default_name(&now, &former))
        }
        _ => now.is(former),
    }
}

/// Since Python 3.12, an asyncio task holds only its number until its name is first read, as by a
/// log record. Reading it in advance would slow down every task that is not reused.
#[cold]
fn is_default_name(name: &Bound<'_, PyAny>, number: &Bound<'_, PyAny>) -> bool {
    match (name.cast_exact::<PyString>(), number.cast_exact::<PyInt>()) {
        (Ok(name), Ok(number)) => {
            (number.extract::<u64>()).is_ok_and(|number| name == format!("Task-{number}").as_str())
        }
        _ => false,
    }
}
