//! Streams by their ids: opened by a peer, fed with what arrives, lost with their connection.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::{Batch, ConnectionKey, Failure};
use ztransport_proto::event::{Event, Metadata};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::flow_control::Progress;
use ztransport_proto::time::Time;

use crate::convert;
use crate::handlers::message::Key;
use crate::handlers::pool;
use crate::peer::link::Link;
use crate::routing::routes::{ConnectionEntry, Handler, Route};
use crate::runtime::core::{Core, Engine};
use crate::stream::{StreamCore, Trouble};

/// What a peer said when it opened a stream.
pub(crate) struct Opening {
    pub(crate) payload: Py<PyBytes>,
    pub(crate) metadata: Option<Metadata>,
    pub(crate) deadline: Option<Time>,
}

/// A stream whose handler has not started.
pub(crate) struct QueuedHandler {
    handler: Arc<Handler>,
    stream: Py<StreamCore>,
    ticket: u64,
}

impl QueuedHandler {
    fn start(self, engine: &Bound<'_, Engine>) -> PyResult<()> {
        engine.get().lock(engine.py())?.end_wait(self.ticket);
        pool::begin_stream(engine, &self.handler, self.stream.bind(engine.py()))
    }
}

/// A peer opened a stream: its handler gets it, or the peer is told that there is none.
pub(crate) fn accept(
    py: Python<'_>,
    link: &Py<Link>,
    route: &Route,
    key: Key,
    opening: Opening,
) -> PyResult<()> {
    let own = link.get();
    let mut core = own.engine.get().lock(py)?;
    let node = core.node(own.node);
    let known = node.map(|node| (node.stream_class.clone_ref(py), node.early.clone()));
    let (class, early) = known.unzip();
    let (Some(handler), Some(class)) = (route.stream.clone().or(early.flatten()), class) else {
        let text = format!("no stream handler for {}", route.subject.bind(py));
        core.engine
            .stream_reset(key.0, key.1, FaultCode::NoHandler, Retry::NotStarted, &text);
        return Ok(());
    };
    drop(core);
    let pairs = opening
        .metadata
        .map(|block| convert::metadata_dict(py, &block))
        .transpose()?;
    let made = class
        .bind(py)
        .call1((link, &route.subject, opening.payload, pairs))?;
    let stream = made.cast_into::<StreamCore>()?;
    stream.get().begin(key);
    if let Some(deadline) = opening.deadline {
        stream.get().deadline.get_or_init(|| deadline);
    }
    let mut core = own.engine.get().lock(py)?;
    core.keep_stream(key, &stream);
    let ticket = core.begin_wait(own.peer(), route.subject.bind(py).to_str()?.into(), None);
    if let Some(connection) = core.connection(key.0) {
        let stream = stream.unbind();
        connection.handlers.push(
            key.1,
            QueuedHandler {
                handler,
                stream,
                ticket,
            },
        );
    }
    drop(core);
    start_handlers(own.engine.bind(py), key.0)
}

/// Starts the queued handlers of a connection, as far as `handler_bytes_max` allows.
fn start_handlers(engine: &Bound<'_, Engine>, on: ConnectionKey) -> PyResult<()> {
    loop {
        let next = engine.get().lock(engine.py())?.next_handler(on);
        let Some(handler) = next else { return Ok(()) };
        handler.start(engine)?;
    }
}

/// Does so for each connection on which running handlers hold less than before.
pub(crate) fn start_due(engine: &Bound<'_, Engine>) -> PyResult<()> {
    let due = std::mem::take(&mut engine.get().lock(engine.py())?.handlers_due);
    due.into_iter()
        .try_for_each(|on| start_handlers(engine, on))
}

/// Acts on what happened to a stream; what belongs to none that is known is over.
pub(crate) fn handle(engine: &Bound<'_, Engine>, batch: &Batch, event: Event) -> PyResult<()> {
    let (py, on) = (engine.py(), batch.connection);
    match event {
        Event::StreamData { id, payload } => match find(engine, (on, id))? {
            Some(stream) => stream
                .get()
                .received(py, PyBytes::new(py, batch.bytes(&payload)).unbind()),
            None => Ok(()),
        },
        Event::StreamEnd { id } => with(engine, (on, id), |stream| stream.end_received(py)),
        Event::StreamRoom { id } => with(engine, (on, id), |stream| stream.wake_senders(py)),
        Event::StreamAcknowledged { id, count } => {
            with(engine, (on, id), |stream| stream.acknowledge(py, count))
        }
        Event::StreamReset { id, code, text } => {
            let why = Trouble::Reset(code, convert::text(batch.bytes(&text)));
            forget(engine, (on, id))?.map_or(Ok(()), |stream| stream.get().fail(py, why))
        }
        Event::StreamClosed { id } => {
            forget(engine, (on, id))?.map_or(Ok(()), |stream| stream.get().closed(py))
        }
        _ => Ok(()),
    }
}

fn find(engine: &Bound<'_, Engine>, key: Key) -> PyResult<Option<Py<StreamCore>>> {
    let mut core = engine.get().lock(engine.py())?;
    let streams = core.connection(key.0).map(|entry| &entry.streams);
    let stream = streams.and_then(|streams| streams.get(&key.1));
    Ok(stream.map(|stream| stream.clone_ref(engine.py())))
}

fn with(
    engine: &Bound<'_, Engine>,
    key: Key,
    act: impl FnOnce(&StreamCore) -> PyResult<()>,
) -> PyResult<()> {
    find(engine, key)?.map_or(Ok(()), |stream| act(stream.get()))
}

/// A stream has ended. A queued handler starts now: it may have all that the peer wanted to send.
pub(crate) fn forget(
    engine: &Bound<'_, Engine>,
    (on, id): Key,
) -> PyResult<Option<Py<StreamCore>>> {
    let mut core = engine.get().lock(engine.py())?;
    let Some(entry) = core.connection(on) else {
        return Ok(None);
    };
    let (stream, queued) = (entry.streams.remove(&id), entry.handlers.remove(id));
    if entry.handlers.has_waiting() {
        core.recheck_handlers(on);
    }
    drop(core);
    queued.map_or(Ok(()), |queued| queued.start(engine))?;
    Ok(stream)
}

impl Core {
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

/// A connection has ended, and with it all of its streams.
pub(crate) fn lose_all(
    engine: &Bound<'_, Engine>,
    entry: &mut ConnectionEntry,
    error: Option<&Failure>,
) -> PyResult<()> {
    while let Some(queued) = entry.handlers.pop(u64::MAX) {
        queued.start(engine)?;
    }
    for (_, stream) in entry.streams.drain() {
        stream
            .get()
            .fail(engine.py(), Trouble::Lost(error.cloned()))?;
    }
    Ok(())
}
