//! The state of a stream, and the errors that it raises.

use std::collections::{BTreeSet, VecDeque};
use std::sync::OnceLock;

use pyo3::exceptions::PyStopAsyncIteration;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyMemoryView, PySet, PyString, PyWeakrefReference};
use ztransport_engine::Failure;
use ztransport_grpc::{Replay, Retries};
use ztransport_proto::event::Metadata;
use ztransport_proto::fault::{Defect, FaultCode, Retry};
use ztransport_proto::flow_control::StreamLedger;
use ztransport_proto::time::Time;

use crate::errors;
use crate::faults::NOT_STARTED;
use crate::gc::{self, Traverse, Visit, Visited};
use crate::handlers::workers::JobKey;
use crate::peer::handle::PeerHandle;
use crate::peer::reply::ResponseMetadata;
use crate::peer::ticket::Ticket;
use crate::runtime::Key;
use crate::runtime::core::Engine;
use crate::runtime::guarded::Guarded;
use crate::runtime::notifier::Notifier;
use crate::runtime::senders::Flow;

pub(crate) const UNPROCESSED: &str = "the peer has left the stream without processing all messages";

#[derive(Default)]
pub(crate) struct State {
    /// The stream's connection and its id there; `None` until it is open.
    pub(crate) key: Option<Key>,
    pub(crate) chunks: VecDeque<Py<PyBytes>>,
    pub(crate) ledger: StreamLedger,
    /// Whether the peer has finished its side.
    pub(crate) ended: bool,
    /// Whether this side has finished sending.
    pub(crate) finished: bool,
    /// Whether the application has closed the stream. A message that arrives afterwards resets it.
    pub(crate) left: bool,
    /// Whether the peer has closed the stream without acknowledging all messages (W-101).
    pub(crate) peer_left: bool,
    /// Whether the peer has opened the stream, so that a handler here serves it.
    pub(crate) is_served: bool,
    pub(crate) failure: Option<StreamError>,
    /// A reset that waits in the backlog. Senders get it at once, but it becomes the `failure` only
    /// after the messages that came before it.
    pub(crate) reset: Option<StreamError>,
    /// Whether `failure` has been raised to the application.
    pub(crate) is_failure_raised: bool,
    /// Whether `failure` has been raised to a task that sends or awaits acknowledgements.
    pub(crate) has_sender_seen_failure: bool,
    pub(crate) sent: u64,
    pub(crate) acknowledged: u64,
    pub(crate) upload: Upload,
    /// Whether a task is in `send_parts`, so that no other unit of parts may be sent directly.
    pub(crate) has_part_senders: bool,
    pub(crate) reader: Option<u64>,
    pub(crate) readable_report: Option<Box<ReadableReport>>,
    /// The stream to which `reader` forwards messages. The reference is weak, because two streams
    /// may forward to each other.
    pub(crate) sink: Option<Py<PyWeakrefReference>>,
    /// The stream that this one was last forwarded to, whose progress is reported to the sender.
    pub(crate) forwarded_to: Option<Key>,
    pub(crate) target: Option<Box<Target>>,
    pub(crate) laziness: Laziness,
    /// The tasks that wait for acknowledgements, each as the count that it waits for and its token.
    pub(crate) acknowledgements: BTreeSet<(u64, u64)>,
    /// The callback of a running `Stream.on_acknowledged` block.
    pub(crate) on_acknowledged: Option<Py<PyAny>>,
    /// The places of the tasks that have waited to open the stream.
    pub(crate) openers: Vec<Py<Ticket>>,
    pub(crate) outbound: Option<Box<Outbound>>,
    /// A set, and the number that is added to it when the stream fails or its peer finishes.
    pub(crate) end_set: Option<(Py<PySet>, u64)>,
}

/// What the application knows of the outcome of its messages. `stream::upload` defines the terms.
#[derive(Default)]
pub(crate) struct Upload {
    /// The number of messages that had been sent when the application last *checked* their outcome,
    /// by reading or by waiting for all acknowledgements.
    pub(crate) checked_count: u64,
    /// Who has read since this side finished, or has read the stream's failure.
    pub(crate) reader: Checker,
    /// Who has waited for all acknowledgements since this side finished.
    pub(crate) waiter: Checker,
    /// Whether the last read has ended with a message, the stream's end or its failure.
    pub(crate) has_read_result: bool,
    /// The number of sent messages for whose outcome the end of the block does not wait.
    pub(crate) exempt_count: u64,
}

impl Upload {
    #[inline]
    pub(crate) const fn checker(&mut self, check: Check) -> &mut Checker {
        match check {
            Check::Read => &mut self.reader,
            Check::Wait => &mut self.waiter,
        }
    }
}

/// A way in which the application checks an upload's outcome. Only a read shows the handler's end.
#[derive(Clone, Copy)]
pub(crate) enum Check {
    Read,
    /// A wait for all acknowledgements.
    Wait,
}

/// The first check of one kind.
#[derive(Default)]
pub(crate) struct Checker {
    pub(crate) has_checked: bool,
    /// `None` if no task has checked, as when an application thread has.
    pub(crate) task: Option<Py<PyWeakrefReference>>,
}

/// How one task that reads many streams learns that this one is readable.
pub(crate) struct ReadableReport {
    /// The deque to which `number` is appended.
    pub(crate) ready: Py<PyAny>,
    pub(crate) number: u64,
    pub(crate) notifier: Py<Notifier>,
}

impl Traverse for State {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        visit.call(self.target.as_ref().map(|target| &target.buffer))?;
        visit.call(
            self.outbound
                .as_ref()
                .and_then(|call| call.moved_to.as_ref()),
        )?;
        visit.call(self.end_set.as_ref().map(|(ended, _)| ended))?;
        visit.call(self.on_acknowledged.as_ref())?;
        gc::report(visit, &[&self.sink, &self.openers])
    }
}

/// A buffer that a reader has lent for the messages that arrive during one wait.
///
/// Releasing a buffer can run Python code, so this must be dropped outside the stream's lock.
pub(crate) struct Target {
    pub(crate) buffer: Py<PyMemoryView>,
    pub(crate) filled: usize,
    /// The token of that wait, once it has begun.
    pub(crate) reader: Option<u64>,
}

/// The permission of a stream's sender to acknowledge lazily (W-96).
#[derive(Clone, Copy, Default)]
pub(crate) struct Laziness {
    /// The messages and bytes that the sender can queue at least; zeros without a permission.
    pub(crate) queue: (u64, u64),
    /// The stream whose reader gets the permission too.
    pub(crate) sink: Option<Key>,
}

/// The additional state of a stream that this side opens at a gRPC server.
#[derive(Default)]
pub(crate) struct Outbound {
    pub(crate) replay: Replay,
    pub(crate) retries: Retries,
    /// Whether the server has refused the call, and it has not been opened again yet.
    pub(crate) is_refused: bool,
    /// The peer that the call has moved to for a retry, if any.
    pub(crate) moved_to: Option<Py<PeerHandle>>,
    pub(crate) has_headers: bool,
    pub(crate) response: ResponseMetadata,
}

/// The state of one stream, and the native base class of `Stream`.
#[pyclass(frozen, subclass, module = "ztransport._ztransport")]
pub(crate) struct StreamCore {
    pub(crate) peer_handle: Py<PeerHandle>,
    /// The connection and id under which the stream was first opened. They identify the queue of
    /// its waiting senders, even after a gRPC retry has changed `State::key`.
    pub(crate) opened_as: OnceLock<Key>,
    /// The deadline of a gRPC call.
    pub(crate) deadline: OnceLock<Time>,
    pub(crate) subject: Py<PyString>,
    pub(crate) payload: Py<PyBytes>,
    /// The encoded metadata of a stream that this side opens. `received_metadata` holds that of a
    /// stream which the peer has opened.
    pub(crate) metadata: Box<[u8]>,
    pub(crate) received_metadata: OnceLock<Metadata>,
    pub(crate) state: Guarded<State>,
}

/// The reason why an operation on a stream fails.
///
/// This is stored instead of an exception, whose traceback would form a reference cycle with the
/// stream.
#[derive(Clone)]
pub(crate) enum StreamError {
    NotOpen,
    /// The peer has finished, and all its messages were read.
    Ended,
    /// This side has finished, and cannot send any more.
    Finished,
    /// This side has closed or reset the stream.
    Closed,
    /// The peer has reset the stream, with this code, retry class and text.
    Reset(FaultCode, Retry, String),
    /// A gRPC server has ended the call with OK before this side finished sending.
    Completed,
    /// A call to a gRPC server has failed.
    Failed(FaultCode, Retry, String, Option<Defect>),
    /// The connection has ended: with this failure, or gracefully if `None`.
    Lost(Option<Failure>),
}

impl StreamError {
    /// Creates the exception for this error. It runs Python code, so the stream's state must not be
    /// locked. Once a stream `is_opened`, its handler may have begun, so a retry is not safe.
    #[cold]
    fn raised(&self, py: Python<'_>, is_opened: bool) -> PyErr {
        let closed = |what: &str| {
            let retry = is_opened.then_some(Retry::Unknown);
            errors::error(py, "Closed", &format!("this side closed the {what}"), retry)
        };
        match self {
            StreamError::NotOpen => errors::configuration(
                py,
                "use the stream inside its `async with` block, or await it first",
            ),
            StreamError::Ended => PyStopAsyncIteration::new_err(()),
            StreamError::Finished => closed("stream's sending side"),
            StreamError::Closed => closed("stream"),
            StreamError::Reset(code @ FaultCode::ShuttingDown, _, text) if text == NOT_STARTED => {
                errors::fault(py, *code, Retry::NotStarted, text)
            }
            StreamError::Completed => {
                let text = "the server has ended the call: read its replies";
                errors::error(py, "Closed", text, Some(Retry::Unknown))
            }
            StreamError::Reset(code, retry, text) => errors::fault(py, *code, *retry, text),
            StreamError::Failed(code, retry, text, defect) => {
                errors::with_defect(py, errors::fault(py, *code, *retry, text), *defect)
            }
            StreamError::Lost(Some(failure)) => errors::failure(py, failure, Some(Retry::Unknown)),
            StreamError::Lost(None) => {
                errors::error(py, "ConnectionLost", "the connection has ended", None)
            }
        }
    }
}

impl State {
    #[inline]
    pub(crate) fn take(&mut self, py: Python<'_>, hold: bool) -> Option<Py<PyBytes>> {
        let chunk = self.chunks.pop_front()?;
        self.ledger.take(chunk.bind(py).as_bytes().len(), hold);
        Some(chunk)
    }

    /// Whether a read would find a message, the end or an error.
    pub(crate) fn is_readable(&self) -> bool {
        !self.chunks.is_empty() || self.ended || self.left || self.failure.is_some()
    }

    /// Whether the peer has finished its side or closed the stream, and was not lost or failed.
    pub(crate) fn is_closed_by_peer(&self) -> bool {
        self.ended
            || matches!(
                self.failure.as_ref().or(self.reset.as_ref()),
                Some(StreamError::Reset(FaultCode::Cancelled, ..))
            )
    }

    /// Whether the stream is a gRPC call that its server has refused, and that waits for its retry.
    pub(crate) fn awaits_retry(&self) -> bool {
        self.outbound.as_ref().is_some_and(|it| it.is_refused) && self.failure.is_none()
    }

    /// Returns the error for reading from an empty stream; `None` if more messages may arrive.
    pub(crate) fn read_error(&mut self) -> Option<StreamError> {
        match &self.failure {
            _ if self.ended => Some(StreamError::Ended),
            None if self.key.is_none() => Some(StreamError::NotOpen),
            None if self.left => Some(StreamError::Closed),
            _ => self.report_failure(),
        }
    }

    /// Returns the error for sending on the stream; `None` if it is still open for sending.
    pub(crate) fn send_error(&mut self) -> Option<StreamError> {
        self.has_sender_seen_failure |= self.failure.is_some();
        match &self.failure {
            None if self.key.is_none() => Some(StreamError::NotOpen),
            None if self.finished => Some(StreamError::Finished),
            None if self.reset.is_some() => {
                (self.is_failure_raised, self.has_sender_seen_failure) = (true, true);
                self.reset.clone()
            }
            _ => self.report_failure(),
        }
    }

    /// Returns the error for awaiting a further acknowledgement; `None` if one may still arrive.
    pub(crate) fn acknowledgement_error(&mut self) -> Option<StreamError> {
        let is_complete = self.finished && self.ended && self.acknowledged >= self.sent;
        let left = || StreamError::Reset(FaultCode::Cancelled, Retry::Unknown, UNPROCESSED.into());
        self.has_sender_seen_failure |= self.failure.is_some();
        (self.report_failure())
            .or(is_complete.then_some(StreamError::Finished))
            .or_else(|| self.peer_left.then(left))
    }

    /// Returns the stream's failure, if any, and records that the application has seen it.
    pub(crate) fn report_failure(&mut self) -> Option<StreamError> {
        self.is_failure_raised |= self.failure.is_some();
        self.failure.clone()
    }

    /// Whether the handler should keep running after the peer is gone. It should if it has seen the
    /// failure and is cleaning up, or if the peer sent messages and finished its side.
    pub(crate) fn outlives_peer(&self) -> bool {
        let has_messages = self.ledger.taken() > 0 || !self.chunks.is_empty();
        self.is_failure_raised || (self.ended && has_messages)
    }
}

impl StreamCore {
    pub(crate) fn engine(&self) -> &Engine {
        self.peer_handle.get().engine.get()
    }

    pub(crate) fn peer_handle(&self) -> &PeerHandle {
        self.peer_handle.get()
    }

    pub(crate) fn name<'a, 'py>(&'a self, py: Python<'py>) -> &'a Bound<'py, PyString> {
        self.subject.bind(py)
    }

    /// Returns the stream's peer. It changes if a load-balancing `Group` retries a refused gRPC
    /// call at another server.
    pub(crate) fn current_peer(&self, py: Python<'_>) -> Py<PeerHandle> {
        let state = self.state.lock();
        let moved = state.outbound.as_ref().and_then(|it| it.moved_to.as_ref());
        moved.unwrap_or(&self.peer_handle).clone_ref(py)
    }

    /// Returns the key of the queue in which this stream's senders wait for credit.
    pub(crate) fn flow(&self) -> Flow {
        Flow::Stream(self.opened_as.get().copied().unwrap_or_default())
    }

    pub(crate) fn key(&self, py: Python<'_>) -> PyResult<Key> {
        let key = self.state.lock().key;
        key.ok_or_else(|| self.raised(py, &StreamError::NotOpen))
    }

    /// Returns the key of this stream's handler in the task pool; `None` until the stream is open.
    pub(crate) fn job_key(&self) -> Option<JobKey> {
        let key = self.state.lock().key?;
        match self.peer_handle().protocol() {
            Some("grpc") => Some(JobKey::Call(key)),
            _ => Some(JobKey::Stream(key)),
        }
    }

    /// Creates the exception for `error`, with the stream's subject, peer and gRPC response
    /// metadata. The stream's state must not be locked.
    pub(crate) fn raised(&self, py: Python<'_>, error: &StreamError) -> PyErr {
        let raised = error.raised(py, self.opened_as.get().is_some());
        let response = self
            .state
            .lock()
            .outbound
            .as_ref()
            .map(|it| it.response.clone());
        match response.unwrap_or_default().attach(raised.value(py)) {
            Ok(()) => self.annotate(py, raised),
            Err(other) => other,
        }
    }

    /// Adds the stream's subject and peer to an exception.
    pub(crate) fn annotate(&self, py: Python<'_>, error: PyErr) -> PyErr {
        // `to_string` would call `str()`, which runs signal handlers and discards what they raise.
        let subject = self.subject.bind(py).to_string_lossy();
        self.current_peer(py)
            .get()
            .annotate(py, error, "stream", &subject)
    }
}
