//! Finds the handler or subscription for a subject.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::convert;
use crate::gc::{self, Visit, Visited};
use crate::routing::context::{Context, Loan};

/// The prefix of the subjects that ztransport reserves for itself.
/// `_core/node.py` has the same constant.
pub(crate) const RESERVED_PREFIX: &str = "zt/";
const HEALTH_PREFIX: &str = "grpc.health.v1.Health/";

type Prefixes = BTreeMap<Vec<u8>, Arc<Handler>>;

/// A registered Python function that handles messages or streams.
pub(crate) struct Handler {
    pub(crate) function: Py<PyAny>,
    /// Whether the function runs in a task of the handler pool. If not, it is called directly when
    /// its message is delivered.
    pub(crate) is_async: bool,
    pub(crate) context: Arc<Context>,
    /// Set only on the one-off handler that awaits what a synchronous handler has returned: the
    /// `contextvars` context in which that call began, if it must continue in the same one.
    pub(crate) call_context: Option<Py<PyAny>>,
    /// Whether this is such a one-off handler, whose call has therefore begun.
    pub(crate) is_continuation: bool,
}

impl Handler {
    /// Wraps the awaitable that a synchronous handler has returned as a one-off async handler, so
    /// that the task pool can await it.
    pub(crate) fn continuation(
        &self,
        awaitable: Bound<'_, PyAny>,
        begun_in: Loan<'_>,
    ) -> PyResult<Arc<Handler>> {
        let py = awaitable.py();
        let function = Py::new(py, Awaited(awaitable.unbind(), AtomicBool::new(false)))?.into_any();
        Ok(Arc::new(Handler {
            function,
            is_async: true,
            call_context: self.context.unless_interchangeable(begun_in),
            is_continuation: true,
            context: Arc::clone(&self.context),
        }))
    }
}

/// A callable that returns an existing awaitable, so that the task pool can run it like an async
/// handler. The flag records whether it was called.
#[pyclass(frozen)]
struct Awaited(Py<PyAny>, AtomicBool);

#[pymethods]
impl Awaited {
    fn __call__(&self, py: Python<'_>, _message: &Bound<'_, PyAny>) -> Py<PyAny> {
        self.1.store(true, Ordering::Relaxed);
        self.0.clone_ref(py)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.0])
    }
}

impl Drop for Awaited {
    /// Closes a coroutine whose call was cancelled before a task took it.
    fn drop(&mut self) {
        if *self.1.get_mut() {
            return;
        }
        Python::attach(|py| {
            let raised = PyErr::take(py);
            convert::close_coroutine(self.0.bind(py));
            if let Some(raised) = raised {
                raised.restore(py);
            }
        });
    }
}

/// The handlers and the subscription that serve one subject. Each connection caches the routes of
/// its subjects.
pub(crate) struct Route {
    pub(crate) subject: Py<PyString>,
    pub(crate) handler: Option<Arc<Handler>>,
    /// The subscription's `Inbox`. It is stored untyped because `Inbox` belongs to a higher layer.
    pub(crate) inbox: Option<Arc<Py<PyAny>>>,
    pub(crate) stream: Option<Arc<Handler>>,
    /// Whether a one-way message without a receiver has been logged for this route.
    pub(crate) is_unroutable_logged: AtomicBool,
    /// A copy of `Routes::is_stopped`.
    pub(crate) is_stopped: bool,
}

/// A node's handlers and subscriptions, by subject and by prefix.
pub(crate) struct Routes {
    context: Arc<Context>,
    exact: HashMap<String, Arc<Handler>>,
    prefixes: Prefixes,
    stream_prefixes: Prefixes,
    streams: HashMap<String, Arc<Handler>>,
    inboxes: HashMap<String, Arc<Py<PyAny>>>,
    /// Whether the node starts no more handlers, because its drain has timed out or it is closing.
    pub(crate) is_stopped: bool,
}

impl Routes {
    /// Creates an empty table whose handlers will run in copies of `context`.
    pub(crate) fn new(context: Context) -> Routes {
        Routes {
            context: Arc::new(context),
            exact: HashMap::new(),
            prefixes: BTreeMap::new(),
            stream_prefixes: BTreeMap::new(),
            streams: HashMap::new(),
            inboxes: HashMap::new(),
            is_stopped: false,
        }
    }

    pub(crate) fn handler(&self, function: Py<PyAny>, is_async: bool) -> Arc<Handler> {
        Arc::new(Handler {
            function,
            is_async,
            context: Arc::clone(&self.context),
            call_context: None,
            is_continuation: false,
        })
    }

    /// Resolves a subject: exact subjects win over prefixes, longer prefixes over shorter ones.
    pub(crate) fn resolve(&self, name: &str, subject: Py<PyString>) -> Route {
        Route {
            subject,
            handler: self
                .exact
                .get(name)
                .or_else(|| by_prefix(&self.prefixes, name))
                .cloned(),
            inbox: self.inboxes.get(name).cloned(),
            stream: self.stream_of(name).cloned(),
            is_unroutable_logged: AtomicBool::new(false),
            is_stopped: self.is_stopped,
        }
    }

    fn stream_of(&self, name: &str) -> Option<&Arc<Handler>> {
        let exact = self.streams.get(name);
        exact.or_else(|| by_prefix(&self.stream_prefixes, name))
    }

    /// Sets a handler; returns the one it replaces.
    pub(crate) fn set(
        &mut self,
        subject: String,
        function: Py<PyAny>,
        is_async: bool,
    ) -> Option<Arc<Handler>> {
        let handler = self.handler(function, is_async);
        self.exact.insert(subject, handler)
    }

    pub(crate) fn set_stream(
        &mut self,
        subject: String,
        function: Py<PyAny>,
    ) -> Option<Arc<Handler>> {
        let handler = self.handler(function, true);
        self.streams.insert(subject, handler)
    }

    pub(crate) fn set_prefix(
        &mut self,
        prefix: String,
        function: Py<PyAny>,
        is_async: bool,
    ) -> Option<Arc<Handler>> {
        let handler = self.handler(function, is_async);
        self.prefixes.insert(prefix.into_bytes(), handler)
    }

    pub(crate) fn set_stream_prefix(
        &mut self,
        prefix: String,
        function: Py<PyAny>,
    ) -> Option<Arc<Handler>> {
        let handler = self.handler(function, true);
        self.stream_prefixes.insert(prefix.into_bytes(), handler)
    }

    /// Returns the handler of a subject: its stream handler if `streams` is set, else its message
    /// handler.
    pub(crate) fn function(&self, py: Python<'_>, name: &str, streams: bool) -> Option<Py<PyAny>> {
        let found = match streams {
            true => self.stream_of(name),
            false => self
                .exact
                .get(name)
                .or_else(|| by_prefix(&self.prefixes, name)),
        };
        found.map(|handler| handler.function.clone_ref(py))
    }

    /// Whether any handler or subscription serves a subject that begins with `prefix`. For the
    /// empty prefix, the reserved subjects and the built-in health service do not count.
    pub(crate) fn serves(&self, prefix: &str) -> bool {
        let mut names = (self.exact.keys().chain(self.streams.keys())).chain(self.inboxes.keys());
        let is_own =
            |name: &str| name.starts_with(RESERVED_PREFIX) || name.starts_with(HEALTH_PREFIX);
        let mut prefixes = self.prefixes.keys().chain(self.stream_prefixes.keys());
        names.any(|name| name.starts_with(prefix) && !(prefix.is_empty() && is_own(name)))
            || prefixes.any(|known| known.iter().zip(prefix.as_bytes()).all(|(a, b)| a == b))
    }

    /// Removes and returns a subject's handler.
    pub(crate) fn remove(&mut self, subject: &str) -> Option<Arc<Handler>> {
        self.exact.remove(subject)
    }

    pub(crate) fn remove_stream(&mut self, subject: &str) -> Option<Arc<Handler>> {
        self.streams.remove(subject)
    }

    pub(crate) fn remove_prefix(&mut self, prefix: &str) -> Option<Arc<Handler>> {
        self.prefixes.remove(prefix.as_bytes())
    }

    pub(crate) fn remove_stream_prefix(&mut self, prefix: &str) -> Option<Arc<Handler>> {
        self.stream_prefixes.remove(prefix.as_bytes())
    }

    /// Adds a subscription. Returns `false` if the subject already has one.
    pub(crate) fn subscribe(&mut self, subject: &str, inbox: Py<PyAny>) -> bool {
        if self.inboxes.contains_key(subject) {
            return false;
        }
        self.inboxes.insert(subject.to_owned(), Arc::new(inbox));
        true
    }

    pub(crate) fn unsubscribe(&mut self, subject: &str) -> Option<Arc<Py<PyAny>>> {
        self.inboxes.remove(subject)
    }

    /// Whether there is no handler or subscription of any kind.
    pub(crate) fn is_empty(&self) -> bool {
        let exact = self.exact.len() + self.streams.len() + self.inboxes.len();
        exact + self.prefixes.len() + self.stream_prefixes.len() == 0
    }

    pub(crate) fn inboxes(&self) -> impl Iterator<Item = &Arc<Py<PyAny>>> {
        self.inboxes.values()
    }
}

/// Returns the handler of the longest prefix of `name`. Reserved subjects match no prefix.
fn by_prefix<'a>(prefixes: &'a Prefixes, name: &str) -> Option<&'a Arc<Handler>> {
    if name.starts_with(RESERVED_PREFIX) {
        return None;
    }
    // In sorted order, the last key that is not after `name` is either the longest registered
    // prefix of `name`, or begins with that prefix. In the second case, search again with the part
    // that the key and `name` have in common.
    let mut name = name.as_bytes();
    loop {
        let mut before = prefixes.range::<[u8], _>((Unbounded, Included(name)));
        let (nearest, handler) = before.next_back()?;
        if name.starts_with(nearest) {
            return Some(handler);
        }
        name = &name[..name.iter().zip(nearest).take_while(|(a, b)| a == b).count()];
    }
}
