//! A subscription's buffer: one-way messages wait here until they are taken.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pyo3::exceptions::PyStopAsyncIteration;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyString};
use ztransport_engine::{ConnectionKey, NodeKey};
use ztransport_proto::event::Metadata;

use crate::core::Engine;
use crate::errors;
use crate::link::Link;
use crate::message::{Envelope, Message};
use crate::waiters::Waiter;

/// Messages that are taken one by one before their sender gets credit for others.
const TAKEN_COUNT_MAX: u32 = 64;

/// Messages of one peer and subject that one credit gives back.
#[derive(Clone, Copy)]
struct Share {
    from: ConnectionKey,
    subject: u16,
    count: u32,
    bytes: u64,
}

#[derive(Default)]
struct State {
    items: VecDeque<Py<PyAny>>,
    /// What the items cost their senders, in order.
    shares: VecDeque<Share>,
    /// Messages and bytes of the first share that were taken one by one.
    taken: (u32, u64),
    bytes: u64,
    /// The consumer wants payloads and not messages.
    payloads_only: bool,
    reader: Option<u64>,
    closed: bool,
}

impl State {
    /// What a reader finds when nothing waits: the end, or nothing yet.
    fn nothing<T>(&self) -> PyResult<Option<T>> {
        match self.closed {
            true => Err(PyStopAsyncIteration::new_err(())),
            false => Ok(None),
        }
    }

    /// Notes that the first message was taken; what its sender gets back, now and then.
    fn note_taken(&mut self, py: Python<'_>, item: &Py<PyAny>) -> Option<Share> {
        let message = item.bind(py).cast::<Message>().ok()?;
        let bytes = message.get().credit_bytes(py);
        self.bytes -= bytes;
        self.taken.0 += 1;
        self.taken.1 += bytes;
        let share = self.shares.front_mut()?;
        if self.taken.0 < share.count.min(TAKEN_COUNT_MAX) {
            return None;
        }
        let (count, bytes) = std::mem::take(&mut self.taken);
        let taken = Share {
            count,
            bytes,
            ..*share
        };
        share.count -= count;
        share.bytes -= bytes;
        if share.count == 0 {
            self.shares.pop_front();
        }
        Some(taken)
    }

    /// Takes all credit that is still to be given back.
    fn take_shares(&mut self) -> VecDeque<Share> {
        self.taken = (0, 0);
        std::mem::take(&mut self.shares)
    }
}

/// The buffer of one subscription; `Subscription` in Python is below it.
///
/// A sender gets its credit back when its messages are taken, so what is buffered for one sender
/// never exceeds its window, and all together not more than `buffer_bytes_max`.
#[pyclass(frozen, subclass, module = "ztransport._ztransport")]
pub(crate) struct Inbox {
    engine: Py<Engine>,
    node: NodeKey,
    subject: Py<PyString>,
    buffer_bytes_max: u64,
    state: Mutex<State>,
}

#[pymethods]
impl Inbox {
    #[new]
    fn new(
        node: &Bound<'_, crate::node::NodeCore>,
        subject: Py<PyString>,
        buffer_bytes_max: u64,
    ) -> Inbox {
        let engine = node.get().engine.clone_ref(node.py());
        let buffer_bytes_max = buffer_bytes_max.max(node.get().subject_window_bytes);
        Inbox {
            engine,
            node: node.get().key,
            subject,
            buffer_bytes_max,
            state: Mutex::default(),
        }
    }

    #[getter]
    fn subject(&self, py: Python<'_>) -> Py<PyString> {
        self.subject.clone_ref(py)
    }

    /// Bytes that wait to be taken.
    #[getter]
    fn buffered_bytes(&self) -> u64 {
        self.state().bytes
    }

    /// The next message; none if there is none yet.
    fn _next(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        self.engine.get().check_caller(py)?;
        let mut state = self.state();
        if state.payloads_only {
            drop(state);
            return Err(payloads_only(py));
        }
        let Some(item) = state.items.pop_front() else {
            return state.nothing();
        };
        let taken = state.note_taken(py, &item);
        drop(state);
        if taken.is_some() {
            self.release(py, taken)?;
        }
        Ok(Some(item))
    }

    /// All messages that wait; none if there are none yet.
    fn _messages<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyList>>> {
        self.check_messages(py)?;
        self.take_all(py, false)
    }

    /// All payloads that wait; none if there are none yet.
    fn _payloads<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyList>>> {
        self.take_all(py, true)
    }

    /// What to wait for until there is something to take.
    fn _readable(&self, py: Python<'_>) -> PyResult<Py<Waiter>> {
        let engine = self.engine.bind(py);
        let sleeper = engine.get().host(py).sleeper(py)?;
        let mut core = engine.get().lock(py)?;
        let mut state = self.state();
        if state
            .reader
            .is_some_and(|token| core.waiters.get(token).is_some())
        {
            return Err(errors::configuration(
                py,
                "a subscription has one reader at a time",
            ));
        }
        let waiter = core.waiters.park(engine, sleeper)?;
        state.reader = Some(waiter.get().token());
        Ok(waiter)
    }

    /// Ends the subscription; what waits is dropped and its senders get their credit back.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.engine.get().lock(py)?;
        let node = core.node(self.node);
        let subject = self.subject.bind(py).to_str()?;
        let own = node.and_then(|node| node.routes.unsubscribe(subject));
        drop(core);
        drop(own);
        self.engine.get().generation.fetch_add(1, Ordering::Relaxed);
        let mut state = self.state();
        let unread = (std::mem::take(&mut state.items), state.take_shares());
        state.bytes = 0;
        drop(state);
        self.release(py, unread.1)?;
        self.end(py)
    }
}

impl Inbox {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check_messages(&self, py: Python<'_>) -> PyResult<()> {
        match self.state().payloads_only {
            true => Err(payloads_only(py)),
            false => Ok(()),
        }
    }

    /// Nothing will come any more: wakes the reader.
    pub(crate) fn end(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.engine.get().lock(py)?;
        let mut state = self.state();
        state.closed = true;
        let waiter = state
            .reader
            .take()
            .and_then(|token| core.waiters.take_signal(token));
        drop((state, core));
        self.engine
            .get()
            .resume_all(py, waiter.into_iter().collect())
    }

    fn take_all<'py>(
        &self,
        py: Python<'py>,
        as_payloads: bool,
    ) -> PyResult<Option<Bound<'py, PyList>>> {
        self.engine.get().check_caller(py)?;
        let mut state = self.state();
        let was_messages = !state.payloads_only;
        state.payloads_only = as_payloads;
        if state.items.is_empty() {
            return state.nothing();
        }
        let items = std::mem::take(&mut state.items);
        let shares = state.take_shares();
        state.bytes = 0;
        drop(state);
        self.release(py, shares)?;
        if as_payloads && was_messages {
            return payloads(py, items).map(Some);
        }
        PyList::new(py, items).map(Some)
    }

    fn release(&self, py: Python<'_>, shares: impl IntoIterator<Item = Share>) -> PyResult<()> {
        let mut core = self.engine.get().lock(py)?;
        for share in shares {
            core.engine
                .release(share.from, share.subject, share.count, share.bytes);
        }
        self.engine.get().finish(py, core)
    }
}

#[cold]
fn payloads_only(py: Python<'_>) -> PyErr {
    let text = "this subscription is read as payloads: its messages are not kept";
    errors::configuration(py, text)
}

/// The payloads of messages that were buffered before anybody asked for payloads.
fn payloads(py: Python<'_>, items: VecDeque<Py<PyAny>>) -> PyResult<Bound<'_, PyList>> {
    let payload = |item: Py<PyAny>| match item.bind(py).cast::<Message>() {
        Ok(message) => message.get().payload_ref().clone_ref(py).into_any(),
        Err(_) => item,
    };
    PyList::new(py, items.into_iter().map(payload))
}

/// Messages that arrived one after the other for the same subscription.
#[derive(Default)]
pub(crate) struct Run {
    inbox: Option<Arc<Py<Inbox>>>,
    subject: u16,
    items: Vec<Py<PyAny>>,
    bytes: u64,
    payloads_only: bool,
}

impl Run {
    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Whether the next message of a subject goes where the last one did. Nothing of Python runs
    /// within a run, so nobody can have unsubscribed meanwhile.
    #[inline]
    pub(crate) fn goes_on_with(&self, subject: u16) -> bool {
        self.subject == subject && !self.items.is_empty()
    }

    #[inline]
    pub(crate) fn continues(&self, inbox: &Arc<Py<Inbox>>, subject: u16) -> bool {
        self.subject == subject
            && self
                .inbox
                .as_ref()
                .is_some_and(|own| Arc::ptr_eq(own, inbox))
    }

    pub(crate) fn begin(&mut self, py: Python<'_>, inbox: &Arc<Py<Inbox>>, subject: u16) {
        self.payloads_only = inbox.bind(py).get().state().payloads_only;
        self.inbox = Some(Arc::clone(inbox));
        self.subject = subject;
    }

    /// Adds a message in the form that the subscriber reads.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        py: Python<'_>,
        from: ConnectionKey,
        link: Option<&Py<Link>>,
        metadata: Option<Metadata>,
        payload: &[u8],
    ) -> PyResult<()> {
        self.bytes += (payload.len() + metadata.as_ref().map_or(0, |block| block.len())) as u64;
        let payload = PyBytes::new(py, payload).unbind();
        if self.payloads_only {
            self.items.push(payload.into_any());
        } else if let (Some(link), Some(inbox)) = (link, &self.inbox) {
            let envelope = Envelope {
                from,
                request: None,
                number: self.subject,
                deadline: None,
                metadata,
            };
            let subject = inbox.get().subject(py);
            let message = Message::new(link.clone_ref(py), subject, payload, envelope);
            self.items.push(Py::new(py, message)?.into_any());
        }
        Ok(())
    }

    /// Moves the run into its buffer and wakes the reader.
    pub(crate) fn deliver(
        &mut self,
        engine: &Bound<'_, Engine>,
        from: ConnectionKey,
    ) -> PyResult<()> {
        let py = engine.py();
        let Some(inbox) = self.inbox.take() else {
            return Ok(());
        };
        let share = Share {
            from,
            subject: self.subject,
            count: self.items.len() as u32,
            bytes: std::mem::take(&mut self.bytes),
        };
        let mut state = inbox.get().state();
        if state.bytes + share.bytes > inbox.get().buffer_bytes_max || state.closed {
            drop(state);
            return self.overflow(engine, inbox.get(), share);
        }
        state.bytes += share.bytes;
        state.shares.push_back(share);
        state.items.extend(self.items.drain(..));
        let reader = state.reader.take();
        drop(state);
        let Some(token) = reader else { return Ok(()) };
        let waiter = engine.get().lock(py)?.waiters.take_signal(token);
        engine.get().resume_all(py, waiter.into_iter().collect())
    }

    /// More senders than the buffer has room for: the run is dropped and counted.
    #[cold]
    fn overflow(
        &mut self,
        engine: &Bound<'_, Engine>,
        inbox: &Inbox,
        share: Share,
    ) -> PyResult<()> {
        self.items.clear();
        let mut core = engine.get().lock(engine.py())?;
        if let Some(node) = core.node(inbox.node) {
            node.counters.overflowed += u64::from(share.count);
        }
        core.engine
            .release(share.from, share.subject, share.count, share.bytes);
        Ok(())
    }
}
