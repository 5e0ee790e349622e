//! Delivers the engine's events to handlers, subscriptions, streams and waiting tasks.
//!
//! A *turn* is one call from the event loop into the engine. It polls the engine for batches of
//! events, each from one connection, and delivers them until the engine is idle or has used up its
//! budget. Then it flushes all output at once.

mod application_thread;
mod backlog;
mod calls;
mod long_waits;
mod oneway;
mod order;
mod peer_events;
mod streams;
mod subjects;
mod turn;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::{Batch, Poll};
use ztransport_proto::event::Event;

use crate::convert;
use crate::dispatch::streams::Opening;
use crate::dispatch::turn::Turn;
use crate::errors;
use crate::handlers::message::Envelope;
use crate::handlers::{pool, unread};
use crate::peer::fault::ReceivedFault;
use crate::peer::reply::ResponseMetadata;
use crate::routing::routes::RESERVED_PREFIX;
use crate::runtime::core::Engine;
use crate::stream::table;

pub(crate) use application_thread::{application_thread_turn, needs_loop};

/// Runs one turn (the engine's part of a loop iteration): delivers all ready events and flushes the
/// output. Returns `true` if work remains, so that the event loop must call again without waiting
/// for I/O.
pub(crate) fn turn(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    let py = engine.py();
    engine.get().check_caller(py)?;
    engine.get().backend().resume_deferred(py)?;
    let begun = engine.get().with(py, |core| {
        let batch = core.batch.take()?;
        core.turn_began = core.waiters.latest();
        engine.get().slice.renew();
        pool::begin_turn(core);
        engine.get().clean_up_dropped(core);
        let senders = core.senders.release_backlog();
        let is_due = std::mem::take(&mut core.is_batch_due);
        core.retry_early();
        Some((batch, is_due, !core.workers().backlog.is_empty(), senders))
    })?;
    let Some((mut batch, is_batch_due, is_behind, senders)) = begun else {
        return Err(PyRuntimeError::new_err(
            "the engine is dispatching messages: a handler cannot re-enter it",
        ));
    };
    let backend = engine.get().backend();
    backend.forget_scopes();
    backend.set_in_turn(true);
    let mut turn = Turn::new(engine);
    turn.is_behind = is_behind;
    let woken = engine.get().with(py, |core| core.wake(senders));
    let more = woken.and_then(|()| {
        if is_batch_due {
            turn.work(&mut batch)?;
        }
        let more = turn.run(&mut batch)?;
        unread::resume(engine)?;
        if is_behind {
            turn.catch_up()?;
        }
        long_waits::report_due(engine)?;
        table::start_due(engine).map(|()| more)
    });
    let more = pool::end_turn(engine).and_then(|left| Ok(more? || left));
    backend.set_in_turn(false);
    let (has_more, error) = (matches!(more, Ok(true)), turn.fatal.take().or(more.err()));
    let has_more = engine.get().with(py, |core| {
        core.batch = Some(batch);
        core.flush();
        let has_more = has_more || core.senders.has_backlog();
        // An exception replaces the result, so the descriptor must ask for the next turn.
        if error.is_some() && (has_more || core.workers().has_more()) {
            core.engine.wake();
        }
        has_more
    })?;
    error.map_or(Ok(has_more), Err)
}

/// Runs a turn that the event loop has not asked for. The loop does not see its result, so the
/// descriptor must ask for the next turn.
fn extra_turn(engine: &Bound<'_, Engine>) -> PyResult<()> {
    match turn(engine)? {
        true => engine.get().with(engine.py(), |core| core.engine.wake()),
        false => Ok(()),
    }
}

/// Delivers the peer events that are already queued, without I/O and without a turn's budget, and
/// then runs a turn if it `polls`. During a turn it does nothing, because they must not overtake the
/// messages that are being delivered.
pub(crate) fn settle(engine: &Bound<'_, Engine>, polls: bool) -> PyResult<()> {
    let (py, own) = (engine.py(), engine.get());
    match own.with(py, |core| core.batch.is_some().then_some(core.is_batch_due))? {
        None => return Ok(()),
        Some(true) => extra_turn(engine)?,
        Some(false) => {}
    }
    let mut batch = Batch::new();
    while own.with(py, |core| core.engine.poll_queued(&mut batch))? {
        for event in batch.peer_events.drain(..) {
            peer_events::handle(engine, batch.peer, batch.node, event, &mut None)?;
        }
    }
    order::deliver_ended(engine)?;
    match polls {
        true => extra_turn(engine),
        false => Ok(()),
    }
}

/// Fails with `NotSupported` all waits that tasks have begun since the engine started delivering
/// the current events.
///
/// This is for a synchronous handler that runs the event loop re-entrantly. The engine delivers
/// nothing until that handler returns, so its waits would never end.
pub(crate) fn refuse_nested(engine: &Bound<'_, Engine>) -> PyResult<()> {
    let py = engine.py();
    let begun = engine
        .get()
        .with(py, |core| core.waiters.begun_since(py, core.turn_began))?;
    for (token, waiter) in begun {
        engine.get().abort(py, token)?;
        let text =
            "a synchronous handler cannot run the event loop: make it an `async def` and await";
        let raised = errors::error(py, "NotSupported", text, None);
        waiter.get().resume(py, Err(raised))?;
    }
    Ok(())
}

impl Turn<'_, '_> {
    fn run(&mut self, batch: &mut Batch) -> PyResult<bool> {
        loop {
            match self.poll(batch)? {
                Poll::Idle => return Ok(false),
                Poll::Yield => return Ok(true),
                Poll::Work => self.work(batch)?,
            }
        }
    }

    fn poll(&self, batch: &mut Batch) -> PyResult<Poll> {
        let engine = self.engine.get();
        let polled = engine.with(self.py, |core| core.engine.poll(batch))?;
        polled.map_err(|failure| errors::failure(self.py, &failure, None))
    }

    fn work(&mut self, batch: &mut Batch) -> PyResult<()> {
        for event in std::mem::take(&mut batch.peer_events) {
            let (peer, node) = (batch.peer, batch.node);
            let handled = peer_events::handle(self.engine, peer, node, event, &mut batch.info);
            self.defer_error(handled);
        }
        // `begin` looks up the peer's handle, so it must follow the peer events above, which may
        // have created that handle.
        self.begin_slice();
        self.begin(batch)?;
        let mut events = std::mem::take(&mut batch.events);
        let mut rest = events.iter_mut();
        while let Some(event) = rest.next() {
            let delivered = match event {
                Event::StreamData { id, payload } => self.end_run().and_then(|()| {
                    streams::receive(self.engine, batch, *id, payload, &mut rest, self.is_behind)
                }),
                // Counts are cumulative, so only the last of consecutive ones matters.
                Event::StreamAcknowledged { id, .. } if matches!(rest.as_slice(), [Event::StreamAcknowledged { id: next, .. }, ..] if next == id) => {
                    Ok(())
                }
                Event::Send {
                    subject,
                    metadata,
                    payload,
                } if self.run.is_active_for(*subject) => self.run.push(
                    self.py,
                    self.from,
                    self.peer_handle.as_ref(),
                    metadata.take(),
                    batch.bytes(payload),
                ),
                Event::Send { subject, .. } | Event::Request { subject, .. }
                    if self.repeats_route(*subject) =>
                {
                    self.call_run(batch, event, &mut rest)
                }
                _ => self.handle(batch, event),
            };
            self.defer_error(delivered);
        }
        events.clear();
        batch.events = events;
        self.end_batch()
    }

    /// Prepares for the events of a batch: switches to its connection and peer, and records its new
    /// subjects.
    fn begin(&mut self, batch: &mut Batch) -> PyResult<()> {
        self.from = batch.connection;
        self.last = None;
        self.response = ResponseMetadata::default();
        let (_former, peer_handle) = self.engine.get().with(self.py, |core| {
            let former = core.learn_subjects(self.py, batch);
            core.read_at = (core.engine.now(), self.handler_began);
            self.is_draining = core.engine.is_draining(batch.node);
            let peer = core.peer(batch.peer);
            (
                former,
                peer.and_then(|entry| entry.handle_ref.upgrade(self.py)),
            )
        })?;
        self.peer_handle = peer_handle;
        Ok(())
    }

    fn handle(&mut self, batch: &Batch, event: &mut Event) -> PyResult<()> {
        if let Some((envelope, payload)) = self.open(batch, event) {
            return match envelope.request {
                Some(id) => self.request(id, envelope, payload),
                None => self.send(envelope, payload),
            };
        }
        match std::mem::replace(event, Event::HandshakeComplete) {
            Event::Reply { token, payload } => {
                let message = PyBytes::new(self.py, batch.bytes(&payload));
                let value = match &self.peer_handle {
                    Some(peer_handle) if peer_handle.get().is_grpc_server() => {
                        std::mem::take(&mut self.response).reply(&message)?
                    }
                    _ => message.into_any(),
                };
                self.complete(token, Ok(value.unbind()))
            }
            Event::ReplyMetadata {
                headers, trailers, ..
            } => {
                self.response = ResponseMetadata { headers, trailers };
                Ok(())
            }
            other => self.handle_rare(batch, other),
        }
    }

    fn handle_rare(&mut self, batch: &Batch, event: Event) -> PyResult<()> {
        self.end_run()?;
        match event {
            Event::Fault {
                token,
                code,
                retry,
                text,
                defect,
            } => {
                let fault = ReceivedFault {
                    code,
                    retry,
                    text: convert::text(batch.bytes(&text)),
                    defect,
                    response: std::mem::take(&mut self.response),
                };
                self.fail(token, fault)
            }
            Event::Expired { token } => {
                peer_events::complete(self.engine, token, Err(errors::expired(self.py)))
            }
            Event::Cancelled { id } => pool::cancel(self.engine, (self.from, id)),
            Event::GoAway { .. } => peer_events::goaway(self.engine, batch.peer),
            Event::SubjectCredit { subject } => self.engine.get().with(self.py, |core| {
                let tokens = core.senders.release_subject(batch.peer, subject);
                core.wake(tokens);
            }),
            Event::StreamOpened {
                id,
                subject,
                deadline,
                metadata,
                payload,
            } => {
                let Some(route) = self.route(subject)? else {
                    return Ok(());
                };
                let payload = self.bytes(batch, &payload);
                let Some(peer_handle) = &self.peer_handle else {
                    return Ok(());
                };
                let opening = Opening {
                    payload,
                    metadata,
                    deadline,
                };
                streams::accept(self.py, peer_handle, &route, (self.from, id), opening)
            }
            other => streams::handle(self.engine, batch, other, self.is_behind),
        }
    }

    /// Completes an outgoing request with its peer's error reply.
    fn fail(&self, token: u64, fault: ReceivedFault) -> PyResult<()> {
        let outcome = match self.engine.get().is_application_thread() {
            true => Py::new(self.py, fault).map(Py::into_any),
            false => Err(fault.to_error(self.py)),
        };
        self.complete(token, outcome)
    }

    /// Serves a request, or puts it into the backlog.
    fn request(&mut self, id: u64, mut envelope: Envelope, payload: &[u8]) -> PyResult<()> {
        self.end_run()?;
        let Some(route) = self.route(envelope.number)? else {
            return Ok(());
        };
        if route.handler.is_none() && route.inbox.is_some() && self.treat_as_one_way(id)? {
            envelope.request = None;
            return self.send(envelope, payload);
        }
        // A group's probe must not wait behind its messages, or a busy replica would seem dead.
        if self.is_behind && !route.subject.to_str(self.py)?.starts_with(RESERVED_PREFIX) {
            return self.delay(&route, envelope, payload);
        }
        self.serve(&route, id, envelope, payload)
    }
}
