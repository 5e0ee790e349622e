//! The streams of each connection, and the queue of those whose handlers have not started.

use std::collections::HashMap;
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::{PyString, PyWeakrefReference};
use ztransport_engine::{ConnectionKey, NodeKey};
use ztransport_proto::flow_control::{HandlerQueue, Progress};

use crate::handlers::pool;
use crate::handlers::workers::{Job, PendingJob, StreamJob};
use crate::routing::routes::{Handler, Route};
use crate::runtime::Key;
use crate::runtime::core::{Core, Engine};
use crate::stream::state::StreamCore;

/// The binding's state for one connection: the peer's subject numbers, and the open streams.
#[derive(Default)]
pub(crate) struct ConnectionEntry {
    pub(crate) node: NodeKey,
    /// The subjects' names, indexed by the numbers that the peer has given them.
    pub(crate) names: Vec<Option<Py<PyString>>>,
    /// The cached handlers and subscription of each subject, indexed by subject number. They are
    /// valid while `generation` equals `Engine::generation`.
    pub(crate) routes: Vec<Option<Arc<Route>>>,
    pub(crate) generation: u64,
    /// Streams by their ids.
    pub(crate) streams: HashMap<u64, StreamRef>,
    pub(crate) handlers: HandlerQueue<QueuedHandler>,
}

/// A connection's reference to an open stream.
pub(crate) enum StreamRef {
    Strong(Py<StreamCore>),
    /// A stream that this side has opened. It closes once the program no longer refers to it.
    Weak(Py<PyWeakrefReference>),
    /// The events that a dropped stream has missed. The garbage collector clears weak references
    /// before it runs finalizers.
    Missed(Vec<MissedEvent>),
}

pub(crate) type MissedEvent = Box<dyn FnOnce(&Bound<'_, StreamCore>) -> PyResult<()> + Send + Sync>;

impl StreamRef {
    /// Returns the stream for the delivery of an event; `None` if it is being collected.
    #[inline]
    pub(crate) fn upgrade(&mut self, py: Python<'_>) -> Option<Py<StreamCore>> {
        let stream = match self {
            StreamRef::Strong(stream) => return Some(stream.clone_ref(py)),
            StreamRef::Weak(weak) => weak.bind(py).upgrade_as().ok().flatten(),
            StreamRef::Missed(_) => return None,
        };
        if stream.is_none() {
            *self = StreamRef::Missed(Vec::new());
        }
        stream.map(Bound::unbind)
    }
}

/// A stream whose handler has not started yet. It starts when the messages held by the connection's
/// running handlers take less than `handler_bytes_max`.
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
        let pending = PendingJob::new(&self.handler, Job::Stream(self.stream));
        pool::begin_stream(engine, pending)
    }
}

/// Starts the queued handlers of a connection, as far as `handler_bytes_max` allows.
pub(crate) fn start_handlers(
    engine: &Bound<'_, Engine>,
    connection: ConnectionKey,
) -> PyResult<()> {
    loop {
        let next = engine
            .get()
            .with(engine.py(), |core| core.next_handler(connection))?;
        let Some(handler) = next else { return Ok(()) };
        handler.start(engine)?;
    }
}

/// Starts queued stream handlers on each connection whose running handlers have made progress.
pub(crate) fn start_due(engine: &Bound<'_, Engine>) -> PyResult<()> {
    let due = engine
        .get()
        .with(engine.py(), |core| std::mem::take(&mut core.handlers_due))?;
    due.into_iter()
        .try_for_each(|connection| start_handlers(engine, connection))
}

/// Passes all queued stream handlers of a node that has stopped to the pool, which refuses them.
pub(crate) fn refuse_queued(engine: &Bound<'_, Engine>, node: NodeKey) -> PyResult<()> {
    let (py, own) = (engine.py(), engine.get());
    for connection in own.with(py, |core| core.engine.connections(node))? {
        let next = |core: &mut Core| core.connection(connection)?.handlers.pop(u64::MAX);
        while let Some(handler) = own.with(py, next)? {
            handler.start(engine)?;
        }
    }
    Ok(())
}

/// Removes a stream that has ended, and returns it. If its handler has not started yet, it starts
/// now, because the stream may hold a complete set of messages from the peer.
pub(crate) fn forget(
    engine: &Bound<'_, Engine>,
    (connection, id): Key,
) -> PyResult<Option<Py<StreamCore>>> {
    let (stream, queued) = engine.get().with(engine.py(), |core| {
        let Some(entry) = core.connection(connection) else {
            return (None, None);
        };
        let removed = (entry.streams.remove(&id), entry.handlers.remove(id));
        if entry.handlers.has_waiting() {
            core.recheck_handlers(connection);
        }
        removed
    })?;
    queued.map_or(Ok(()), |queued| queued.start(engine))?;
    Ok(stream.and_then(|mut stream| stream.upgrade(engine.py())))
}

impl Core {
    #[inline]
    pub(crate) fn connection(&mut self, key: ConnectionKey) -> Option<&mut ConnectionEntry> {
        self.engine.connection_value(key)?.get_or_default()
    }

    fn next_handler(&mut self, connection: ConnectionKey) -> Option<QueuedHandler> {
        let node = self.connection(connection)?.node;
        let bytes_max = self.node(node)?.handler_bytes_max;
        self.connection(connection)?.handlers.pop(bytes_max)
    }

    fn recheck_handlers(&mut self, connection: ConnectionKey) {
        if self.handlers_due.insert(connection) {
            self.engine.wake();
        }
    }

    /// Reports to the engine that a stream's reader has taken or finished messages. This may let
    /// queued handlers start, and may write an acknowledgement immediately.
    pub(crate) fn advance_stream(&mut self, (connection, id): Key, progress: Progress) {
        self.engine.advance_stream(connection, id, progress);
        self.record_progress((connection, id), progress);
    }

    /// Like `advance_stream`, for messages that were forwarded to the stream `sink`.
    pub(crate) fn advance_forwarded(&mut self, source: Key, sink: Key, progress: Progress) {
        self.engine.advance_forwarded(source, sink, progress);
        self.record_progress(source, progress);
    }

    #[inline]
    fn record_progress(&mut self, (connection, id): Key, progress: Progress) {
        if let Some(entry) = self.connection(connection) {
            entry.handlers.record(id, progress);
            if entry.handlers.has_waiting() {
                self.recheck_handlers(connection);
            }
        }
        if progress.finished > 0 && self.acknowledgement_pacer.is_due() {
            self.engine.flush_acknowledgements(connection);
            self.acknowledgement_pacer.write(&mut self.engine);
        }
    }

    /// Registers an open stream with its connection, so that it receives its events.
    pub(crate) fn keep_stream(&mut self, (connection, id): Key, stream: StreamRef) {
        if let Some(entry) = self.connection(connection) {
            entry.streams.insert(id, stream);
        }
    }
}
