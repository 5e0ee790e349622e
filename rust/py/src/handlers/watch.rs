//! Detects changes to a pooled task, which must then run no further handler.
//!
//! `ztransport._backends.reuse` explains why, chooses the probes for each event loop, and tests
//! them.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyString, PyType};

use crate::convert;
use crate::gc::{self, Traverse, Visit, Visited};

const PROBES_MAX: usize = 3;
/// After this many changed tasks in a row, only one new task in as many is watched. Handlers that
/// always change their task, as AnyIO's cancel scopes do, then pay for few checks.
const STREAK_MAX: u32 = 16;

/// Reads one part of a task's state.
#[derive(FromPyObject)]
enum Probe {
    Attribute(Py<PyString>),
    Function(Py<PyAny>),
}

impl Traverse for Probe {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        match self {
            Probe::Attribute(name) => visit.call(name),
            Probe::Function(function) => visit.call(function),
        }
    }
}

impl Probe {
    #[inline]
    fn read<'py>(&self, task: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        match self {
            Probe::Attribute(name) => task.getattr(name),
            Probe::Function(function) => function.bind(task.py()).call1((task,)),
        }
    }
}

/// Detects changes to the tasks of one class, in one event loop.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Watch {
    kind: Py<PyType>,
    /// While a task is unchanged, each gives the same object.
    probes: Vec<Probe>,
    /// Attributes that must be `None` or `False`. A list could change and stay the same object.
    unset: Vec<Py<PyString>>,
    /// Returns the dictionary in which a task keeps new attributes, which must be empty.
    dictionary: Option<Py<PyAny>>,
    /// Returns a true value if something observes all tasks, such as a task factory.
    observer: Py<PyAny>,
    /// `await settle()` ends the task's step, and with it references that last only that long.
    pub(super) settle: Option<Py<PyAny>>,
    /// How many handlers in a row have changed their task.
    streak: AtomicU32,
    /// Counts the new tasks during a long streak.
    offered: AtomicU32,
}

#[pymethods]
impl Watch {
    #[new]
    #[pyo3(signature = (kind, probes, observer, *, unset = Vec::new(), dictionary = None, settle = None))]
    fn new(
        kind: Py<PyType>,
        probes: Vec<Probe>,
        observer: Py<PyAny>,
        unset: Vec<Py<PyString>>,
        dictionary: Option<Py<PyAny>>,
        settle: Option<Py<PyAny>>,
    ) -> Watch {
        assert!(probes.len() <= PROBES_MAX);
        Watch {
            kind,
            probes,
            unset,
            dictionary,
            observer,
            settle,
            streak: AtomicU32::new(0),
            offered: AtomicU32::new(0),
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
        // The first check finds the dictionary, which must then show a later attribute.
        snapshot.matches(task)?;
        change.call0()?;
        Ok(snapshot.new_references(task) != 0 || !snapshot.matches(task)?)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[
                &self.kind,
                &self.probes,
                &self.unset,
                &self.dictionary,
                &self.observer,
                &self.settle,
            ],
        )
    }
}

impl Watch {
    /// Whether to take a snapshot of a new task.
    #[inline]
    pub(super) fn is_worthwhile(&self) -> bool {
        self.streak.load(Relaxed) < STREAK_MAX
            || (self.offered.fetch_add(1, Relaxed)).is_multiple_of(STREAK_MAX)
    }

    /// Records whether a handler has left its task unchanged.
    #[inline]
    pub(super) fn note(&self, is_unchanged: bool) {
        let streak = self.streak.load(Relaxed).saturating_add(1);
        (self.streak).store(if is_unchanged { 0 } else { streak }, Relaxed);
    }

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
    /// Finding it is slow, so that waits until the task has passed all other checks.
    dictionary: OnceCell<Py<PyDict>>,
}

impl Traverse for Snapshot {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        visit.call(&self.watch)?;
        visit.call(self.dictionary.get())?;
        self.results
            .iter()
            .try_for_each(|result| visit.call(result))
    }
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
            *result = Some(probe.read(task)?.unbind());
        }
        Ok(Some(Snapshot {
            watch: watch.clone().unbind(),
            references: convert::references(task),
            results,
            dictionary: OnceCell::new(),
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
            if !probe.read(task)?.is(former) {
                return Ok(false);
            }
        }
        for name in &watch.unset {
            let value = task.getattr(name)?;
            if !(value.is_none() || value.is(PyBool::new(py, false))) {
                return Ok(false);
            }
        }
        Ok(!watch.is_observed(py)? && !self.has_attributes(task)?)
    }

    #[inline]
    fn has_attributes(&self, task: &Bound<'_, PyAny>) -> PyResult<bool> {
        let py = task.py();
        let dictionary = match (self.dictionary.get(), &self.watch.get().dictionary) {
            (Some(known), _) => known,
            (None, None) => return Ok(false),
            (None, Some(find)) => {
                let found = find.bind(py).call1((task,))?.cast_into::<PyDict>()?;
                self.dictionary.get_or_init(|| found.unbind())
            }
        };
        Ok(!dictionary.bind(py).is_empty())
    }
}
