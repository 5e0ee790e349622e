//! Maps the numbers by which a peer refers to subjects on a connection to those subjects' handlers
//! and subscriptions.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyString;
use ztransport_engine::{Batch, ConnectionKey};

use crate::routing::routes::Route;
use crate::runtime::core::Core;

impl Core {
    /// Records the subject numbers that the peer has defined in this batch. A number may be reused
    /// for another subject, which invalidates its cached route. Such routes are returned for the
    /// caller to drop after unlocking the engine, since that can run Python code.
    pub(crate) fn learn_subjects(&mut self, py: Python<'_>, batch: &mut Batch) -> Vec<Arc<Route>> {
        let mut former = Vec::new();
        if batch.subjects.is_empty() {
            return former;
        }
        let Some(known) = self.connection(batch.connection) else {
            return former;
        };
        known.node = batch.node;
        for (number, name) in batch.subjects.drain(..) {
            let index = usize::from(number);
            if known.names.len() <= index {
                known.names.resize_with(index + 1, || None);
            }
            known.names[index] = Some(PyString::new(py, &name).unbind());
            former.extend(known.routes.get_mut(index).and_then(Option::take));
        }
        former
    }

    /// Returns the route (handlers and subscription) for a subject number, which is looked up on
    /// first use and then cached. If the node's handlers have changed, it also returns the stale
    /// routes, for the caller to drop after unlocking the engine.
    pub(crate) fn route(
        &mut self,
        py: Python<'_>,
        from: ConnectionKey,
        subject: u16,
        generation: u64,
    ) -> (Option<Arc<Route>>, Vec<Option<Arc<Route>>>) {
        let Some(entry) = self.connection(from) else {
            return (None, Vec::new());
        };
        let mut stale = Vec::new();
        if entry.generation != generation {
            entry.generation = generation;
            stale = std::mem::take(&mut entry.routes);
        }
        let index = usize::from(subject);
        if let Some(Some(route)) = entry.routes.get(index) {
            return (Some(Arc::clone(route)), stale);
        }
        let name = entry.names.get(index).and_then(Option::as_ref);
        let (name, node) = (name.map(|name| name.clone_ref(py)), entry.node);
        let (Some(name), Some(node)) = (name, self.node(node)) else {
            return (None, stale);
        };
        // `to_str` cannot fail, because the Python string was created from UTF-8.
        let text = name.bind(py).to_str().unwrap_or_default();
        let route = Arc::new(node.routes.resolve(text, name.clone_ref(py)));
        let Some(entry) = self.connection(from) else {
            return (Some(route), stale);
        };
        if entry.routes.len() <= index {
            entry.routes.resize_with(index + 1, || None);
        }
        entry.routes[index] = Some(Arc::clone(&route));
        (Some(route), stale)
    }
}
