//! Which handler or subscription a subject belongs to.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use pyo3::prelude::*;
use pyo3::types::PyString;
use ztransport_engine::{Engine, NodeKey};
use ztransport_proto::flow_control::HandlerQueue;

use crate::dispatch::streams::QueuedHandler;
use crate::handlers::inbox::Inbox;
use crate::handlers::workers::Worker;
use crate::routing::ambient::Ambient;
use crate::stream::StreamCore;

/// Subjects with slow handlers that are told apart; more are not counted by name.
const SLOW_SUBJECTS_MAX: usize = 256;

/// How the package's own subjects begin.
const RESERVED_PREFIX: &str = "zt/";

/// A function that answers messages or serves streams.
pub(crate) struct Handler {
    pub(crate) function: Py<PyAny>,
    /// Whether it needs a task of its own.
    pub(crate) is_async: bool,
    pub(crate) ambient: Arc<Ambient>,
}

impl Handler {
    /// Handles one message further with what a plain handler has returned to wait for.
    pub(crate) fn going_on(&self, awaitable: Bound<'_, PyAny>) -> PyResult<Arc<Handler>> {
        let py = awaitable.py();
        let function = Py::new(py, Awaited(awaitable.unbind()))?.into_any();
        Ok(Arc::new(Handler {
            function,
            is_async: true,
            ambient: Arc::clone(&self.ambient),
        }))
    }
}

/// Stands for an async handler that was called already.
#[pyclass(frozen)]
struct Awaited(Py<PyAny>);

#[pymethods]
impl Awaited {
    fn __call__(&self, py: Python<'_>, _message: &Bound<'_, PyAny>) -> Py<PyAny> {
        self.0.clone_ref(py)
    }
}

/// Where the messages of one subject of one peer go.
pub(crate) struct Route {
    pub(crate) subject: Py<PyString>,
    pub(crate) handler: Option<Arc<Handler>>,
    pub(crate) inbox: Option<Arc<Py<Inbox>>>,
    pub(crate) stream: Option<Arc<Handler>>,
    /// A one-way message was logged because nobody takes it.
    pub(crate) is_untaken: AtomicBool,
}

/// What a node does with what arrives, by subject.
pub(crate) struct Routes {
    ambient: Arc<Ambient>,
    exact: HashMap<String, Arc<Handler>>,
    prefixes: BTreeMap<Vec<u8>, Arc<Handler>>,
    streams: HashMap<String, Arc<Handler>>,
    inboxes: HashMap<String, Arc<Py<Inbox>>>,
}

impl Routes {
    /// No routes yet; handlers will begin with these context variables.
    pub(crate) fn new(ambient: Ambient) -> Routes {
        Routes {
            ambient: Arc::new(ambient),
            exact: HashMap::new(),
            prefixes: BTreeMap::new(),
            streams: HashMap::new(),
            inboxes: HashMap::new(),
        }
    }

    pub(crate) fn handler(&self, function: Py<PyAny>, is_async: bool) -> Arc<Handler> {
        Arc::new(Handler {
            function,
            is_async,
            ambient: Arc::clone(&self.ambient),
        })
    }

    /// Resolves a subject: exact subjects win over prefixes, longer prefixes over shorter ones.
    pub(crate) fn resolve(&self, name: &str, subject: Py<PyString>) -> Route {
        Route {
            subject,
            handler: self
                .exact
                .get(name)
                .or_else(|| self.by_prefix(name))
                .cloned(),
            inbox: self.inboxes.get(name).cloned(),
            stream: self.streams.get(name).cloned(),
            is_untaken: AtomicBool::new(false),
        }
    }

    /// The package's own subjects belong to no prefix.
    fn by_prefix(&self, name: &str) -> Option<&Arc<Handler>> {
        if name.starts_with(RESERVED_PREFIX) {
            return None;
        }
        // The nearest key at or before the name is its longest prefix, or begins with that prefix.
        let mut name = name.as_bytes();
        loop {
            let mut before = self.prefixes.range::<[u8], _>((Unbounded, Included(name)));
            let (nearest, handler) = before.next_back()?;
            if name.starts_with(nearest) {
                return Some(handler);
            }
            name = &name[..name.iter().zip(nearest).take_while(|(a, b)| a == b).count()];
        }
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

    /// The function that answers on a subject, or serves streams there.
    pub(crate) fn function(&self, py: Python<'_>, name: &str, streams: bool) -> Option<Py<PyAny>> {
        let found = match streams {
            true => self.streams.get(name),
            false => self.exact.get(name).or_else(|| self.by_prefix(name)),
        };
        found.map(|handler| handler.function.clone_ref(py))
    }

    /// Whether any handler is for subjects that begin with `prefix`.
    pub(crate) fn serves(&self, prefix: &str) -> bool {
        let mut names = self.exact.keys().chain(self.streams.keys());
        let is_part = |known: &Vec<u8>| known.iter().zip(prefix.as_bytes()).all(|(a, b)| a == b);
        names.any(|name| name.starts_with(prefix)) || self.prefixes.keys().any(is_part)
    }

    /// Takes a subject's handler away; none if it has none.
    pub(crate) fn remove(&mut self, subject: &str) -> Option<Arc<Handler>> {
        self.exact.remove(subject)
    }

    pub(crate) fn remove_stream(&mut self, subject: &str) -> Option<Arc<Handler>> {
        self.streams.remove(subject)
    }

    pub(crate) fn remove_prefix(&mut self, prefix: &str) -> Option<Arc<Handler>> {
        self.prefixes.remove(prefix.as_bytes())
    }

    /// Adds a subscription unless the subject has one.
    pub(crate) fn subscribe(&mut self, subject: &str, inbox: Py<Inbox>) -> bool {
        if self.inboxes.contains_key(subject) {
            return false;
        }
        self.inboxes.insert(subject.to_owned(), Arc::new(inbox));
        true
    }

    pub(crate) fn unsubscribe(&mut self, subject: &str) -> Option<Arc<Py<Inbox>>> {
        self.inboxes.remove(subject)
    }

    pub(crate) fn inboxes(&self) -> impl Iterator<Item = &Arc<Py<Inbox>>> {
        self.inboxes.values()
    }
}

/// Calls of a handler that took longer than the budget.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slow {
    pub(crate) count: u64,
    pub(crate) max_ns: u64,
}

/// What the binding counts for a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) unroutable: u64,
    pub(crate) long_waits: BTreeMap<&'static str, u64>,
    pub(crate) unanswered: u64,
    pub(crate) handler_failures: u64,
    pub(crate) tls_reload_failures: u64,
    pub(crate) slow: BTreeMap<String, Slow>,
}

impl Counters {
    pub(crate) fn count_slow(&mut self, subject: &str, nanos: u64) {
        if !self.slow.contains_key(subject) && self.slow.len() >= SLOW_SUBJECTS_MAX {
            return;
        }
        let slow = self.slow.entry(subject.to_owned()).or_default();
        slow.count += 1;
        slow.max_ns = slow.max_ns.max(nanos);
    }
}

/// A node as the binding knows it.
pub(crate) struct NodeEntry {
    pub(crate) routes: Routes,
    /// Tasks that wait for this node's next request, and the tokens they wait with.
    pub(crate) idle: Vec<(u64, Py<Worker>)>,
    pub(crate) counters: Counters,
    /// The class of its peers.
    pub(crate) peer_class: Py<PyAny>,
    /// The class of its streams.
    pub(crate) stream_class: Py<PyAny>,
    /// Calls of a sync handler longer than this are counted and logged.
    pub(crate) handler_budget_ns: u64,
    pub(crate) handler_bytes_max: u64,
    /// Its name in the log.
    pub(crate) node_id: String,
    /// Whether callers are told what a handler raised.
    pub(crate) expose_errors: bool,
    /// Called when the node's membership has news.
    pub(crate) members_changed: Option<Py<PyAny>>,
    /// Wait for the end of a drain.
    pub(crate) draining: Vec<u64>,
    /// Takes what is called before the node has its handlers.
    pub(crate) early: Option<Arc<Handler>>,
    /// While it is set, one-way messages without a handler are kept, and it is called for each.
    pub(crate) on_early_message: Option<Py<PyAny>>,
    /// Wait until handlers come or go, or a drain begins.
    pub(crate) for_handlers: Vec<u64>,
    /// Wait until a peer comes or goes.
    pub(crate) watching: Vec<u64>,
    /// How often that has happened.
    pub(crate) peer_changes: u64,
    /// It takes nothing new.
    pub(crate) is_leaving: bool,
    pub(crate) drained: bool,
}

impl NodeEntry {
    /// The entry of a node, beside which the rest of the core can be used.
    pub(crate) fn of(engine: &mut Engine, key: NodeKey) -> Option<&mut NodeEntry> {
        engine.node_value(key)?.get_mut()
    }
}

/// A connection as the binding knows it: the peer's subjects, and the streams on it.
#[derive(Default)]
pub(crate) struct ConnectionEntry {
    pub(crate) node: NodeKey,
    /// Names of subjects by the peer's numbers.
    pub(crate) names: Vec<Option<Py<PyString>>>,
    /// Their routes by the peer's numbers.
    pub(crate) routes: Vec<Option<Arc<Route>>>,
    pub(crate) generation: u64,
    /// Streams by their ids.
    pub(crate) streams: HashMap<u64, Py<StreamCore>>,
    pub(crate) handlers: HandlerQueue<QueuedHandler>,
}
