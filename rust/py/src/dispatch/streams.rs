//! Delivers the engine's stream events: openings, data, acknowledgements, ends and resets.

use std::slice::IterMut;
use std::sync::Arc;

use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::{Batch, ConnectionKey, Failure};
use ztransport_proto::event::{Event, Metadata, Payload};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use crate::convert;
use crate::dispatch::order;
use crate::handlers::message::report_failure;
use crate::peer::handle::PeerHandle;
use crate::routing::routes::Route;
use crate::runtime::Key;
use crate::runtime::core::Engine;
use crate::stream::state::{StreamCore, StreamError};
use crate::stream::table::{ConnectionEntry, QueuedHandler, StreamRef, forget, start_handlers};
use crate::stream::{outbound, progress};

/// Only messages of at least this size go straight into a reader's target, so that small ones do not
/// pay for looking for one.
const TARGET_MESSAGE_BYTES_MIN: usize = 32 * 1024;

/// The payload, metadata and deadline with which a peer has opened a stream.
pub(crate) struct Opening {
    pub(crate) payload: Py<PyBytes>,
    pub(crate) metadata: Option<Metadata>,
    pub(crate) deadline: Option<Time>,
}

/// Accepts a stream that a peer has opened and queues its handler, or resets it if there is no
/// handler.
pub(crate) fn accept(
    py: Python<'_>,
    peer_handle: &Py<PeerHandle>,
    route: &Route,
    key: Key,
    opening: Opening,
) -> PyResult<()> {
    let own = peer_handle.get();
    let engine = own.engine.get();
    let known = engine.with_node(py, own.node, |node| {
        (node.stream_class.clone_ref(py), node.early.clone())
    })?;
    let (class, early) = known.unzip();
    let (Some(handler), Some(class)) = (route.stream.clone().or(early.flatten()), class) else {
        let text = format!("no stream handler for {}", route.subject.bind(py));
        let (code, retry) = (FaultCode::NoHandler, Retry::NotStarted);
        return engine.with(py, |core| {
            core.engine.stream_reset(key.0, key.1, code, retry, &text);
        });
    };
    let made = class
        .bind(py)
        .call1((peer_handle, &route.subject, opening.payload))?;
    let stream = made.cast_into::<StreamCore>()?;
    stream.get().begin(key);
    stream.get().state.lock().is_served = true;
    if let Some(metadata) = opening.metadata {
        stream.get().received_metadata.get_or_init(|| metadata);
    }
    if let Some(deadline) = opening.deadline {
        stream.get().deadline.get_or_init(|| deadline);
    }
    let subject = route.subject.bind(py).to_str()?;
    engine.with(py, |core| {
        core.keep_stream(key, StreamRef::Strong(stream.clone().unbind()));
        let ticket = core.begin_wait(own.peer(), subject.into(), None);
        if let Some(connection) = core.connection(key.0) {
            let queued = QueuedHandler {
                handler: Arc::clone(&handler),
                stream: Box::new(stream.clone().unbind()),
                ticket,
            };
            connection.handlers.push(key.1, queued);
        }
    })?;
    start_handlers(own.engine.bind(py), key.0)
}

/// Buffers the message `first` of the stream `id`, and those of its messages that `rest` begins
/// with, so that the stream is looked up and its reader woken only once. If the reader has lent a
/// target, `first` goes there instead.
pub(crate) fn receive(
    engine: &Bound<'_, Engine>,
    batch: &Batch,
    id: u64,
    first: &Payload,
    rest: &mut IterMut<'_, Event>,
    is_behind: bool,
) -> PyResult<()> {
    if first.len() >= TARGET_MESSAGE_BYTES_MIN
        && !is_behind
        && let Some(stream) = find(engine, (batch.connection, id))?
        && stream.get().fill_target(engine.py(), batch.bytes(first))?
    {
        return match rest.as_slice() {
            [Event::StreamData { id: next, .. }, ..] if *next == id => Ok(()),
            _ => stream.get().report_demand(engine.py()),
        };
    }
    let chunk = |payload: &Payload| PyBytes::new(engine.py(), batch.bytes(payload)).unbind();
    let mut chunks = vec![chunk(first)];
    while let [Event::StreamData { id: next, payload }, ..] = rest.as_slice()
        && *next == id
    {
        chunks.push(chunk(payload));
        rest.next();
    }
    deliver(engine, (batch.connection, id), is_behind, |stream| {
        stream.get().received(stream.py(), chunks)
    })
}

/// Applies an event to its stream. Events for streams that have already ended are ignored. While the
/// turn `is_behind`, what the reader can see waits for the connection's backlog.
pub(crate) fn handle(
    engine: &Bound<'_, Engine>,
    batch: &Batch,
    event: Event,
    is_behind: bool,
) -> PyResult<()> {
    let (py, connection) = (engine.py(), batch.connection);
    let behind = is_behind.then_some(connection);
    match event {
        Event::StreamEnd { id } => deliver(engine, (connection, id), is_behind, |stream| {
            stream.get().end_received(stream.py())
        }),
        Event::StreamLeft { id } => deliver(engine, (connection, id), is_behind, |stream| {
            stream.get().leave_received(stream.py())
        }),
        Event::StreamCredit { id } => {
            with(engine, (connection, id), |stream| stream.wake_senders(py))
        }
        Event::StreamAcknowledged { id, count } => {
            deliver(engine, (connection, id), false, move |stream| {
                acknowledge(stream, count)
            })
        }
        Event::StreamLazy {
            id,
            count_max,
            bytes_max,
        } => with(engine, (connection, id), |stream| {
            stream.update_laziness(py, |laziness| laziness.queue = (count_max, bytes_max))
        }),
        Event::StreamReset {
            id,
            code,
            retry,
            text,
        } => {
            let why = StreamError::Reset(code, retry, convert::text(batch.bytes(&text)));
            let stream = forget(engine, (connection, id))?;
            if let Some(stream) = stream.as_ref().filter(|_| is_behind) {
                stream.get().state.lock().reset = Some(why.clone());
            }
            apply(engine, behind, stream, |stream| {
                stream.get().fail(stream.py(), why)
            })
        }
        Event::StreamHeaders { id, metadata } => with(engine, (connection, id), |stream| {
            stream.headers_received(py, metadata)
        }),
        Event::StreamTrailers { id, metadata } => with(engine, (connection, id), |stream| {
            stream.with_outbound(|outbound| outbound.response.trailers = Some(metadata));
            Ok(())
        }),
        Event::StreamFailed {
            id,
            code,
            retry,
            text,
            defect,
        } => {
            let why = StreamError::Failed(code, retry, convert::text(batch.bytes(&text)), defect);
            let stream = forget(engine, (connection, id))?;
            apply(engine, behind, stream, |stream| {
                outbound::failed(stream, why)
            })
        }
        Event::RelayChanged { id } => {
            (engine.get()).with(py, |core| core.engine.update_relays(connection, id))
        }
        Event::ProgressInquiry => progress::answer_inquiry(engine, connection),
        Event::StreamClosed { id } => {
            apply(engine, behind, forget(engine, (connection, id))?, complete)
        }
        _ => Ok(()),
    }
}

/// Like `apply`, for the stream `key`. One that is being collected gets the event from its finalizer.
#[inline]
fn deliver(
    engine: &Bound<'_, Engine>,
    key: Key,
    is_behind: bool,
    act: impl FnOnce(&Bound<'_, StreamCore>) -> PyResult<()> + Send + Sync + 'static,
) -> PyResult<()> {
    if let stream @ Some(_) = find(engine, key)? {
        return apply(engine, is_behind.then_some(key.0), stream, act);
    }
    engine.get().with(engine.py(), |core| {
        let stream = core
            .connection(key.0)
            .and_then(|entry| entry.streams.get_mut(&key.1));
        if let Some(StreamRef::Missed(events)) = stream {
            events.push(Box::new(act));
        }
    })
}

/// Acts on a stream, if there is one: now, or after the backlog of the connection `behind`.
#[inline]
fn apply(
    engine: &Bound<'_, Engine>,
    behind: Option<ConnectionKey>,
    stream: Option<Py<StreamCore>>,
    act: impl FnOnce(&Bound<'_, StreamCore>) -> PyResult<()> + Send + Sync + 'static,
) -> PyResult<()> {
    match (stream, behind) {
        (None, _) => Ok(()),
        (Some(stream), None) => act(stream.bind(engine.py())),
        (Some(stream), Some(from)) => {
            order::in_order(engine, from, move |engine| act(stream.bind(engine.py())))
        }
    }
}

/// Ends a stream that both sides have finished. All sent messages then count as acknowledged,
/// unless the peer has sent LEAVE, which says that it has not processed them all.
fn complete(stream: &Bound<'_, StreamCore>) -> PyResult<()> {
    if let Some(sent) = (stream.get().state).with(|state| (!state.peer_left).then_some(state.sent))
    {
        acknowledge(stream, sent)?;
    }
    stream.get().wake_acknowledged(stream.py(), u64::MAX)?;
    stream.get().completed(stream.py())
}

/// Records that the peer has acknowledged `count` messages, and calls the stream's
/// `on_acknowledged` callback.
fn acknowledge(stream: &Bound<'_, StreamCore>, count: u64) -> PyResult<()> {
    let (py, own) = (stream.py(), stream.get());
    let is_more = count > own.state.lock().acknowledged;
    own.acknowledge(py, count)?;
    let Some(callback) = own.acknowledgement_callback(py).filter(|_| is_more) else {
        return Ok(());
    };
    match callback.call1(py, (count,)) {
        Err(error) if error.is_instance_of::<PyException>(py) => report_failure(
            own.peer_handle(),
            own.name(py),
            error.into_value(py).bind(py),
        ),
        called => called.map(drop),
    }
}

fn find(engine: &Bound<'_, Engine>, key: Key) -> PyResult<Option<Py<StreamCore>>> {
    engine.get().with(engine.py(), |core| {
        let stream = core.connection(key.0)?.streams.get_mut(&key.1)?;
        stream.upgrade(engine.py())
    })
}

fn with(
    engine: &Bound<'_, Engine>,
    key: Key,
    act: impl FnOnce(&StreamCore) -> PyResult<()>,
) -> PyResult<()> {
    find(engine, key)?.map_or(Ok(()), |stream| act(stream.get()))
}

/// Fails the stream `id`, or else all streams, of a connection that is still open.
pub(crate) fn abort(
    engine: &Bound<'_, Engine>,
    connection: ConnectionKey,
    id: Option<u64>,
    error: &Failure,
) -> PyResult<()> {
    let py = engine.py();
    order::deliver_closed(engine, connection)?;
    let ids: Vec<u64> = match id {
        Some(id) => vec![id],
        None => engine.get().with(py, |core| {
            let entries = core.connection(connection).into_iter();
            entries
                .flat_map(|entry| entry.streams.keys().copied())
                .collect()
        })?,
    };
    for id in ids {
        if let Some(stream) = forget(engine, (connection, id))? {
            stream
                .get()
                .fail(py, StreamError::Lost(Some(error.clone())))?;
        }
    }
    Ok(())
}

/// Fails all streams of a connection that has ended.
pub(crate) fn lose_all(
    engine: &Bound<'_, Engine>,
    connection: ConnectionKey,
    entry: &mut ConnectionEntry,
    error: Option<&Failure>,
) -> PyResult<()> {
    while let Some(queued) = entry.handlers.pop(u64::MAX) {
        queued.start(engine)?;
    }
    for (_, mut stream) in entry.streams.drain() {
        let why = StreamError::Lost(error.cloned());
        let stream = stream.upgrade(engine.py());
        apply(engine, Some(connection), stream, |stream| {
            stream.get().fail(stream.py(), why)
        })?;
    }
    Ok(())
}
