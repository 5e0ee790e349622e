//! A subscription's buffer, where one-way messages wait until the application reads them.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use pyo3::exceptions::PyStopAsyncIteration;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyString};
use ztransport_engine::{ConnectionKey, NodeKey};
use ztransport_proto::event::Metadata;
use ztransport_proto::flow_control::{Credit, SubscriptionLedger};

use crate::errors;
use crate::gc::{self, Visit, Visited};
use crate::handlers::message::{Envelope, Message};
use crate::peer::handle::PeerHandle;
use crate::runtime::core::Engine;
use crate::runtime::guarded::Guarded;
use crate::runtime::node::NodeCore;

/// The sender of buffered messages, to which their flow-control credit is returned: its connection,
/// and the subject's number on that connection.
type Sender = (ConnectionKey, u16);

struct State {
    items: VecDeque<Py<PyAny>>,
    ledger: SubscriptionLedger<Sender>,
    /// Whether the reader uses `payloads()`, so that `bytes` are buffered instead of `Message`
    /// objects.
    payloads_only: bool,
    reader: Option<u64>,
    closed: bool,
}

impl State {
    /// Returns the result of reading from an empty buffer: `StopAsyncIteration` if the subscription
    /// is closed, else `None`.
    fn nothing<T>(&self) -> PyResult<Option<T>> {
        match self.closed {
            true => Err(PyStopAsyncIteration::new_err(())),
            false => Ok(None),
        }
    }
}

/// The buffer of one subscription, and the native base class of `Subscription`.
#[pyclass(frozen, subclass, module = "ztransport._ztransport")]
pub(crate) struct Inbox {
    engine: Py<Engine>,
    node: NodeKey,
    subject: Py<PyString>,
    state: Guarded<State>,
}

#[pymethods]
impl Inbox {
    #[new]
    fn new(node: &Bound<'_, NodeCore>, subject: Py<PyString>, buffer_bytes_max: u64) -> Inbox {
        let engine = node.get().engine.clone_ref(node.py());
        let state = State {
            items: VecDeque::new(),
            ledger: SubscriptionLedger::new(buffer_bytes_max),
            payloads_only: false,
            reader: None,
            closed: false,
        };
        Inbox {
            engine,
            node: node.get().key,
            subject,
            state: Guarded::new(state),
        }
    }

    /// The subject whose one-way messages arrive here.
    #[getter]
    fn subject(&self, py: Python<'_>) -> Py<PyString> {
        self.subject.clone_ref(py)
    }

    #[getter]
    fn _engine(&self, py: Python<'_>) -> Py<Engine> {
        self.engine.clone_ref(py)
    }

    /// The number of unread bytes.
    #[getter]
    fn buffered_bytes(&self) -> u64 {
        self.state.lock().ledger.bytes()
    }

    /// Returns an awaitable that completes when there is a message to read, or the subscription
    /// ends.
    fn _readable(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let engine = self.engine.bind(py);
        if self.unread() > 0 {
            return Engine::pause(engine);
        }
        let (reader, text) = (
            self.state.lock().reader,
            "a subscription has one reader at a time",
        );
        engine.get().check_one_reader(py, reader, text)?;
        Engine::park(engine, |_, token| self.state.lock().reader = Some(token)).map(Py::into_any)
    }

    /// End the subscription, and all iteration over it.
    ///
    /// Unread messages are dropped and counted as ``unroutable``.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let subject = self.subject.bind(py).to_str()?;
        let (_unread, _route, due) = self.engine.get().with(py, |core| {
            let mut state = self.state.lock();
            let unread = std::mem::take(&mut state.items);
            // Unsubscribe only on the first `close`. On a repeated one, the subject may belong to a
            // new subscription, which must not be removed.
            let node = core.node(self.node).filter(|_| !state.closed);
            let route = node.and_then(|node| {
                node.counters.unroutable += unread.len() as u64;
                node.routes.unsubscribe(subject)
            });
            (unread, route, state.ledger.take_all())
        })?;
        self.engine.get().generation.fetch_add(1, Ordering::Relaxed);
        self.release(py, due)?;
        self.end(py)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.engine, &self.subject])
    }
}

impl Inbox {
    /// Takes the next message. Returns `None` if the buffer is empty, or if the task has run for so
    /// long that it must first yield to the event loop.
    #[inline]
    pub(crate) fn next(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        self.engine.get().check_caller(py)?;
        let taken = self.state.with(|state| {
            if state.payloads_only {
                return Ok(None);
            } else if state.items.is_empty() {
                return state.nothing();
            }
            let may_go_on = self.engine.get().may_receive();
            let Some(item) = may_go_on.then(|| state.items.pop_front()).flatten() else {
                return Ok(None);
            };
            let bytes = item.bind(py).cast::<Message>()?.get().credit_bytes(py);
            Ok(Some((item, state.ledger.take(bytes))))
        })?;
        let Some((item, due)) = taken else {
            return self.check_messages(py).map(|()| None);
        };
        if !due.is_empty() {
            self.release(py, due)?;
        }
        Ok(Some(item))
    }

    /// Takes all buffered messages; `None` if there are none.
    pub(crate) fn messages<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyList>>> {
        self.check_messages(py)?;
        self.take_all(py, false)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    pub(crate) fn unread(&self) -> usize {
        self.state.lock().items.len()
    }

    /// Returns messages or payloads to the front of the buffer, and wakes its reader.
    pub(crate) fn put_back(&self, py: Python<'_>, items: &[Bound<'_, PyAny>]) -> PyResult<()> {
        let reader = self.state.with(|state| {
            for item in items.iter().rev() {
                let (bytes, payload) = match item.cast::<Message>().map(Bound::get) {
                    Ok(message) => (message.credit_bytes(py), message.payload_ref().as_any()),
                    Err(_) => (item.len()? as u64, item.as_unbound()),
                };
                state.ledger.put_back(bytes);
                state.items.push_front(match state.payloads_only {
                    true => payload.clone_ref(py),
                    false => item.clone().unbind(),
                });
            }
            PyResult::Ok(state.reader.take())
        })?;
        self.engine.get().with(py, |core| core.wake(reader))
    }

    fn check_messages(&self, py: Python<'_>) -> PyResult<()> {
        match self.state.lock().payloads_only {
            true => Err(payloads_only(py)),
            false => Ok(()),
        }
    }

    /// Marks the subscription as closed, and wakes its reader.
    pub(crate) fn end(&self, py: Python<'_>) -> PyResult<()> {
        self.engine.get().with(py, |core| {
            let mut state = self.state.lock();
            state.closed = true;
            core.wake(state.reader.take());
        })
    }

    /// Takes all buffered messages, or their payloads; `None` if there are none.
    pub(crate) fn take_all<'py>(
        &self,
        py: Python<'py>,
        as_payloads: bool,
    ) -> PyResult<Option<Bound<'py, PyList>>> {
        self.engine.get().check_caller(py)?;
        let taken = self.state.with(|state| {
            let was_messages = !std::mem::replace(&mut state.payloads_only, as_payloads);
            if state.items.is_empty() {
                return state.nothing();
            }
            let items = std::mem::take(&mut state.items);
            Ok(Some((items, state.ledger.take_all(), was_messages)))
        })?;
        let Some((items, due, was_messages)) = taken else {
            return Ok(None);
        };
        self.release(py, due)?;
        if as_payloads && was_messages {
            return payloads(py, items).map(Some);
        }
        PyList::new(py, items).map(Some)
    }

    fn release(&self, py: Python<'_>, due: Vec<Credit<Sender>>) -> PyResult<()> {
        self.engine.get().with(py, |core| {
            for Credit {
                sender,
                count,
                bytes,
            } in due
            {
                core.engine.release(sender.0, sender.1, count, bytes);
            }
        })
    }
}

#[cold]
fn payloads_only(py: Python<'_>) -> PyErr {
    let text = "this subscription is read as payloads: its messages are not kept";
    errors::configuration(py, text)
}

/// Extracts the payloads of the messages that were buffered before the reader switched to
/// `payloads()`.
fn payloads(py: Python<'_>, items: VecDeque<Py<PyAny>>) -> PyResult<Bound<'_, PyList>> {
    let payload = |item: Py<PyAny>| match item.bind(py).cast::<Message>() {
        Ok(message) => message.get().payload_ref().clone_ref(py).into_any(),
        Err(_) => item,
    };
    PyList::new(py, items.into_iter().map(payload))
}

/// Consecutive messages from one connection for one subscription. They are collected so that the
/// subscription is locked, and its reader woken, only once.
#[derive(Default)]
pub(crate) struct Run {
    inbox: Option<Py<Inbox>>,
    subject: u16,
    items: Vec<Py<PyAny>>,
    bytes: u64,
    payloads_only: bool,
}

impl Run {
    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Whether messages of this subject are being collected, so that the next one can be added
    /// without looking up its route. No Python code runs while they are collected, so the route
    /// cannot have changed.
    #[inline]
    pub(crate) fn is_active_for(&self, subject: u16) -> bool {
        self.subject == subject && !self.items.is_empty()
    }

    #[inline]
    pub(crate) fn continues(&self, inbox: &Py<PyAny>, subject: u16) -> bool {
        self.subject == subject && self.inbox.as_ref().is_some_and(|own| own.is(inbox))
    }

    pub(crate) fn begin(&mut self, inbox: &Bound<'_, PyAny>, subject: u16) -> PyResult<()> {
        let inbox = inbox.cast::<Inbox>()?;
        self.payloads_only = inbox.get().state.lock().payloads_only;
        self.inbox = Some(inbox.clone().unbind());
        self.subject = subject;
        Ok(())
    }

    /// Adds a message to those collected for the subscription: as `bytes` if its reader wants only
    /// payloads, else as a `Message`.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        py: Python<'_>,
        from: ConnectionKey,
        peer_handle: Option<&Py<PeerHandle>>,
        metadata: Option<Metadata>,
        payload: &[u8],
    ) -> PyResult<()> {
        self.bytes += (payload.len() + metadata.as_ref().map_or(0, |block| block.len())) as u64;
        let payload = PyBytes::new(py, payload).unbind();
        if self.payloads_only {
            self.items.push(payload.into_any());
        } else if let (Some(peer_handle), Some(inbox)) = (peer_handle, &self.inbox) {
            let envelope = Envelope {
                from,
                request: None,
                number: self.subject,
                deadline: None,
                metadata,
            };
            let subject = inbox.get().subject(py);
            let message = Message::new(peer_handle.clone_ref(py), subject, payload, envelope);
            message.take_credit();
            self.items.push(Py::new(py, message)?.into_any());
        }
        Ok(())
    }

    /// Moves the collected messages into the subscription's buffer, and wakes its reader.
    pub(crate) fn deliver(
        &mut self,
        engine: &Bound<'_, Engine>,
        from: ConnectionKey,
    ) -> PyResult<()> {
        let py = engine.py();
        let Some(inbox) = self.inbox.take() else {
            return Ok(());
        };
        let credit = Credit {
            sender: (from, self.subject),
            count: self.items.len() as u32,
            bytes: std::mem::take(&mut self.bytes),
        };
        let (is_closed, reader) = inbox.get().state.with(|state| {
            state.ledger.push(credit);
            state.items.extend(self.items.drain(..));
            (state.closed, state.reader.take())
        });
        if is_closed {
            // A Python finalizer closed the subscription while these messages were being collected.
            // Closing it again drops them and returns their credit.
            return inbox.get().close(py);
        }
        engine.get().with(py, |core| {
            core.wake(reader);
            core.note_buffered(inbox.get().node);
        })
    }
}
