//! Streams: messages both ways on one subject, each way with its own credit and end.

pub(crate) mod flow;

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Mutex, OnceLock};

use pyo3::exceptions::PyStopAsyncIteration;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList, PyString};
use ztransport_engine::{ConnectionKey, Failure, Refusal};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::flow_control::StreamLedger;
use ztransport_proto::time::Time;

use crate::convert;
use crate::errors;
use crate::handlers::message;
use crate::peer::link::Link;
use crate::peer::ticket::Ticket;
use crate::routing::routes::NodeEntry;
use crate::runtime::senders::Flow;
use crate::runtime::waiters::Waiter;

#[derive(Default)]
pub(crate) struct State {
    pub(crate) id: Option<u64>,
    pub(crate) chunks: VecDeque<Py<PyBytes>>,
    pub(crate) ledger: StreamLedger,
    /// The peer sends no more.
    pub(crate) ended: bool,
    /// We send no more.
    pub(crate) finished: bool,
    /// Our user has left: what still arrives is for nobody.
    pub(crate) left: bool,
    pub(crate) failure: Option<Trouble>,
    /// The failure was raised to our user.
    pub(crate) is_known: bool,
    pub(crate) sent: u64,
    pub(crate) acknowledged: u64,
    pub(crate) reader: Option<u64>,
    /// The count that each task waits for, and its token.
    pub(crate) acknowledgements: BTreeSet<(u64, u64)>,
}

/// One stream; `Stream` in Python is below it.
#[pyclass(frozen, subclass, module = "ztransport._ztransport")]
pub(crate) struct StreamCore {
    pub(crate) link: Py<Link>,
    /// The connection it was opened on.
    pub(crate) opened_on: OnceLock<ConnectionKey>,
    /// When the peer stops waiting, if it has said so.
    pub(crate) deadline: OnceLock<Time>,
    pub(crate) subject: Py<PyString>,
    pub(crate) payload: Py<PyBytes>,
    pub(crate) metadata: Box<[u8]>,
    pub(crate) state: Mutex<State>,
}

#[pymethods]
impl StreamCore {
    #[new]
    #[pyo3(signature = (peer, subject, payload, metadata = None))]
    fn new(
        peer: Py<Link>,
        subject: Py<PyString>,
        payload: &Bound<'_, PyAny>,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<StreamCore> {
        let payload = match payload.cast::<PyBytes>() {
            Ok(bytes) => bytes.clone(),
            Err(_) => PyBytes::new(payload.py(), convert::body(payload)?.as_slice()),
        };
        let metadata = convert::metadata_block(metadata)?.into_boxed_slice();
        Ok(StreamCore {
            link: peer,
            opened_on: OnceLock::new(),
            deadline: OnceLock::new(),
            subject,
            payload: payload.unbind(),
            metadata,
            state: Mutex::default(),
        })
    }

    #[getter]
    fn peer(&self, py: Python<'_>) -> Py<Link> {
        self.link.clone_ref(py)
    }

    #[getter]
    fn subject(&self, py: Python<'_>) -> Py<PyString> {
        self.subject.clone_ref(py)
    }

    /// What the stream was opened with.
    #[getter]
    fn payload(&self, py: Python<'_>) -> Py<PyBytes> {
        self.payload.clone_ref(py)
    }

    /// When a gRPC client stops waiting, on the host loop's clock.
    #[getter]
    fn deadline(&self, py: Python<'_>) -> PyResult<Option<f64>> {
        let host_time = |deadline: &Time| self.engine().host_time(py, *deadline);
        self.deadline.get().map(host_time).transpose()
    }

    #[getter]
    fn metadata<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        convert::metadata_dict(py, &self.metadata)
    }

    /// Sends headers to a gRPC client before the first message.
    fn set_headers(&self, headers: &Bound<'_, PyAny>) -> PyResult<()> {
        message::set_metadata(self.link(), self.key(headers.py())?, headers, false)
    }

    /// Sends headers to a gRPC client after the last message.
    fn set_trailers(&self, trailers: &Bound<'_, PyAny>) -> PyResult<()> {
        message::set_metadata(self.link(), self.key(trailers.py())?, trailers, true)
    }

    /// Messages sent so far.
    #[getter]
    fn sent_count(&self) -> u64 {
        self.state().sent
    }

    /// Messages the peer has consumed, of those sent.
    #[getter]
    fn acknowledged_count(&self) -> u64 {
        self.state().acknowledged
    }

    /// Whether the peer has finished its side.
    #[getter]
    fn is_peer_finished(&self) -> bool {
        self.state().ended
    }

    /// Whether this node is shutting down.
    #[getter]
    fn is_draining(&self, py: Python<'_>) -> PyResult<bool> {
        let mut core = self.engine().lock(py)?;
        Ok(core
            .node(self.link().node)
            .is_none_or(|node| node.is_leaving))
    }

    /// What to wait for until that may have changed.
    fn _node_changed(&self, py: Python<'_>) -> PyResult<Py<Waiter>> {
        let waiter = self.park(py, |_, _| ())?;
        let core = &mut *self.engine().lock(py)?;
        if let Some(node) = NodeEntry::of(&mut core.engine, self.link().node) {
            let tokens = &mut node.for_handlers;
            if tokens.len() == tokens.capacity() {
                tokens.retain(|token| core.waiters.get(*token).is_some());
                tokens.reserve(tokens.len());
            }
            tokens.push(waiter.get().token());
        }
        Ok(waiter)
    }

    /// Opens the stream at the peer, unless that would have to wait.
    fn _open(slf: &Bound<'_, Self>) -> PyResult<bool> {
        let (py, own) = (slf.py(), slf.get());
        if own.state().id.is_some() {
            return Ok(true);
        }
        let link = own.link.get();
        let payload = own.payload.bind(py);
        let subject = own.subject.bind(py).to_str()?;
        convert::check_subject(py, subject)?;
        let body = convert::body_of_bytes(payload);
        let mut core = link.engine.get().lock(py)?;
        let peer = link.peer();
        let flow = || Flow::Opening(peer, subject.into());
        if core.senders.must_queue(flow) {
            return Ok(false);
        }
        match core.engine.open_stream(peer, subject, body, &own.metadata) {
            Ok(key) => {
                own.begin(key);
                core.keep_stream(key, slf);
                link.engine.get().finish(py, core).map(|()| true)
            }
            Err(Refusal::WouldBlock) => {
                let blocked = core.engine.take_blocked(peer);
                core.senders.block(flow(), blocked);
                link.engine.get().finish(py, core).map(|()| false)
            }
            Err(Refusal::Oversize { limit }) => {
                drop(core);
                let text = format!(
                    "a stream opens with a payload of at most {limit} bytes: send the rest on it"
                );
                Err(own.named(py, errors::error(py, "LimitExceeded", &text, None)))
            }
            Err(refusal) => Err(link.refused_call(py, core, &refusal, "stream", subject)),
        }
    }

    /// Sends a message now.
    ///
    /// # Errors
    /// `WouldBlock` when there is no room.
    fn send_nowait(&self, payload: &Bound<'_, PyAny>) -> PyResult<()> {
        match self.send(payload, true)? {
            true => Ok(()),
            false => {
                let py = payload.py();
                Err(self.named(py, errors::would_block(py, true)))
            }
        }
    }

    /// Sends a message unless there is no room or others have their turn.
    fn _send(&self, payload: &Bound<'_, PyAny>) -> PyResult<bool> {
        Ok(self.goes_on(payload)? && self.send(payload, true)?)
    }

    /// Sends messages until there is no room or others have their turn; returns how many were sent.
    fn _send_many(&self, payloads: &Bound<'_, PyList>, start: usize) -> PyResult<usize> {
        let mut sent = start;
        while let Ok(payload) = payloads.get_item(sent)
            && self.goes_on(&payload)?
            && self.send(&payload, sent + 1 == payloads.len())?
        {
            sent += 1;
        }
        Ok(sent)
    }

    /// Sends messages while there is room; returns how many were sent.
    fn send_many_nowait(&self, payloads: &Bound<'_, PyList>) -> PyResult<usize> {
        let mut sent = 0;
        while let Ok(payload) = payloads.get_item(sent)
            && self.send(&payload, sent + 1 == payloads.len())?
        {
            sent += 1;
        }
        Ok(sent)
    }

    /// Says that this side sends no more.
    fn _finish(&self, py: Python<'_>) -> PyResult<()> {
        self.finish_sending(py)
    }

    /// The next message; none if there is none yet.
    fn _next(&self, py: Python<'_>) -> PyResult<Option<Py<PyBytes>>> {
        self.read(py, |state| state.take(py, false))
    }

    /// All messages that wait; none if there are none yet. Those to `hold` are not acknowledged
    /// by taking more.
    #[pyo3(signature = (hold = false))]
    fn _batch<'py>(&self, py: Python<'py>, hold: bool) -> PyResult<Option<Bound<'py, PyList>>> {
        let chunks = self.read(py, |state| {
            let chunks = std::mem::take(&mut state.chunks);
            for chunk in &chunks {
                state.ledger.take(chunk.bind(py).as_bytes().len(), hold);
            }
            (!chunks.is_empty()).then_some(chunks)
        })?;
        chunks.map(|chunks| PyList::new(py, chunks)).transpose()
    }

    /// Sends the messages that have arrived on `sink`, and takes those that it accepts, to hold.
    /// Returns whether it accepted all; none if none had arrived.
    fn _forward(&self, py: Python<'_>, sink: &StreamCore) -> PyResult<Option<bool>> {
        let first = |state: &mut State| state.chunks.front().map(|chunk| chunk.clone_ref(py));
        let mut next = self.read(py, first)?;
        if next.is_none() {
            return Ok(None);
        }
        while let Some(chunk) = &next
            && sink.send(chunk.bind(py), false)?
        {
            let mut state = self.state();
            state.take(py, true);
            next = first(&mut state);
        }
        self.advance(py, self.state())?;
        Ok(Some(next.is_none()))
    }

    /// Acknowledges all messages up to and including number `count`, counted from the first of the
    /// stream.
    ///
    /// It is for messages taken with `batches(hold=True)`. A count that was given before has no
    /// effect; one beyond what was taken raises `ConfigurationError`.
    #[pyo3(name = "acknowledge")]
    fn release(&self, py: Python<'_>, count: u64) -> PyResult<()> {
        self.engine().check_caller(py)?;
        let ((on, id), taken) = (self.key(py)?, self.state().ledger.taken());
        if count > taken {
            let text = format!("cannot acknowledge {count} messages: {taken} were taken");
            return Err(errors::configuration(py, &text));
        }
        self.state().ledger.acknowledge(count);
        self.advance(py, self.state())?;
        let mut core = self.engine().lock(py)?;
        core.engine.flush_credit_stream(on, id);
        self.engine().finish(py, core)
    }

    /// What to wait for until there is something to take.
    fn _readable(&self, py: Python<'_>) -> PyResult<Py<Waiter>> {
        let text = "a stream has one reader at a time, because asking for a message acknowledges \
            the one before: read in one task and hand the messages out";
        let reader = self.state().reader;
        self.engine().check_one_reader(py, reader, text)?;
        self.report_demand(py)?;
        self.park(py, |state, token| state.reader = Some(token))
    }

    /// A place among the tasks that wait to send on this stream.
    fn _ticket(&self, py: Python<'_>) -> PyResult<Ticket> {
        self.check_open(py)?;
        let flow = Flow::Stream(self.key(py)?);
        Ok(Ticket::new(self.peer(py), self.name(py).to_str()?, flow))
    }

    /// A place among the tasks that wait to open a stream on this subject.
    fn _opening_ticket(&self, py: Python<'_>) -> PyResult<Ticket> {
        let subject = self.name(py).to_str()?;
        let flow = Flow::Opening(self.link().peer(), subject.into());
        Ok(Ticket::new(self.peer(py), subject, flow))
    }

    /// What to wait for until the peer has consumed `count` messages; none if it has.
    fn _acknowledged(&self, py: Python<'_>, count: u64) -> PyResult<Option<Py<Waiter>>> {
        let mut state = self.state();
        if state.acknowledged >= count {
            return Ok(None);
        }
        let failure = state.tell_failure();
        drop(state);
        match failure {
            Some(trouble) => Err(self.raised(py, &trouble)),
            None => self
                .park(py, |state, token| {
                    state.acknowledgements.insert((count, token));
                })
                .map(Some),
        }
    }

    /// The user leaves. A stream that it has finished goes on until the peer ends it or sends more.
    fn _leave(&self, py: Python<'_>) -> PyResult<()> {
        self.leave(py, false)
    }

    /// The user leaves through an exception.
    fn _abort(&self, py: Python<'_>) -> PyResult<()> {
        self.leave(py, true)
    }

    fn __repr__(&self, py: Python<'_>) -> String {
        format!("<Stream {:?}>", self.subject.bind(py).to_string())
    }
}

/// Why a stream cannot be used, or not for this.
///
/// It is kept in place of an exception: that would hold the frames it has gone through, and they hold
/// the stream.
#[derive(Clone)]
pub(crate) enum Trouble {
    NotOpen,
    /// The peer sends no more, and all was taken.
    Ended,
    /// Our user sends no more.
    Finished,
    /// This side has given the stream up.
    Closed,
    /// The peer has.
    Reset(FaultCode, String),
    /// The connection is gone, by this failure or in order.
    Lost(Option<Failure>),
}

impl Trouble {
    /// A new exception. The stream's state must not be locked: this runs Python.
    #[cold]
    fn raised(&self, py: Python<'_>) -> PyErr {
        match self {
            Trouble::NotOpen => {
                errors::configuration(py, "use the stream inside its `async with` block")
            }
            Trouble::Ended => PyStopAsyncIteration::new_err(()),
            Trouble::Finished => errors::closed(py, "stream's sending side"),
            Trouble::Closed => errors::closed(py, "stream"),
            Trouble::Reset(code, text) => errors::fault(py, *code, Retry::Unknown, text),
            Trouble::Lost(Some(failure)) => errors::failure(py, failure, Some(Retry::Unknown)),
            Trouble::Lost(None) => {
                errors::error(py, "ConnectionLost", "the connection has ended", None)
            }
        }
    }
}

impl StreamCore {
    /// A new exception that names the stream. The state must not be locked.
    pub(crate) fn raised(&self, py: Python<'_>, trouble: &Trouble) -> PyErr {
        self.named(py, trouble.raised(py))
    }

    /// The same exception with the name of the stream.
    pub(crate) fn named(&self, py: Python<'_>, error: PyErr) -> PyErr {
        let subject = self.subject.bind(py).to_string();
        self.link.get().named(py, error, "stream", &subject)
    }
}

impl State {
    #[inline]
    fn take(&mut self, py: Python<'_>, hold: bool) -> Option<Py<PyBytes>> {
        let chunk = self.chunks.pop_front()?;
        self.ledger.take(chunk.bind(py).as_bytes().len(), hold);
        Some(chunk)
    }

    /// Why there is nothing more to take; none if there may be more later.
    pub(crate) fn trouble_taking(&mut self) -> Option<Trouble> {
        match &self.failure {
            _ if self.ended => Some(Trouble::Ended),
            None if self.id.is_none() => Some(Trouble::NotOpen),
            _ => self.tell_failure(),
        }
    }

    /// Why nothing more can be sent.
    pub(crate) fn trouble_sending(&mut self) -> Option<Trouble> {
        match &self.failure {
            None if self.id.is_none() => Some(Trouble::NotOpen),
            None if self.finished => Some(Trouble::Finished),
            _ => self.tell_failure(),
        }
    }

    /// The failure, for our user.
    fn tell_failure(&mut self) -> Option<Trouble> {
        self.is_known = self.failure.is_some();
        self.failure.clone()
    }

    /// Whether a handler has something to do without the peer: it knows of the failure and cleans up,
    /// or it has all messages that the peer wanted to send.
    pub(crate) fn outlives_peer(&self) -> bool {
        let has_messages = self.ledger.taken() > 0 || !self.chunks.is_empty();
        self.is_known || (self.ended && has_messages)
    }
}
