//! The streams of each connection, and the queue of those whose handlers have not started.

use std::collections::HashMap;
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyString;
use ztransport_engine::{ConnectionKey, NodeKey};
use ztransport_proto::flow_control::{HandlerQueue, Progress};

use crate::handlers::pool;
use crate::handlers::workers::{Job, StreamJob};
use crate::routing::routes::{Handler, Route};
use crate::runtime::Key;
use crate::runtime::core::{Core, Engine};
use crate::stream::state::StreamCore;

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

/// A stream whose handler has not started.
pub(crate) struct QueuedHandler {
    pub(crate) handler: Arc<Handler>,
    pub(crate) stream: Box<dyn StreamJob>,
    pub(crate) ticket: u64,
}

impl QueuedHandler {
    pub(crate) fn start(self, engine: &Bound<'_, Engine>) -> PyResult<()> {
        engine
            .get()
            .with(engine.py(), |core| core.waits.end(self.ticket))?;
        pool::begin(engine, &self.handler, Job::Stream(self.stream))
    }
}

/// Starts the queued handlers of a connection, as far as `handler_bytes_max` allows.
pub(crate) fn start_handlers(engine: &Bound<'_, Engine>, on: ConnectionKey) -> PyResult<()> {
    loop {
        let next = engine
            .get()
            .with(engine.py(), |core| core.next_handler(on))?;
        let Some(handler) = next else { return Ok(()) };
        handler.start(engine)?;
    }
}

/// Does so for each connection on which running handlers hold less than before.
pub(crate) fn start_due(engine: &Bound<'_, Engine>) -> PyResult<()> {
    let due = engine
        .get()
        .with(engine.py(), |core| std::mem::take(&mut core.handlers_due))?;
    due.into_iter()
        .try_for_each(|on| start_handlers(engine, on))
}

/// A stream has ended. A queued handler starts now: it may have all that the peer wanted to send.
pub(crate) fn forget(
    engine: &Bound<'_, Engine>,
    (on, id): Key,
) -> PyResult<Option<Py<StreamCore>>> {
    let (stream, queued) = engine.get().with(engine.py(), |core| {
        let Some(entry) = core.connection(on) else {
            return (None, None);
        };
        let removed = (entry.streams.remove(&id), entry.handlers.remove(id));
        if entry.handlers.has_waiting() {
            core.recheck_handlers(on);
        }
        removed
    })?;
    queued.map_or(Ok(()), |queued| queued.start(engine))?;
    Ok(stream)
}

impl Core {
    #[inline]
    pub(crate) fn connection(&mut self, key: ConnectionKey) -> Option<&mut ConnectionEntry> {
        self.engine.connection_value(key)?.get_or_default()
    }

    fn next_handler(&mut self, on: ConnectionKey) -> Option<QueuedHandler> {
        let node = self.connection(on)?.node;
        let bytes_max = self.node(node)?.handler_bytes_max;
        self.connection(on)?.handlers.pop(bytes_max)
    }

    fn recheck_handlers(&mut self, on: ConnectionKey) {
        if self.handlers_due.insert(on) {
            self.engine.wake();
        }
    }

    /// The reader of a stream has taken or finished messages.
    pub(crate) fn advance_stream(&mut self, (on, id): Key, progress: Progress) {
        self.engine.advance_stream(on, id, progress);
        if let Some(entry) = self.connection(on) {
            entry.handlers.record(id, progress);
            if entry.handlers.has_waiting() {
                self.recheck_handlers(on);
            }
        }
        if progress.finished > 0 && self.acknowledgement_pacer.is_due() {
            self.engine.flush_acknowledgements(on);
            self.acknowledgement_pacer.write(&mut self.engine);
        }
    }

    /// A stream is open: what happens to it is told until it ends.
    pub(crate) fn keep_stream(&mut self, (on, id): Key, stream: &Bound<'_, StreamCore>) {
        if let Some(connection) = self.connection(on) {
            connection.streams.insert(id, stream.clone().unbind());
        }
    }
}
