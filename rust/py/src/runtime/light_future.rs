//! A substitute for an asyncio future that one task awaits.

use std::mem::replace;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};

use crate::gc::{self, Traverse, Visit, Visited};
use crate::runtime::guarded::Guarded;

/// The callback that resumes a task, and that task's context.
pub(super) struct Step {
    pub(super) callback: Py<PyAny>,
    pub(super) context: Py<PyAny>,
}

impl Traverse for Step {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        gc::report(visit, &[&self.callback, &self.context])
    }
}

impl Step {
    /// Returns the keyword arguments with which asyncio runs a callback in the task's context.
    pub(super) fn keywords<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let keywords = PyDict::new(py);
        keywords.set_item(intern!(py, "context"), &self.context)?;
        Ok(keywords)
    }

    fn add_to(self, future: &Bound<'_, PyAny>) -> PyResult<()> {
        let name = intern!(future.py(), "add_done_callback");
        let keywords = self.keywords(future.py())?;
        (future.call_method(name, (self.callback,), Some(&keywords))).map(drop)
    }
}

enum State {
    New,
    Awaited(Step),
    Done,
    /// A real future has taken over.
    Real(Py<PyAny>),
}

impl Traverse for State {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        match self {
            State::Awaited(step) => step.traverse(visit),
            State::Real(future) => visit.call(future),
            State::New | State::Done => Ok(()),
        }
    }
}

/// Implements as much of a future as a waiting task needs. Any other use, such as cancelling it,
/// creates a real future and is forwarded to that.
#[pyclass(frozen, weakref, module = "ztransport._ztransport")]
pub(crate) struct LightFuture {
    /// A real future's bound method, which is faster to call than a method of this class.
    #[pyo3(get)]
    get_loop: Py<PyAny>,
    has_yielded: AtomicBool,
    state: Guarded<State>,
}

#[pymethods]
impl LightFuture {
    fn __await__(slf: Bound<'_, Self>) -> PyResult<Bound<'_, PyAny>> {
        match slf.get().has_yielded.load(Relaxed) {
            true => slf.get().real(slf.py())?.call_method0("__await__"),
            false => Ok(slf.into_any()),
        }
    }

    fn __next__(slf: Bound<'_, Self>) -> Option<Bound<'_, Self>> {
        let has_yielded = slf.get().has_yielded.load(Relaxed);
        slf.get().has_yielded.store(true, Relaxed);
        (!has_yielded).then_some(slf)
    }

    #[getter(_asyncio_future_blocking)]
    fn is_blocking(&self) -> bool {
        true
    }

    #[setter(_asyncio_future_blocking)]
    fn set_blocking(&self, _value: &Bound<'_, PyAny>) {}

    #[pyo3(signature = (callback, *, context = None))]
    fn add_done_callback(
        &self,
        py: Python<'_>,
        callback: Py<PyAny>,
        context: Option<Py<PyAny>>,
    ) -> PyResult<()> {
        let Some(context) = context else {
            let added = (self.real(py)?).call_method1("add_done_callback", (callback,));
            return added.map(drop);
        };
        let step = Step { callback, context };
        let left = self.state.with(|state| match state {
            State::New => {
                *state = State::Awaited(step);
                None
            }
            _ => Some(step),
        });
        left.map_or(Ok(()), |step| step.add_to(&self.real(py)?))
    }

    fn __getattr__<'py>(&self, name: &Bound<'py, PyString>) -> PyResult<Bound<'py, PyAny>> {
        self.real(name.py())?.getattr(name)
    }

    fn __repr__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyString>> {
        self.real(py)?.repr()
    }

    /// Makes `isinstance` take this for a future. AnyIO would otherwise cancel a task whose reply
    /// has just arrived.
    #[getter(__class__)]
    fn class<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        Ok(self.real(py)?.get_type().into_any())
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.get_loop, &self.state])
    }
}

impl LightFuture {
    #[inline]
    pub(super) fn new(get_loop: Py<PyAny>) -> LightFuture {
        LightFuture {
            get_loop,
            has_yielded: AtomicBool::new(false),
            state: Guarded::new(State::New),
        }
    }

    /// Completes the future, and returns its task's next step. After `None`, the caller must
    /// complete the [real](LightFuture::real) future instead.
    #[inline]
    pub(super) fn complete(&self) -> Option<Step> {
        self.state.with(|state| match replace(state, State::Done) {
            State::Awaited(step) => Some(step),
            other => {
                *state = other;
                None
            }
        })
    }

    /// Returns the real future that stands for this one from now on.
    #[cold]
    pub(super) fn real<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        if let Some(future) = self.state.with(|state| state.real(py)) {
            return Ok(future);
        }
        let event_loop = self.get_loop.bind(py).call0()?;
        let future = event_loop.call_method0(intern!(py, "create_future"))?;
        // That call ran Python code, so another thread or a signal handler may have come first.
        let former = self.state.with(|state| match state.real(py) {
            Some(first) => State::Real(first.unbind()),
            None => replace(state, State::Real(future.clone().unbind())),
        });
        match former {
            State::New => {}
            State::Awaited(step) => step.add_to(&future)?,
            State::Done => drop(future.call_method1(intern!(py, "set_result"), (py.None(),))?),
            State::Real(first) => return Ok(first.into_bound(py)),
        }
        Ok(future)
    }
}

impl State {
    fn real<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyAny>> {
        match self {
            State::Real(future) => Some(future.bind(py).clone()),
            _ => None,
        }
    }
}
