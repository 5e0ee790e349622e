//! The `Message` that handlers receive, and its ways to reply: by result, deferred or forwarded.

use std::borrow::Cow;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};
use ztransport_engine::{ConnectionKey, Forward, NodeKey, Refusal};
use ztransport_proto::event::{Body, Metadata};
use ztransport_proto::metadata;
use ztransport_proto::time::Time;

use crate::convert;
use crate::errors;
use crate::faults::{self, Fault};
use crate::group::chosen::Choice;
use crate::handlers::reply::{Deferred, Reply, already_answered, fault, reply};
use crate::handlers::response::Response;
use crate::peer::handle::{PeerHandle, sender_of};
use crate::routing::routes::Route;
use crate::runtime::Key;
use crate::runtime::core::{Core, Engine, Waiter};
use crate::runtime::waiters::Entry;

/// The message has no reply yet, so the handler's result will be sent as the reply.
const OPEN: u8 = 0;
/// The message was replied to, deferred or forwarded, so the handler's result is ignored.
const CLAIMED: u8 = 1;
/// Like `OPEN`, after an attempt to forward the message was refused.
const REFUSED: u8 = 2;

/// A metadata key and value that a gateway adds to a message that it forwards.
type Stamp<'a> = (&'a [u8], &'a [u8]);

/// The delivery details of a message: everything but its subject's name and its payload.
#[derive(Clone)]
pub(crate) struct Envelope {
    /// The connection that the message arrived on.
    pub(crate) from: ConnectionKey,
    /// The request's id on its connection; `None` for a one-way message.
    pub(crate) request: Option<u64>,
    /// The number that the peer uses for the subject on this connection.
    pub(crate) number: u16,
    pub(crate) deadline: Option<Time>,
    pub(crate) metadata: Option<Metadata>,
}

impl Envelope {
    /// Returns the bytes that a message counts against its sender's credit: payload and metadata.
    #[inline]
    pub(crate) fn credit_bytes(&self, payload: &[u8]) -> u64 {
        (payload.len() + self.metadata.as_ref().map_or(0, |block| block.len())) as u64
    }
}

/// A message that waits to be delivered, and keeps its sender's credit meanwhile.
pub(crate) struct Received {
    pub(crate) peer_handle: Py<PeerHandle>,
    /// The subject's route, which is valid while `generation` equals `Engine::generation`.
    pub(crate) route: Arc<Route>,
    pub(crate) generation: u64,
    pub(crate) envelope: Envelope,
    pub(crate) payload: Box<[u8]>,
}

/// A request or a one-way message, as a handler or a subscriber receives it.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Message {
    pub(crate) peer_handle: Py<PeerHandle>,
    pub(crate) subject: Py<PyString>,
    /// The message body.
    #[pyo3(get)]
    payload: Py<PyBytes>,
    pub(crate) envelope: Envelope,
    state: AtomicU8,
    /// Set by `defer`.
    deferred: OnceLock<Arc<Deferred>>,
    /// Whether this one-way message still holds its sender's credit; see `take_credit`.
    has_credit: AtomicBool,
    pub(crate) is_cancelled: AtomicBool,
}

#[pymethods]
impl Message {
    /// The subject that the message was sent on.
    #[getter]
    fn subject(&self, py: Python<'_>) -> Py<PyString> {
        self.subject.clone_ref(py)
    }

    /// The peer that sent the message, which you can call back.
    #[getter]
    fn peer(&self, py: Python<'_>) -> Py<PeerHandle> {
        self.peer_handle.clone_ref(py)
    }

    /// The caller's deadline on the event loop's clock, or `None`.
    #[getter]
    fn deadline(&self, py: Python<'_>) -> PyResult<Option<f64>> {
        let loop_time = |deadline| self.engine().loop_time(py, deadline);
        self.envelope.deadline.map(loop_time).transpose()
    }

    /// The sender's metadata, as a new dictionary.
    #[getter]
    fn metadata<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        convert::metadata_dict(py, self.metadata_block())
    }

    /// The metadata as pairs, in which a gRPC client may repeat a name.
    #[getter]
    fn metadata_pairs<'py>(&self, py: Python<'py>) -> Vec<convert::Pair<'py>> {
        convert::metadata_pairs(py, self.metadata_block())
    }

    /// Set the headers (initial metadata) that a gRPC client gets before the reply.
    ///
    /// Args:
    ///     headers: A mapping, or pairs to repeat a name. Names are lower-case. Values are `bytes`,
    ///         and must be printable ASCII unless the name ends in ``-bin``.
    ///
    /// Raises:
    ///     NotSupported: The caller is not a gRPC client, or HTTP/2 cannot carry a name or a value.
    fn set_headers(&self, py: Python<'_>, headers: &Bound<'_, PyAny>) -> PyResult<()> {
        self.response(py)?.set_headers(Some(headers), false)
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

    /// Set the trailers (trailing metadata) that a gRPC client gets after the reply.
    ///
    /// Args:
    ///     trailers: As for `set_headers`.
    ///
    /// Raises:
    ///     NotSupported: As for `set_headers`.
    fn set_trailers(&self, py: Python<'_>, trailers: &Bound<'_, PyAny>) -> PyResult<()> {
        self.response(py)?.set_trailers(trailers)
    }

    /// Compress replies, if the gRPC client accepts that. Call it before the headers are sent.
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

    /// Identifies a one-way message's sender and subject, whose messages handler threads take in
    /// turn; `None` for a request. It outlasts a connection, and tells apart nodes of one name.
    #[getter(_turn)]
    pub(crate) fn turn(&self, py: Python<'_>) -> Option<u64> {
        self.is_one_way().then(|| {
            let peer = self.peer_handle.get();
            let instance = peer.info(|info| info.instance).flatten();
            let subject = self.subject.bind(py).to_string_lossy();
            foldhash::quality::FixedState::default().hash_one((sender_of(peer), instance, subject))
        })
    }

    /// Whether the message's async handler was cancelled. Any thread may read this.
    #[getter]
    fn _is_broken_off(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }

    /// Relays to this message's caller the response headers and trailers of an outgoing gRPC
    /// request. `waiter` is the one that sending that request returned.
    fn _relay_metadata(&self, py: Python<'_>, waiter: &Waiter) -> PyResult<()> {
        self.engine().with(py, |core| {
            if let Some(Entry::Call { call, .. }) = core.waiters.get(waiter.token())
                && let Some((call, (to, id))) = call.zip(self.request_key())
            {
                core.engine.relay_metadata(call, to, id);
            }
        })
    }

    /// Return a `Reply` to send later. The handler's return value is then ignored.
    ///
    /// If the handler raises before the reply is sent, the caller gets that error instead.
    ///
    /// Raises:
    ///     AlreadyAnswered: The message was already replied to, deferred or forwarded.
    ///     NotSupported: It is a one-way message.
    ///
    /// Example::
    ///
    ///     waiting: list[zt.Reply] = []
    ///     node.handle("jobs.take", lambda message: waiting.append(message.defer()))
    fn defer(&self, py: Python<'_>) -> PyResult<Reply> {
        let request = self.request_key().ok_or_else(|| one_way(py))?;
        self.claim(py)?;
        let state = Arc::clone(self.deferred.get_or_init(Arc::default));
        Ok(Reply::new(self.peer_handle.clone_ref(py), request, state))
    }

    /// Forward the message to another peer of the same event loop.
    ///
    /// The engine relays its reply, error, cancellation and deadline without running Python.
    /// One-way messages are forwarded in order.
    ///
    /// Args:
    ///     peer: The next hop.
    ///     subject: The subject there. Default: that of this message.
    ///
    /// Raises:
    ///     AlreadyAnswered: The message was already replied to, deferred or forwarded.
    ///     Error: The peer cannot take it, as for `Peer.request` or `Peer.send`. The message then
    ///         still awaits a reply.
    ///
    /// Example::
    ///
    ///     node.handle("orders.get", lambda message: message.forward(peer))
    #[pyo3(signature = (peer, subject = None))]
    fn forward(&self, peer: &Bound<'_, PyAny>, subject: Option<&str>) -> PyResult<()> {
        match peer.cast::<PeerHandle>() {
            Ok(peer) => self.forward_stamped(peer.py(), peer, subject, None),
            Err(error) => match peer.cast::<Choice>() {
                Ok(choice) => self.forward_by_key(peer.py(), choice.get(), subject),
                Err(_) => Err(error.into()),
            },
        }
    }

    /// Forwards the message. If the peer stays unreachable, a request fails as retry-safe before
    /// its caller times out. `stamp` is added to metadata that lacks its key and has space for it.
    fn _forward_or_give_up(
        &self,
        peer: &Bound<'_, PeerHandle>,
        stamp: Option<Stamp<'_>>,
    ) -> PyResult<()> {
        let py = peer.py();
        self.forward_stamped(py, peer, None, stamp)?;
        let Some(id) = self.envelope.request else {
            return Ok(());
        };
        (self.engine()).with(py, |core| core.engine.give_up_early(self.envelope.from, id))
    }

    /// Like `_forward_or_give_up`, but on the peer's current connection only. If the request is
    /// still queued when the peer gets another, its caller gets `NoHandler`, as for any closed lane.
    fn _forward_pinned(
        &self,
        peer: &Bound<'_, PeerHandle>,
        subject: &str,
        stamp: Stamp<'_>,
    ) -> PyResult<()> {
        let py = peer.py();
        self.forward_stamped(py, peer, Some(subject), Some(stamp))?;
        let Some(id) = self.envelope.request else {
            return Ok(());
        };
        let (from, own) = (self.envelope.from, self.subject.to_str(py)?);
        (self.engine()).with(py, |core| {
            core.engine.pin_forwarded(from, id, own);
            core.engine.give_up_early(from, id);
        })
    }

    /// Records that the message cannot be forwarded, as a refused `forward` does. If its handler
    /// then raises, a one-way message counts as ``undelivered``.
    fn _note_refused(&self) {
        let order = Ordering::Relaxed;
        let _ = self.state.compare_exchange(OPEN, REFUSED, order, order);
    }

    fn __repr__(&self, py: Python<'_>) -> String {
        let bytes = self.payload.bind(py).as_bytes().len();
        format!(
            "<Message {:?}, {bytes} bytes>",
            self.subject.bind(py).to_string()
        )
    }
}

impl Message {
    pub(crate) fn new(
        peer_handle: Py<PeerHandle>,
        subject: Py<PyString>,
        payload: Py<PyBytes>,
        envelope: Envelope,
    ) -> Message {
        Message {
            peer_handle,
            subject,
            payload,
            envelope,
            state: AtomicU8::new(OPEN),
            deferred: OnceLock::new(),
            has_credit: AtomicBool::new(true),
            is_cancelled: AtomicBool::new(false),
        }
    }

    /// Returns a copy of this message for another handler, which replies in this one's place. The
    /// original can no longer be replied to.
    pub(crate) fn hand_over(&self, py: Python<'_>) -> PyResult<Message> {
        self.claim(py)?;
        let (peer_handle, subject) = (self.peer_handle.clone_ref(py), self.subject.clone_ref(py));
        let (payload, envelope) = (self.payload.clone_ref(py), self.envelope.clone());
        Ok(Message::new(peer_handle, subject, payload, envelope))
    }

    pub(crate) fn engine(&self) -> &Engine {
        self.peer_handle.get().engine.get()
    }

    pub(crate) fn payload_ref(&self) -> &Py<PyBytes> {
        &self.payload
    }

    /// Returns the bytes that the message counts against its sender's credit: payload and metadata.
    pub(crate) fn credit_bytes(&self, py: Python<'_>) -> u64 {
        self.envelope.credit_bytes(self.payload.as_bytes(py))
    }

    pub(crate) fn node(&self) -> NodeKey {
        self.peer_handle.get().node
    }

    pub(crate) fn is_one_way(&self) -> bool {
        self.envelope.request.is_none()
    }

    /// Makes the caller responsible for returning this one-way message's credit to its sender.
    /// Returns `false` if a subscription, a finished handler or the engine has taken it before.
    #[inline]
    pub(crate) fn take_credit(&self) -> bool {
        // A load and a store are cheaper than a swap, and only the engine's owner gets here.
        let has_credit = self.has_credit.load(Ordering::Relaxed);
        self.has_credit.store(false, Ordering::Relaxed);
        has_credit
    }

    fn response<'py>(&self, py: Python<'py>) -> PyResult<Response<'_, 'py>> {
        let (peer_handle, key) = (
            self.peer_handle.get(),
            self.request_key().ok_or_else(|| one_way(py))?,
        );
        Ok(Response {
            py,
            peer_handle,
            key,
        })
    }

    fn metadata_block(&self) -> &[u8] {
        self.envelope.metadata.as_deref().unwrap_or_default()
    }

    /// Returns the request's connection and id; `None` for a one-way message.
    pub(crate) fn request_key(&self) -> Option<Key> {
        Some((self.envelope.from, self.envelope.request?))
    }

    /// Whether the application has yet to reply: it has neither done so nor forwarded the message.
    pub(crate) fn awaits_reply(&self) -> bool {
        match self.deferred.get() {
            Some(deferred) => deferred.is_unsent(),
            None => self.state.load(Ordering::Relaxed) != CLAIMED,
        }
    }

    /// Takes the exclusive right to reply. Raises `AlreadyAnswered` if it was taken before.
    fn claim(&self, py: Python<'_>) -> PyResult<()> {
        let is_open = self.take_claim();
        is_open.then_some(()).ok_or_else(|| already_answered(py))
    }

    /// Takes the exclusive right to reply, and returns the request's connection and id. Returns
    /// `None` if that right was taken before, or this is a one-way message.
    fn claim_request(&self) -> Option<Key> {
        self.take_claim().then(|| self.request_key()).flatten()
    }

    /// Like `claim_request`, for a handler that has failed. A deferred reply that is still unsent
    /// gives way, because the failure may have left nobody to send it.
    fn claim_for_failure(&self) -> Option<Key> {
        match self.deferred.get() {
            Some(deferred) => self.request_key().filter(|_| deferred.supersede()),
            None => self.claim_request(),
        }
    }

    fn take_claim(&self) -> bool {
        self.state.swap(CLAIMED, Ordering::Relaxed) != CLAIMED
    }

    /// Checks the engine and the subject of a forward, and returns the subject at the next hop.
    fn next_subject<'a>(
        &'a self,
        py: Python<'a>,
        engine: &Py<Engine>,
        subject: Option<&'a str>,
    ) -> PyResult<&'a str> {
        if !self.peer_handle.get().engine.is(engine) {
            let text = "the two peers live in different loops";
            return Err(errors::error(py, "NotSupported", text, None));
        }
        let subject = subject.unwrap_or(self.subject.bind(py).to_str()?);
        convert::check_subject(py, subject)?;
        Ok(subject)
    }

    /// Returns the metadata to forward to a peer.
    fn metadata_for(&self, to: &PeerHandle, stamp: Option<Stamp<'_>>) -> Cow<'_, [u8]> {
        if to.is_grpc_server() || self.metadata_block().is_empty() {
            return self.metadata_block().into();
        }
        let mut block = ztransport_grpc::joined(self.metadata_block());
        let bytes_max = to.info(|info| match info.protocol {
            "zeebe" => 0,
            _ => info.metadata_bytes_max as usize,
        });
        let bytes_max = bytes_max.unwrap_or(usize::MAX);
        convert::fit_trace_context(&mut block, bytes_max);
        if let Some((key, value)) = stamp
            && metadata::pairs(&block).all(|(other, _)| other != key)
        {
            let unstamped = block.len();
            metadata::append(block.to_mut(), key, value);
            if block.len() > bytes_max {
                block.to_mut().truncate(unstamped);
            }
        }
        block
    }

    fn forward_stamped(
        &self,
        py: Python<'_>,
        peer: &Bound<'_, PeerHandle>,
        subject: Option<&str>,
        stamp: Option<Stamp<'_>>,
    ) -> PyResult<()> {
        let subject = self.next_subject(py, &peer.get().engine, subject)?;
        let sent = self.relay(py, Some(peer.get()), subject, stamp, None)?;
        sent.map_err(|refusal| peer.get().refused_call(py, &refusal, "forward", subject))
    }

    /// Forwards the message to the peer of a key, or has it wait for one: a one-way message in the
    /// engine, which keeps the order, and a request in a task of the group.
    fn forward_by_key(
        &self,
        py: Python<'_>,
        choice: &Choice,
        subject: Option<&str>,
    ) -> PyResult<()> {
        let subject = self.next_subject(py, &choice.engine, subject)?;
        let peer = choice.peer.as_ref().map(Py::get);
        let sent = match self.is_one_way() || peer.is_some_and(PeerHandle::accepts_calls) {
            true => self.relay(py, peer, subject, None, Some(choice))?,
            false => Err(Refusal::NoPeer),
        };
        match (sent, peer) {
            (Ok(()), _) => Ok(()),
            (Err(Refusal::NoPeer | Refusal::Draining), _) if !self.is_one_way() => {
                let arguments = (self.hand_over(py)?, subject, choice.route.key);
                (choice.rerouter.call_method1(py, "forward_later", arguments)).map(drop)
            }
            (Err(refusal), Some(peer)) => Err(peer.refused_call(py, &refusal, "forward", subject)),
            (Err(_), None) => Err(errors::closed(py, "group")),
        }
    }

    /// Claims the message, and passes it to the engine. `to` is `None` if a group has no peer.
    fn relay(
        &self,
        py: Python<'_>,
        to: Option<&PeerHandle>,
        subject: &str,
        stamp: Option<Stamp<'_>>,
        choice: Option<&Choice>,
    ) -> PyResult<Result<(), Refusal>> {
        self.claim(py)?;
        let block = match to {
            Some(to) => self.metadata_for(to, stamp),
            None => ztransport_grpc::joined(self.metadata_block()),
        };
        let forward = Forward {
            from: self.envelope.from,
            to: to.map(PeerHandle::peer).unwrap_or_default(),
            subject,
            body: convert::body_of_bytes(self.payload.bind(py)),
            metadata: &block,
        };
        let sent = self.engine().with(py, |core| match self.envelope.request {
            None => self.relay_one_way(core, forward, choice),
            Some(id) => core.engine.forward(forward, id, self.envelope.deadline),
        });
        if !matches!(sent, Ok(Ok(()))) {
            self.state.store(REFUSED, Ordering::Relaxed);
        }
        sent
    }

    fn relay_one_way(
        &self,
        core: &mut Core,
        forward: Forward<'_>,
        choice: Option<&Choice>,
    ) -> Result<(), Refusal> {
        let (number, has_credit) = (self.envelope.number, self.take_credit());
        let is_open = |choice: &&Choice| {
            core.node(choice.node)
                .is_some_and(|node| node.groups.contains_key(&choice.route.group))
        };
        let sent = match choice.filter(is_open) {
            Some(Choice { node, route, .. }) => {
                (core.engine).forward_routed(*node, forward, number, has_credit, *route)
            }
            None if has_credit => core.engine.forward_send(forward, number),
            None => core.engine.forward_released(forward, number),
        };
        sent.inspect_err(|_| self.has_credit.store(has_credit, Ordering::Relaxed))
    }

    /// Replies with a handler's return value, unless the request was deferred or forwarded. A value
    /// that is neither bytes-like nor `None` is logged as a handler failure.
    #[inline(always)]
    pub(crate) fn reply_with(&self, result: &Bound<'_, PyAny>) -> PyResult<()> {
        self.reply_as(result, false)
    }

    /// Like `reply_with`. See [`reply`] for `is_last`.
    #[inline(always)]
    pub(crate) fn reply_as(&self, result: &Bound<'_, PyAny>, is_last: bool) -> PyResult<()> {
        if self.is_one_way() {
            self.state.store(CLAIMED, Ordering::Relaxed);
            return Ok(());
        }
        self.reply_to_request(result, is_last)
    }

    fn reply_to_request(&self, result: &Bound<'_, PyAny>, is_last: bool) -> PyResult<()> {
        let py = result.py();
        let Some(key) = self.claim_request() else {
            return Ok(());
        };
        if result.is_none() {
            return reply(
                py,
                self.peer_handle.get(),
                key,
                Body::Borrowed(&[]),
                is_last,
            );
        }
        let mut held = None;
        match convert::deferred_body(result, &mut held) {
            Ok(body) => reply(py, self.peer_handle.get(), key, body, is_last),
            Err(error) => {
                fault(py, self.peer_handle.get(), key, &Fault::handler_failure())?;
                self.report(py, error)
            }
        }
    }

    /// Replies with the fault for a handler's exception, and logs the exception unless it is a
    /// deliberate error reply such as `Rejected`.
    pub(crate) fn reply_with_error(&self, py: Python<'_>, error: PyErr) -> PyResult<()> {
        let value = error.value(py).as_any();
        if self.is_one_way() && self.state.load(Ordering::Relaxed) == REFUSED {
            (self.engine()).with_node(py, self.node(), |node| node.counters.unforwarded += 1)?;
        }
        if let Some(key) = self.claim_for_failure() {
            let chosen =
                faults::to_handler_fault(value, self.peer_handle.get().exposes_errors(py)?)?;
            fault(py, self.peer_handle.get(), key, &chosen)?;
        }
        // A one-way message has no reply to carry the error, so even a deliberate one such as
        // `Rejected` is logged.
        if faults::is_regular(value)? && self.envelope.request.is_some() {
            Ok(())
        } else {
            self.report(py, error)
        }
    }

    /// Replies with a fault from the library, such as `Overloaded`, unless the request has a reply
    /// already.
    pub(crate) fn fault(&self, py: Python<'_>, chosen: &Fault) -> PyResult<()> {
        match self.claim_for_failure() {
            Some(key) => fault(py, self.peer_handle.get(), key, chosen),
            None => Ok(()),
        }
    }

    fn report(&self, py: Python<'_>, error: PyErr) -> PyResult<()> {
        report_failure(
            self.peer_handle.get(),
            self.subject.bind(py),
            error.into_value(py).bind(py).as_any(),
        )
    }
}

/// Counts and logs an unexpected exception from a handler.
pub(crate) fn report_failure(
    peer_handle: &PeerHandle,
    subject: &Bound<'_, PyString>,
    error: &Bound<'_, PyAny>,
) -> PyResult<()> {
    let (py, engine) = (error.py(), peer_handle.engine.get());
    engine.with_node(py, peer_handle.node, |node| {
        node.counters.handler_failures += 1;
    })?;
    engine.backend().log(py, "failed", (subject, error))
}

fn one_way(py: Python<'_>) -> PyErr {
    errors::error(py, "NotSupported", "a one-way message has no answer", None)
}
