//! Bidirectional streams. Each direction has its own flow control and ends separately.

mod dropped;
mod flow;
mod forward;
mod leave;
pub(crate) mod outbound;
pub(crate) mod progress;
pub(crate) mod state;
pub(crate) mod table;
mod target;
mod upload;

use std::iter::once;
use std::sync::OnceLock;

use pyo3::prelude::*;
use pyo3::types::{
    PyBytes, PyDict, PyList, PyMemoryView, PySet, PyString, PyTuple, PyWeakrefReference,
};
use ztransport_engine::Refusal;
use ztransport_proto::external::CallOption;
use ztransport_proto::fault::Retry;
use ztransport_proto::time::Time;

use crate::convert;
use crate::errors;
use crate::faults;
use crate::gc::{self, Visit, Visited};
use crate::handlers::response::Response;
use crate::peer::handle::PeerHandle;
use crate::peer::ticket::Ticket;
use crate::routing::node::NodeEntry;
use crate::runtime::core::{Engine, Waiter};
use crate::runtime::guarded::Guarded;
use crate::runtime::notifier::Notifier;
use crate::runtime::senders::Flow;
use crate::stream::leave::Exit;
use crate::stream::state::{Check, Outbound, ReadableReport, State, StreamCore, StreamError};
use crate::stream::table::StreamRef;

/// The most messages that are sent for one locking of the engine.
const RUN_MESSAGES_MAX: usize = 256;

#[pymethods]
impl StreamCore {
    #[new]
    #[pyo3(signature = (peer, subject, payload, metadata = None))]
    fn new(
        peer: Py<PeerHandle>,
        subject: Py<PyString>,
        payload: &Bound<'_, PyAny>,
        metadata: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<StreamCore> {
        let payload = match payload.cast::<PyBytes>() {
            Ok(bytes) => bytes.clone(),
            Err(_) => {
                let (py, mut held) = (payload.py(), None);
                let body = convert::deferred_body(payload, &mut held)?;
                let limit = peer.get().opening_bytes_max();
                if body.size() > limit {
                    return Err(oversize(peer.get(), subject.bind(py), limit as u64));
                }
                PyBytes::new(py, body.as_slice())
            }
        };
        let metadata = peer.get().metadata_block(metadata)?.into_boxed_slice();
        Ok(StreamCore {
            peer_handle: peer,
            opened_as: OnceLock::new(),
            deadline: OnceLock::new(),
            subject,
            payload: payload.unbind(),
            metadata,
            received_metadata: OnceLock::new(),
            state: Guarded::default(),
        })
    }

    /// The peer at the other end of the stream.
    #[getter]
    fn peer(&self, py: Python<'_>) -> Py<PeerHandle> {
        self.current_peer(py)
    }

    /// The subject that the stream was opened on.
    #[getter]
    fn subject(&self, py: Python<'_>) -> Py<PyString> {
        self.subject.clone_ref(py)
    }

    /// The payload that the stream was opened with.
    #[getter]
    fn payload(&self, py: Python<'_>) -> Py<PyBytes> {
        self.payload.clone_ref(py)
    }

    /// The deadline of a gRPC call on the event loop's clock, or `None`.
    #[getter]
    fn deadline(&self, py: Python<'_>) -> PyResult<Option<f64>> {
        let loop_time = |deadline: &Time| self.engine().loop_time(py, *deadline);
        self.deadline.get().map(loop_time).transpose()
    }

    /// The metadata that the stream was opened with, as a new dictionary.
    #[getter]
    fn metadata<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        convert::metadata_dict(py, self.metadata_block())
    }

    /// The metadata as pairs, in which a gRPC client may repeat a name.
    #[getter]
    fn metadata_pairs<'py>(&self, py: Python<'py>) -> Vec<convert::Pair<'py>> {
        convert::metadata_pairs(py, self.metadata_block())
    }

    /// Set the headers for a gRPC client, which are sent when the handler next waits.
    ///
    /// Args:
    ///     headers: A mapping, or pairs to repeat a name. Names are lower-case. Values are `bytes`,
    ///         and must be printable ASCII unless the name ends in ``-bin``.
    ///
    /// Raises:
    ///     NotSupported: The caller is not a gRPC client, or HTTP/2 cannot carry a name or a value.
    fn set_headers(&self, py: Python<'_>, headers: &Bound<'_, PyAny>) -> PyResult<()> {
        self.response(py)?.set_headers(Some(headers), true)
    }

    /// Send these headers, and any that were set before, to a gRPC client now.
    ///
    /// Args:
    ///     headers: As for `set_headers`. Default: none.
    ///
    /// Raises:
    ///     NotSupported: As for `set_headers`.
    #[pyo3(signature = (headers = None))]
    fn send_headers(&self, py: Python<'_>, headers: Option<&Bound<'_, PyAny>>) -> PyResult<()> {
        self.response(py)?.set_headers(headers, true)
    }

    /// Set the trailers that a gRPC client gets after the last message.
    ///
    /// Args:
    ///     trailers: As for `set_headers`.
    ///
    /// Raises:
    ///     NotSupported: As for `set_headers`.
    fn set_trailers(&self, py: Python<'_>, trailers: &Bound<'_, PyAny>) -> PyResult<()> {
        self.response(py)?.set_trailers(trailers)
    }

    /// Compress messages, if the gRPC client accepts that. Call it before the headers are sent.
    ///
    /// Args:
    ///     encoding: ``"gzip"`` or ``"deflate"``. `None` turns compression off for the next
    ///         messages.
    ///
    /// Raises:
    ///     NotSupported: The caller is not a gRPC client.
    fn set_compression(&self, py: Python<'_>, encoding: Option<&str>) -> PyResult<()> {
        self.response(py)?.set_compression(encoding)
    }

    /// Whether the stream has been opened at the peer. Any thread may read this.
    #[getter]
    fn _is_opened(&self) -> bool {
        self.opened_as.get().is_some()
    }

    /// Whether the stream was reset or lost. Any thread may read this.
    #[getter]
    fn _is_broken_off(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    /// A gRPC server's headers; `None` until they have arrived or the call has ended.
    #[getter]
    fn headers<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let headers = self.state.with(|state| {
            let has_ended = state.ended || state.failure.is_some();
            let outbound = state.outbound.as_ref()?;
            (outbound.has_headers || has_ended).then(|| outbound.response.headers.clone())
        });
        (headers.map(|headers| convert::metadata_tuple(py, headers.as_deref()))).transpose()
    }

    /// A gRPC server's trailers; empty until the call has ended.
    #[getter]
    fn trailers<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        let trailers = self.with_outbound(|outbound| outbound.response.trailers.clone());
        convert::metadata_tuple(py, trailers.flatten().as_deref())
    }

    /// Prepares the stream as a call to a gRPC server. With `has_payload`, the opening payload is
    /// the call's first message.
    fn _begin_call(&self, py: Python<'_>, has_payload: bool, timeout: Option<f64>) -> PyResult<()> {
        if let Some(timeout) = timeout.and_then(convert::timeout) {
            let now = self.engine().with(py, |core| core.engine.clock())?;
            (self.deadline).get_or_init(|| now.after_nanos(timeout.as_nanos() as u64));
        }
        let first = has_payload.then(|| convert::body_of_bytes(self.payload.bind(py)));
        let outbound = || Box::new(Outbound::new(first));
        let mut state = self.state.lock();
        state.outbound.get_or_insert_with(outbound);
        // The opening payload counts as a sent message, but the end of the block must not wait for
        // its acknowledgement: a call that sends nothing else is no upload.
        state.upload.exempt_count = state.upload.exempt_count.max(has_payload.into());
        Ok(())
    }

    /// Sets the peer at which `_open_again` retries a gRPC call that its server has refused.
    fn _move_to(&self, peer: Py<PeerHandle>) {
        let _former = self.with_outbound(|outbound| {
            outbound.retries = ztransport_grpc::Retries::default();
            outbound.moved_to.replace(peer)
        });
    }

    /// Fails a refused gRPC call with `error`, because it cannot be retried.
    fn _give_up(&self, error: &Bound<'_, PyAny>) -> PyResult<()> {
        let fault = faults::to_fault(error, true);
        let why = StreamError::Failed(fault.code, Retry::NotStarted, fault.text, None);
        self.fail(error.py(), why)
    }

    /// Makes a gRPC client's call end with UNAVAILABLE rather than ABORTED if this node closes.
    fn _set_resumable(&self, py: Python<'_>) -> PyResult<()> {
        let (connection, id) = self.key(py)?;
        self.engine().with(py, |core| {
            // An error is ignored: the option matters only if the caller is a gRPC client that is
            // still waiting.
            let _ = core
                .engine
                .set_call_option(connection, id, CallOption::Resumable);
        })
    }

    /// The number of messages sent so far.
    #[getter]
    fn sent_count(&self) -> u64 {
        self.state.lock().sent
    }

    /// The number of sent messages that the peer has acknowledged.
    #[getter]
    fn acknowledged_count(&self) -> u64 {
        self.state.lock().acknowledged
    }

    /// The function that is called with `acknowledged_count` whenever that increases, or `None`.
    #[getter(_on_acknowledged)]
    pub(crate) fn acknowledgement_callback(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        Some(self.state.lock().on_acknowledged.as_ref()?.clone_ref(py))
    }

    #[setter(_on_acknowledged)]
    fn set_acknowledgement_callback(&self, callback: Option<Py<PyAny>>) {
        let _former = std::mem::replace(&mut self.state.lock().on_acknowledged, callback);
    }

    /// Whether the peer has finished its side. Some of its messages may still be unread.
    #[getter]
    fn is_peer_finished(&self) -> bool {
        self.state.lock().ended
    }

    /// Whether the stream has ended: closed here, reset, lost, or finished by both sides.
    #[getter]
    fn _is_closed(&self) -> bool {
        let state = self.state.lock();
        state.left || state.failure.is_some() || (state.finished && state.ended)
    }

    /// Adds `number` to `ended` as soon as the stream fails or its peer finishes, which is before
    /// any task can notice that.
    fn _report_end_to(&self, py: Python<'_>, ended: Py<PySet>, number: u64) -> PyResult<()> {
        let _former = self.state.lock().end_set.replace((ended, number));
        self.add_to_end_set(py)
    }

    /// Registers a one-time notification, so that one task can wait for many streams. When this
    /// stream becomes readable, `number` is appended to the deque `ready`, and `notifier` is
    /// notified. Returns `False`, having done nothing, if a read would not wait.
    fn _report_readable_to(
        &self,
        py: Python<'_>,
        ready: Py<PyAny>,
        number: u64,
        notifier: Py<Notifier>,
    ) -> PyResult<bool> {
        if self.state.with(|state| state.is_readable()) {
            return Ok(false);
        }
        let report = Box::new(ReadableReport {
            ready,
            number,
            notifier,
        });
        let _former = self.state.lock().readable_report.replace(report);
        self.report_demand(py).map(|()| true)
    }

    /// Whether this side has finished sending.
    #[getter]
    fn _is_finished(&self) -> bool {
        self.state.lock().finished
    }

    /// Whether the peer has closed the stream with messages unacknowledged, and without a reset.
    #[getter]
    fn _has_peer_left(&self) -> bool {
        self.state.lock().peer_left
    }

    /// Whether this side has opened the stream, and does not know the outcome of its last messages.
    #[getter]
    fn _is_unconfirmed_upload(&self) -> bool {
        self.state.lock().is_unconfirmed_upload()
    }

    /// Whether this is a finished upload whose handler has not ended normally.
    #[getter]
    fn _awaits_handler(&self) -> bool {
        self.state.lock().awaits_handler()
    }

    /// The first task that has read since `finish`, or the one that has read the stream's failure.
    /// `None` if there is no such task, or it has been collected.
    #[getter]
    fn _reading_task<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyAny>> {
        self.checking_task(py, Check::Read)
    }

    /// Like `_reading_task`, for the first task that has waited for all acknowledgements.
    #[getter]
    fn _waiting_task<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyAny>> {
        self.checking_task(py, Check::Wait)
    }

    /// Whether the last read came after the last send, and has ended with a result.
    #[getter]
    fn _has_read_reply(&self) -> bool {
        let state = self.state.lock();
        state.upload.has_read_result && state.upload.checked_count == state.sent
    }

    /// Lets the stream's block end without a wait if, since `finish`, its thread has read, or has
    /// given up a wait for the acknowledgements. The arguments say whether that thread was the last
    /// to read, and to wait. Any thread may call this.
    fn _exempt_if_checked(&self, is_reader: bool, is_waiter: bool) {
        let mut state = self.state.lock();
        let has_given_up = state.upload.waiter.has_checked && state.acknowledged < state.sent;
        if (is_reader && state.upload.reader.has_checked) || (is_waiter && has_given_up) {
            state.upload.exempt_count = state.sent;
        }
    }

    /// Whether this side has opened the stream, and has closed it normally without acknowledging the
    /// last message that it has read. Messages that were read with `hold` do not count.
    #[getter]
    fn _has_withheld(&self) -> bool {
        let state = self.state.lock();
        let is_owed = !state.ledger.is_settled() && !state.ledger.is_holding();
        is_owed && state.left && !state.is_served && state.failure.is_none()
    }

    /// Whether this node has begun its graceful shutdown.
    #[getter]
    fn is_draining(&self, py: Python<'_>) -> PyResult<bool> {
        let node = self.peer_handle().node;
        self.engine().with(py, |core| core.is_stopping(node))
    }

    /// Returns a waiter that completes when the node begins to drain, or its handlers change.
    fn _node_changed(&self, py: Python<'_>) -> PyResult<Py<Waiter>> {
        Engine::park(self.peer_handle().engine.bind(py), |core, token| {
            if let Some(node) = NodeEntry::of(&mut core.engine, self.peer_handle().node) {
                core.waiters.enlist(&mut node.handler_waiters, token);
            }
        })
    }

    /// Opens the stream at the peer, unless it was opened before. Returns `False` if that must wait
    /// for credit or a connection.
    fn _open(slf: &Bound<'_, Self>) -> PyResult<bool> {
        let own = slf.get();
        match own.state.with(|state| (state.key, state.failure.clone())) {
            (Some(_), _) => Ok(true),
            (None, Some(closed)) => Err(own.raised(slf.py(), &closed)),
            (None, None) => Self::open(slf),
        }
    }

    /// Like `_open`, for the retry of a gRPC call that its server has refused.
    fn _open_again(slf: &Bound<'_, Self>) -> PyResult<bool> {
        let awaits_retry = slf.get().state.lock().awaits_retry();
        Ok(!awaits_retry || Self::open(slf)?)
    }

    /// Send a message without waiting.
    ///
    /// Args:
    ///     payload: The message, as `bytes` or another buffer.
    ///
    /// Raises:
    ///     WouldBlock: There is no credit. Nothing was sent.
    ///     Error: As for `Stream.send`.
    fn send_nowait(&self, payload: &Bound<'_, PyAny>) -> PyResult<()> {
        match self.send(payload, true)? {
            true => Ok(()),
            false => {
                let py = payload.py();
                Err(self.annotate(py, errors::would_block(py, true)))
            }
        }
    }

    /// Sends a message. Returns `False`, having sent nothing, if there is no credit, and `None` if
    /// the task must first yield to the event loop.
    fn _send(&self, payload: &Bound<'_, PyAny>) -> PyResult<Option<bool>> {
        let may_send = self.may_send(payload, true)?;
        may_send.then(|| self.send(payload, true)).transpose()
    }

    /// Sends a message that holds a whole unit of `send_parts`, and returns whether it did. It does
    /// not while another unit is being sent or waits, which it would split or overtake.
    fn _send_unit(&self, message: &Bound<'_, PyAny>) -> PyResult<bool> {
        let is_next = !self.state.lock().has_part_senders;
        Ok(is_next && self._send(message)? == Some(true))
    }

    /// Records whether a task is in `send_parts`, so that `_send_unit` does not overtake it.
    fn _note_part_senders(&self, has_any: bool) {
        self.state.lock().has_part_senders = has_any;
    }

    /// Whether a sender may go on without waiting. Raises the error of a send if none can.
    fn _has_room(&self, py: Python<'_>) -> PyResult<bool> {
        self.check_open(py)?;
        (self.engine()).with(py, |core| core.senders.take_turn(&self.flow(), None))
    }

    /// Sends `payloads` from index `start` until the task must wait for credit or yield to the
    /// event loop. Returns the index of the first unsent payload.
    fn _send_many(&self, payloads: &Bound<'_, PyList>, start: usize) -> PyResult<usize> {
        let mut sent = start;
        while let Ok(payload) = payloads.get_item(sent)
            && self.may_send(&payload, sent == 0)?
            && self.send(&payload, sent + 1 == payloads.len())?
        {
            sent += 1;
        }
        Ok(sent)
    }

    /// Send messages in order while there is credit, and return how many were sent.
    ///
    /// If some are left, `Stream.wait_room` waits for more credit.
    ///
    /// Args:
    ///     payloads: A list of messages, each `bytes` or another buffer.
    ///
    /// Raises:
    ///     Error: As for `Stream.send`.
    fn send_many_nowait(&self, payloads: &Bound<'_, PyList>) -> PyResult<usize> {
        let (py, mut sent, mut has_room) = (payloads.py(), 0, true);
        while has_room && sent < payloads.len() {
            let ahead = payloads.iter().skip(sent).take(RUN_MESSAGES_MAX);
            let run: Vec<_> = ahead
                .map_while(|payload| payload.cast_into().ok())
                .collect();
            let is_last = sent + run.len().max(1) == payloads.len();
            has_room = if run.is_empty() {
                // Another buffer than `bytes` may run Python code, so it is not part of a run.
                let (payload, mut held) = (payloads.get_item(sent)?, None);
                let body = convert::deferred_body(&payload, &mut held)?;
                self.send_bodies(py, once(body), is_last, &mut sent)?
            } else {
                let bodies = run.iter().map(convert::body_of_bytes);
                self.send_bodies(py, bodies, is_last, &mut sent)?
            };
        }
        Ok(sent)
    }

    /// Finishes this side of the stream. The peer can keep sending.
    fn _finish(&self, py: Python<'_>) -> PyResult<()> {
        self.finish_sending(py)
    }

    /// Takes the next message. Returns `None` if none has arrived, or if the task must first yield
    /// to the event loop.
    fn _next(&self, py: Python<'_>) -> PyResult<Option<Py<PyBytes>>> {
        self.next(py, false)
    }

    /// Takes the next message like `_next`, but only an explicit call acknowledges it.
    fn _next_held(&self, py: Python<'_>) -> PyResult<Option<Py<PyBytes>>> {
        self.next(py, true)
    }

    /// Lets large messages that arrive during the reader's next wait go straight into `target`.
    /// They count as read, and do not end the wait.
    fn _lend(&self, target: Py<PyMemoryView>) {
        self.lend(target);
    }

    /// Releases the target of `_lend`, and returns the number of bytes that were written to it.
    fn _reclaim(&self) -> usize {
        let target = self.state.lock().target.take();
        target.map_or(0, |target| target.filled)
    }

    /// Takes all messages that have arrived; `None` if there are none. Normally the next read
    /// acknowledges them to the peer; with `hold`, only an explicit `acknowledge` does.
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

    /// Forwards the messages that have arrived to the stream `sink`, as far as it has credit. They
    /// are removed from this stream but not acknowledged. Returns whether all were forwarded, or
    /// `None` if none had arrived.
    fn _forward(&self, py: Python<'_>, sink: &StreamCore) -> PyResult<Option<bool>> {
        self.forward(py, sink)
    }

    /// Returns the seconds since this side's messages were last seen to move, on any hop. Only
    /// repeated calls can see that: `_core/progress.py` makes them.
    fn _poll_progress(&self, py: Python<'_>) -> PyResult<f64> {
        self.poll_progress(py)
    }

    /// Lets the reader of `sink` acknowledge lazily whenever this stream's sender permits that.
    /// `None` withdraws the permission.
    fn _forward_laziness(&self, py: Python<'_>, sink: Option<&StreamCore>) -> PyResult<()> {
        let key = sink.and_then(|sink| sink.state.lock().key);
        self.update_laziness(py, |laziness| laziness.sink = key)
    }

    /// Acknowledge ``count`` messages, counted from the first of the stream.
    ///
    /// Use it with ``batches(hold=True)``. The peer is notified immediately, unless the stream has
    /// ended.
    ///
    /// Args:
    ///     count: The total so far. Repeating a count has no effect.
    ///
    /// Raises:
    ///     ConfigurationError: Fewer messages were received.
    #[pyo3(name = "acknowledge")]
    fn release(&self, py: Python<'_>, count: u64) -> PyResult<()> {
        self.engine().check_caller(py)?;
        let ((connection, id), taken) = (self.key(py)?, self.state.lock().ledger.taken());
        if count > taken {
            let text = format!("cannot acknowledge {count} messages: {taken} were taken");
            return Err(errors::configuration(py, &text));
        }
        self.state.lock().ledger.acknowledge(count);
        self.advance(py)?;
        self.engine()
            .with(py, |core| core.engine.flush_credit_stream(connection, id))
    }

    /// Acknowledges the first `count` messages, or all that were read if those are fewer. Unlike
    /// `acknowledge`, it notifies the peer in batches.
    fn _acknowledge_lazily(&self, py: Python<'_>, count: u64) -> PyResult<()> {
        if self.state.lock().failure.is_some() {
            return Ok(());
        }
        self.engine().check_caller(py)?;
        self.state.lock().ledger.acknowledge(count);
        self.advance(py)
    }

    /// Let the reader acknowledge lazily if a queue of this size holds several of its windows.
    ///
    /// With a smaller size, such as 0, the permission ends.
    fn _permit_lazy(&self, py: Python<'_>, count_max: u64, bytes_max: u64) -> PyResult<()> {
        let Some((on, id)) = self.state.lock().key else {
            return Ok(());
        };
        (self.engine()).with(py, |core| {
            core.engine.permit_lazy(on, id, count_max, bytes_max);
        })
    }

    /// Returns an awaitable that completes when there is a message to read, or the stream ends.
    /// Messages that `sink` accepts are forwarded to it meanwhile, and do not end the wait.
    #[pyo3(signature = (sink = None))]
    fn _readable(
        &self,
        py: Python<'_>,
        sink: Option<&Bound<'_, StreamCore>>,
    ) -> PyResult<Py<PyAny>> {
        if !self.state.lock().chunks.is_empty() {
            return Engine::pause(self.peer_handle().engine.bind(py));
        }
        let text = "a stream has one reader at a time, because asking for a message acknowledges \
            the one before: read in one task and hand the messages out";
        let reader = self.state.lock().reader;
        self.engine().check_one_reader(py, reader, text)?;
        match sink {
            Some(_) => self.report_forwarder_demand(py)?,
            None => self.report_demand(py)?,
        }
        let sink = sink
            .map(|sink| PyWeakrefReference::new(sink))
            .transpose()?
            .map(Bound::unbind);
        self.park(py, |state, token| {
            (state.reader, state.sink) = (Some(token), sink);
            if let Some(target) = &mut state.target {
                target.reader.get_or_insert(token);
            }
        })
        .map(Py::into_any)
    }

    /// Returns a `Ticket`: the task's place in the queue of those that wait for credit on this
    /// stream.
    fn _ticket(&self, py: Python<'_>) -> PyResult<Ticket> {
        let flow = self.key(py).map(|_| self.flow())?;
        Ok(Ticket::new(self.peer(py), self.name(py).to_str()?, flow))
    }

    /// Returns `True`, or raises the error of a send if nothing can be sent any more.
    fn _check_open(&self, py: Python<'_>) -> PyResult<bool> {
        self.check_open(py).map(|()| true)
    }

    /// Returns a `Ticket`: the task's place in the queue of those that wait to open a stream on
    /// this subject.
    fn _opening_ticket(&self, py: Python<'_>) -> PyResult<Py<Ticket>> {
        let subject = self.name(py).to_str()?;
        let peer_handle = self.current_peer(py);
        let flow = Flow::Opening(peer_handle.get().peer(), subject.into());
        let ticket = Py::new(py, Ticket::new(peer_handle, subject, flow))?;
        self.state.lock().openers.push(ticket.clone_ref(py));
        Ok(ticket)
    }

    /// Returns a waiter that completes when the peer has acknowledged `count` messages; `None` if
    /// it already has.
    fn _acknowledged(&self, py: Python<'_>, count: u64) -> PyResult<Option<Py<Waiter>>> {
        let (is_first_check, is_reached) = self.state.with(|state| {
            let is_first_check = count >= state.sent && state.note_check(Check::Wait);
            (is_first_check, state.acknowledged >= count)
        });
        if is_first_check {
            self.note_checking_task(py, Check::Wait);
        }
        if is_reached {
            return Ok(None);
        }
        let failure = self.state.lock().acknowledgement_error();
        match failure {
            Some(error) => Err(self.raised(py, &error)),
            None => self
                .park(py, |state, token| {
                    state.acknowledgements.insert((count, token));
                })
                .map(Some),
        }
    }

    /// Returns a waiter that completes when an upload's handler has ended, or else when the peer has
    /// acknowledged all messages, and at any end of the stream; `None` if neither is expected.
    /// Unlike `_acknowledged`, it raises no failure, and does not count as a check of the outcome.
    fn _settled(&self, py: Python<'_>) -> PyResult<Option<Py<Waiter>>> {
        let is_pending = self.state.with(|state| {
            let is_open = state.acknowledged < state.sent || state.awaits_handler();
            is_open && state.failure.is_none() && !state.peer_left
        });
        let enlist = |state: &mut State, token| {
            // No acknowledgement reaches the highest count, so only an end wakes its waiter.
            let count = match state.awaits_handler() {
                true => u64::MAX,
                false => state.sent,
            };
            state.acknowledgements.insert((count, token));
        };
        is_pending.then(|| self.park(py, enlist)).transpose()
    }

    /// Closes the stream normally. If this side is finished, the stream stays open until the peer
    /// ends it or sends more.
    fn _leave(&self, py: Python<'_>) -> PyResult<()> {
        self.leave(py, Exit::Normal)
    }

    /// Closes a forwarded stream whose next hop has closed it with messages unacknowledged (LEAVE).
    /// The sender gets a LEAVE too, instead of a reset, if possible.
    fn _forward_leave(&self, py: Python<'_>) -> PyResult<()> {
        self.leave(py, Exit::Forwarded)
    }

    /// Resets the stream after an exception.
    fn _abort(&self, py: Python<'_>) -> PyResult<()> {
        self.leave(py, Exit::Failed)
    }

    /// Whether the stream still needs closing if it is dropped. Any thread may read this.
    #[getter]
    fn _needs_closing(&self) -> bool {
        self.needs_closing()
    }

    /// The number of messages that were read.
    #[getter]
    fn _taken_count(&self) -> u64 {
        self.state.lock().ledger.taken()
    }

    /// The node's `DroppedStreams`; `None` if the node has closed.
    #[getter]
    fn _dropped_streams(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let node = self.peer_handle().node;
        self.engine()
            .with_node(py, node, |node| node.dropped_streams.clone_ref(py))
    }

    /// Whether this stream cannot open until another stream to its peer ends.
    #[getter]
    fn _awaits_stream_end(&self, py: Python<'_>) -> PyResult<bool> {
        let flow = Flow::Opening(
            self.current_peer(py).get().peer(),
            self.name(py).to_str()?.into(),
        );
        self.engine()
            .with(py, |core| core.senders.awaits_stream_end(&flow))
    }

    /// Whether the stream is on the connection that its peer's new streams use.
    #[getter]
    fn _is_on_current_connection(&self, py: Python<'_>) -> PyResult<bool> {
        let (peer, key) = (self.current_peer(py).get().peer(), self.state.lock().key);
        let current = self
            .engine()
            .with(py, |core| core.engine.current_connection(peer))?;
        Ok(key.is_some_and(|(connection, _)| Some(connection) == current))
    }

    /// Passes a dropped stream to its node's `DroppedStreams`, unless it has ended meanwhile.
    fn _close_dropped(slf: &Bound<'_, Self>) -> PyResult<()> {
        dropped::close(slf)
    }

    /// Keeps a dropped stream until it has ended. Returns whether this side has finished, or `None`
    /// if nothing is left to wait for.
    fn _retain(slf: &Bound<'_, Self>) -> PyResult<Option<bool>> {
        dropped::retain(slf)
    }

    /// Closes a dropped stream, and resets it unless its work is complete.
    fn _release(&self, py: Python<'_>) -> PyResult<()> {
        match self.is_complete() {
            true => self.leave(py, Exit::Normal),
            false => self.leave(py, Exit::Failed),
        }
    }

    /// Abort the stream.
    ///
    /// Args:
    ///     error: The peer gets it as if a handler had raised it.
    ///
    /// Example::
    ///
    ///     stream.reset(zt.Rejected(413, "the upload is too long"))
    #[pyo3(name = "reset")]
    fn reset_with(&self, error: &Bound<'_, PyAny>) -> PyResult<()> {
        self.reset(error.py(), &faults::to_fault(error, false))
    }

    /// Whether the peer has finished its side or closed the stream, and was not lost or failed.
    ///
    /// It is false if the peer has left the stream through an exception or a cancellation.
    #[getter]
    fn is_closed_by_peer(&self) -> bool {
        self.state.lock().is_closed_by_peer()
    }

    fn __repr__(&self, py: Python<'_>) -> String {
        format!("<Stream {:?}>", self.subject.bind(py).to_string())
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(
            visit,
            &[&self.peer_handle, &self.subject, &self.payload, &self.state],
        )
    }
}

impl StreamCore {
    #[inline(always)]
    fn next(&self, py: Python<'_>, hold: bool) -> PyResult<Option<Py<PyBytes>>> {
        let taken = self.read(py, |state| {
            match state.chunks.is_empty() || self.engine().may_receive() {
                true => state.take(py, hold).map(Some),
                false => Some(None),
            }
        });
        taken.map(Option::flatten)
    }

    fn open(slf: &Bound<'_, Self>) -> PyResult<bool> {
        let (py, own) = (slf.py(), slf.get());
        let peer_handle = own.current_peer(py);
        let peer_handle = peer_handle.get();
        let payload = own.payload.bind(py);
        let subject = own.subject.bind(py).to_str()?;
        convert::check_subject(py, subject)?;
        let body = convert::body_of_bytes(payload);
        let peer = peer_handle.peer();
        let flow = || Flow::Opening(peer, subject.into());
        let weak = PyWeakrefReference::new(slf)?.unbind();
        let opened = own.engine().with(py, |core| {
            if core.senders.must_queue(flow) {
                return Err(Refusal::WouldBlock);
            }
            let opened = match peer_handle.is_grpc_server() {
                true => own.open_call(core, peer, subject),
                false => core.engine.open_stream(peer, subject, body, &own.metadata),
            };
            if let Ok(key) = opened {
                own.begin(key);
                core.keep_stream(key, StreamRef::Weak(weak));
            } else if let Err(Refusal::WouldBlock) = opened {
                let blocked = core.engine.take_blocked(peer);
                core.senders.block(flow(), blocked);
            }
            opened
        })?;
        match opened {
            Ok(_) if peer_handle.is_grpc_server() => own.wake_senders(py).map(|()| true),
            Ok(_) => Ok(true),
            Err(Refusal::WouldBlock) => Ok(false),
            Err(Refusal::Oversize { limit }) => Err(oversize(peer_handle, own.name(py), limit)),
            Err(refusal) => Err(peer_handle.refused_call(py, &refusal, "stream", subject)),
        }
    }

    fn metadata_block(&self) -> &[u8] {
        self.received_metadata
            .get()
            .map_or(&self.metadata, |received| received)
    }

    fn response<'py>(&self, py: Python<'py>) -> PyResult<Response<'_, 'py>> {
        let (peer_handle, key) = (self.peer_handle(), self.key(py)?);
        Ok(Response {
            py,
            peer_handle,
            key,
        })
    }
}

/// Returns the error for an opening payload that is larger than `limit`.
fn oversize(peer_handle: &PeerHandle, subject: &Bound<'_, PyString>, limit: u64) -> PyErr {
    let (py, subject) = (subject.py(), subject.to_string());
    if peer_handle.is_grpc_server() {
        return peer_handle.refused_call(py, &Refusal::Oversize { limit }, "stream", &subject);
    }
    let text =
        format!("a stream must open with a payload of at most {limit} bytes: send the rest on it");
    let error = errors::limit_exceeded(py, "opening_payload", &text);
    peer_handle.annotate(py, error, "stream", &subject)
}
