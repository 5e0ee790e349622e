//! One turn: what arrived goes to handlers, subscriptions, streams and waiting tasks.

pub(crate) mod notices;
pub(crate) mod oneway;
pub(crate) mod streams;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pyo3::exceptions::{PyException, PyRuntimeError};
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::{Batch, ConnectionKey, NodeKey, Poll};
use ztransport_proto::event::{Event, Payload};
use ztransport_proto::fault::{FaultCode, Retry};

use crate::convert;
use crate::dispatch::streams::Opening;
use crate::errors::{self, Fault};
use crate::handlers::inbox::Run;
use crate::handlers::message::{self, Envelope, Message};
use crate::handlers::pool;
use crate::peer::link::Link;
use crate::routing::routes::{Handler, Route};
use crate::runtime::core::Engine;
use crate::runtime::ending::Busy;
use crate::runtime::long_waits;

/// How often, between handlers, the age of the output is looked at.
const OVERDUE_CHECK: Duration = Duration::from_micros(40);

/// Runs one turn and writes what it produced. `True` if there is more to do.
pub(crate) fn turn(engine: &Bound<'_, Engine>) -> PyResult<bool> {
    let py = engine.py();
    let _busy = Busy::new();
    let mut core = engine.get().lock(py)?;
    let Some(mut batch) = core.batch.take() else {
        return Err(PyRuntimeError::new_err(
            "a turn is running: a handler cannot run another",
        ));
    };
    core.turn_began = core.waiters.latest();
    core.streak.end();
    pool::begin_turn(&mut core);
    engine.get().end_forgotten(&mut core);
    let early = std::mem::take(&mut core.is_early_due).then(|| std::mem::take(&mut core.early));
    let mut senders = core.senders.release_backlog();
    let senders = core.waiters.take_signals(&mut senders);
    drop(core);
    let host = engine.get().host(py);
    host.forget_scopes();
    host.set_in_turn(true);
    let mut turn = Turn::new(engine);
    let delivered = early.map_or(Ok(()), |early| turn.deliver_early(early));
    let more = delivered.and_then(|()| {
        engine.get().resume_all(py, senders)?;
        let more = turn.run(&mut batch)?;
        long_waits::report_due(engine)?;
        streams::start_due(engine).map(|()| more)
    });
    let more = pool::end_turn(engine).and_then(|left| Ok(more? || left));
    host.set_in_turn(false);
    let mut core = engine.get().lock(py)?;
    core.batch = Some(batch);
    core.engine.flush();
    let more = more.map(|more| more || core.senders.has_backlog());
    drop(core);
    turn.fatal.map_or(more, Err)
}

/// A plain handler runs the loop inside its turn. Nothing that it waits for can come before it returns:
/// the waits it began end with an error, and not in a loop without end.
pub(crate) fn refuse_nested(engine: &Bound<'_, Engine>) -> PyResult<()> {
    let py = engine.py();
    let core = engine.get().lock(py)?;
    let begun = core.waiters.begun_since(py, core.turn_began);
    drop(core);
    for (token, waiter) in begun {
        engine.get().abort(py, token)?;
        let text = "a plain handler cannot run the event loop: make it an `async def` and await";
        let raised = errors::error(py, "NotSupported", text, None);
        engine.get().host(py).resume(py, &waiter, Err(raised))?;
    }
    Ok(())
}

/// What one turn keeps between two messages.
pub(crate) struct Turn<'a, 'py> {
    pub(crate) engine: &'a Bound<'py, Engine>,
    pub(crate) py: Python<'py>,
    pub(crate) from: ConnectionKey,
    pub(crate) link: Option<Py<Link>>,
    /// The route of the last message: the next is often for the same subject.
    pub(crate) last: Option<(u16, u64, Arc<Route>)>,
    pub(crate) run: Run,
    /// Consumed one-way messages whose credit was not given back yet.
    pub(crate) consumed: Option<(u16, u32, u64)>,
    pub(crate) handler_began: Instant,
    pub(crate) overdue_checked: Instant,
    /// An exception that must not be swallowed, such as `KeyboardInterrupt`.
    pub(crate) fatal: Option<PyErr>,
}

impl<'a, 'py> Turn<'a, 'py> {
    fn new(engine: &'a Bound<'py, Engine>) -> Turn<'a, 'py> {
        let now = Instant::now();
        Turn {
            engine,
            py: engine.py(),
            from: ConnectionKey::default(),
            link: None,
            last: None,
            run: Run::default(),
            consumed: None,
            handler_began: now,
            overdue_checked: now,
            fatal: None,
        }
    }

    fn run(&mut self, batch: &mut Batch) -> PyResult<bool> {
        loop {
            let polled = self.engine.get().lock(self.py)?.engine.poll(batch);
            match polled.map_err(|failure| errors::failure(self.py, &failure, None))? {
                Poll::Idle => return Ok(false),
                Poll::Yield => return Ok(true),
                Poll::Work => self.work(batch)?,
            }
        }
    }

    fn work(&mut self, batch: &mut Batch) -> PyResult<()> {
        for notice in std::mem::take(&mut batch.notices) {
            let (peer, node) = (batch.peer, batch.node);
            notices::handle(self.engine, peer, node, notice, &mut batch.info)?;
        }
        // Only now: the notices may have made the peer.
        self.handler_began = Instant::now();
        self.begin(batch)?;
        let mut events = std::mem::take(&mut batch.events);
        let result = events.iter_mut().try_for_each(|event| match event {
            Event::Send {
                subject,
                metadata,
                payload,
            } if self.run.goes_on_with(*subject) => self.run.push(
                self.py,
                self.from,
                self.link.as_ref(),
                metadata.take(),
                batch.bytes(payload),
            ),
            _ => self.handle(batch, std::mem::replace(event, Event::Greeted)),
        });
        events.clear();
        batch.events = events;
        result
            .and_then(|()| self.end_run())
            .and_then(|()| self.release_consumed())
    }

    /// Turns to another peer.
    fn begin(&mut self, batch: &mut Batch) -> PyResult<()> {
        self.from = batch.connection;
        self.last = None;
        let mut core = self.engine.get().lock(self.py)?;
        let former = core.learn_subjects(self.py, batch);
        core.read_at = (core.engine.now(), self.handler_began);
        let peer = core.peer(batch.peer);
        let link = peer.and_then(|entry| entry.held.link(self.py));
        drop(core);
        drop(former);
        self.link = link;
        Ok(())
    }

    fn handle(&mut self, batch: &Batch, event: Event) -> PyResult<()> {
        match event {
            Event::Send {
                subject,
                metadata,
                payload,
            } => {
                let envelope = Envelope {
                    from: self.from,
                    request: None,
                    number: subject,
                    deadline: None,
                    metadata,
                };
                self.send(batch, envelope, &payload)
            }
            Event::Reply { token, payload } => {
                let value = PyBytes::new(self.py, batch.bytes(&payload))
                    .into_any()
                    .unbind();
                notices::complete(self.engine, token, Ok(value))
            }
            Event::Request {
                id,
                subject,
                deadline,
                metadata,
                payload,
            } => {
                let envelope = Envelope {
                    from: self.from,
                    request: Some(id),
                    number: subject,
                    deadline,
                    metadata,
                };
                self.request(batch, id, envelope, &payload)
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
            } => {
                let error = match code {
                    // This side still waits: the other's clock was the first to say that time is over.
                    FaultCode::Cancelled => errors::expired(self.py),
                    _ => errors::fault(self.py, code, retry, &convert::text(batch.bytes(&text))),
                };
                notices::complete(self.engine, token, Err(error))
            }
            Event::Expired { token } => {
                notices::complete(self.engine, token, Err(errors::expired(self.py)))
            }
            Event::Cancelled { id } => pool::cancel(self.engine, (self.from, id)),
            Event::Room { subject } => {
                let mut core = self.engine.get().lock(self.py)?;
                let tokens = core.senders.release_subject(batch.peer, subject);
                self.engine.get().resume_tokens(self.py, core, tokens)
            }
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
                let Some(link) = &self.link else {
                    return Ok(());
                };
                let opening = Opening {
                    payload,
                    metadata,
                    deadline,
                };
                streams::accept(self.py, link, &route, (self.from, id), opening)
            }
            other => streams::handle(self.engine, batch, other),
        }
    }

    pub(crate) fn bytes(&self, batch: &Batch, payload: &Payload) -> Py<PyBytes> {
        PyBytes::new(self.py, batch.bytes(payload)).unbind()
    }

    pub(crate) fn route(&mut self, subject: u16) -> PyResult<Option<Arc<Route>>> {
        let generation = self.engine.get().generation.load(Ordering::Relaxed);
        if let Some((last, made, route)) = &self.last
            && (*last, *made) == (subject, generation)
        {
            return Ok(Some(Arc::clone(route)));
        }
        let mut core = self.engine.get().lock(self.py)?;
        let (route, stale) = core.route(self.py, self.from, subject, generation);
        drop(core);
        drop(stale);
        self.last = route.clone().map(|route| (subject, generation, route));
        Ok(route)
    }

    fn request(
        &mut self,
        batch: &Batch,
        id: u64,
        envelope: Envelope,
        payload: &Payload,
    ) -> PyResult<()> {
        self.end_run()?;
        let Some(route) = self.route(envelope.number)? else {
            return Ok(());
        };
        let Some(link) = &self.link else {
            return Ok(());
        };
        let Some(handler) = &route.handler else {
            if route.inbox.is_some() && self.take_as_send(id)? {
                let envelope = Envelope {
                    from: self.from,
                    request: None,
                    ..envelope
                };
                return self.send(batch, envelope, payload);
            }
            if let Some(early) = self.early_handler(link.get().node)? {
                let payload = self.bytes(batch, payload);
                let message = self.message(link, &route, envelope, payload)?;
                return self.call(&route, &early, &message).map(drop);
            }
            let text = format!("no handler for {}", route.subject.bind(self.py));
            let chosen = Fault::new(FaultCode::NoHandler, Retry::NotStarted, &text);
            return message::fault(self.py, link.get(), (self.from, id), &chosen);
        };
        let message = self.message(link, &route, envelope, self.bytes(batch, payload))?;
        self.call(&route, handler, &message).map(drop)
    }

    /// What takes calls while their node has no handler yet.
    fn early_handler(&self, node: NodeKey) -> PyResult<Option<Arc<Handler>>> {
        let mut core = self.engine.get().lock(self.py)?;
        Ok(core.node(node).and_then(|node| node.early.clone()))
    }

    pub(crate) fn message(
        &self,
        link: &Py<Link>,
        route: &Route,
        envelope: Envelope,
        payload: Py<PyBytes>,
    ) -> PyResult<Bound<'py, Message>> {
        let (py, subject) = (self.py, route.subject.clone_ref(self.py));
        Bound::new(
            py,
            Message::new(link.clone_ref(py), subject, payload, envelope),
        )
    }

    /// Gives a message to its handler; a sync handler runs now. Returns whether it has ended.
    pub(crate) fn call(
        &mut self,
        route: &Route,
        handler: &Arc<Handler>,
        message: &Bound<'py, Message>,
    ) -> PyResult<bool> {
        if handler.is_async {
            pool::begin_message(self.engine, handler, message)?;
            return Ok(false);
        }
        let mut has_ended = true;
        let called = handler
            .ambient
            .call(handler.function.bind(self.py), message.as_any());
        match called {
            Ok(result) if convert::is_awaitable(&result)? => {
                has_ended = false;
                let rest = handler.going_on(result)?;
                pool::begin_message(self.engine, &rest, message)?;
            }
            Ok(result) => message.get().answer(&result)?,
            Err(error) => self.failed(message, error)?,
        }
        self.after_handler(route)?;
        Ok(has_ended)
    }

    fn failed(&mut self, message: &Bound<'py, Message>, error: PyErr) -> PyResult<()> {
        if error.is_instance_of::<PyException>(self.py) {
            return message.get().refuse(self.py, error);
        }
        message.get().fault(self.py, &Fault::handler_failure())?;
        self.fatal = Some(error);
        Ok(())
    }

    /// Watches the handler's time, and that its peers' output does not wait for the next handlers.
    fn after_handler(&mut self, route: &Route) -> PyResult<()> {
        let now = Instant::now();
        let took_ns = (now - self.handler_began).as_nanos() as u64;
        // The next handler begins about now: one reading of the clock serves both.
        self.handler_began = now;
        if now - self.overdue_checked < OVERDUE_CHECK {
            return Ok(());
        }
        self.overdue_checked = now;
        let mut core = self.engine.get().lock(self.py)?;
        if core.engine.flush_overdue() {
            core.engine.flush();
        }
        let node = self.link.as_ref().map(|link| link.get().node);
        let Some(node) = node.and_then(|node| core.node(node)) else {
            return Ok(());
        };
        if took_ns <= node.handler_budget_ns {
            return Ok(());
        }
        node.counters
            .count_slow(route.subject.bind(self.py).to_str()?, took_ns);
        drop(core);
        let took = (&route.subject, took_ns / 1_000_000);
        self.engine.get().host(self.py).log(self.py, "slow", took)
    }
}
