//! Sending, reading, acknowledging and resetting on a stream, and waking the tasks that wait for
//! each.

use std::iter::once;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::{NodeKey, Refusal};
use ztransport_proto::event::Body;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::flow_control::Progress;

use crate::convert;
use crate::errors;
use crate::faults::{self, Fault};
use crate::handlers::message::report_failure;
use crate::handlers::workers::{JobKey, StreamJob};
use crate::runtime::Key;
use crate::runtime::core::{Engine, Waiter};
use crate::stream::state::{Check, State, StreamCore, StreamError};
use crate::stream::table;

impl StreamCore {
    /// Counts a message against the time for which the task may run without yielding. Returns
    /// `false` if the task must yield to the event loop before sending it.
    pub(crate) fn may_send(&self, payload: &Bound<'_, PyAny>, is_first: bool) -> PyResult<bool> {
        // The payload's size only decides when a task yields. An application thread never yields,
        // and must not run a Python `__len__` under the loop lock.
        let bytes = match self.engine().is_application_thread() {
            true => 0,
            false => payload.len().unwrap_or_default(),
        };
        self.engine().may_send(payload.py(), bytes, is_first)
    }

    /// Sends a message, or returns `false` if it must wait for credit. `is_last` marks the last
    /// message of a Python call, which may be written immediately.
    pub(crate) fn send(&self, payload: &Bound<'_, PyAny>, is_last: bool) -> PyResult<bool> {
        let mut held = None;
        let body = convert::deferred_body(payload, &mut held)?;
        self.send_bodies(payload.py(), once(body), is_last, &mut 0)
    }

    /// Like `send`, for several messages. It adds the number of those that it has sent to `count`,
    /// also if it fails, and returns whether that is all.
    #[inline(always)]
    pub(crate) fn send_bodies<'a>(
        &self,
        py: Python<'_>,
        bodies: impl Iterator<Item = Body<'a>>,
        is_last: bool,
        count: &mut usize,
    ) -> PyResult<bool> {
        let key = (self.state).with(|state| state.key.filter(|_| state.failure.is_none()));
        let Some((connection, id)) = key else {
            self.engine().check_caller(py)?;
            return self.check_open(py).map(|()| false);
        };
        let is_replayed = self.peer_handle().is_grpc_server();
        let sent = self.engine().with(py, |core| {
            if core.senders.must_queue(|| self.flow()) {
                return Err(Refusal::WouldBlock);
            }
            let sent = self.state.with(|state| {
                for body in bodies {
                    let kept = is_replayed.then(|| body.clone());
                    state.note_sent(core.engine.stream_send(connection, id, body), kept)?;
                    *count += 1;
                }
                if (state.reader).is_some_and(|token| core.waiters.get(token).is_some()) {
                    // A task that is waiting to read will see any failure of these messages, so the
                    // end of the stream's block need not confirm them.
                    state.upload.checked_count = state.sent;
                }
                Ok(())
            });
            if sent.is_ok() {
                core.pace(is_last);
            } else if let Err(Refusal::WouldBlock) = sent {
                let blocked = core.engine.take_stream_blocked(connection);
                core.senders.block(self.flow(), blocked);
            }
            sent
        })?;
        match sent {
            Ok(()) => Ok(true),
            Err(Refusal::WouldBlock) => Ok(false),
            Err(refusal) => Err(self.refused(py, &refusal)),
        }
    }

    #[cold]
    fn refused(&self, py: Python<'_>, refusal: &Refusal) -> PyErr {
        self.check_open(py).err().unwrap_or_else(|| match refusal {
            // The connection has ended, and the event that says why is still queued.
            Refusal::Unknown => self.raised(py, &StreamError::Lost(None)),
            _ => self.annotate(py, errors::refusal(py, refusal)),
        })
    }

    pub(crate) fn check_open(&self, py: Python<'_>) -> PyResult<()> {
        let error = self.state.lock().send_error();
        error.map_or(Ok(()), |error| Err(self.raised(py, &error)))
    }

    pub(crate) fn park(
        &self,
        py: Python<'_>,
        note: impl FnOnce(&mut State, u64),
    ) -> PyResult<Py<Waiter>> {
        Engine::park(self.peer_handle().engine.bind(py), |_, token| {
            note(&mut self.state.lock(), token);
        })
    }

    /// Reports to the engine how many messages the reader has taken and how many it has finished,
    /// which the engine turns into credit and acknowledgements.
    pub(crate) fn advance(&self, py: Python<'_>) -> PyResult<()> {
        let progress = self
            .state
            .with(|state| state.key.zip(state.ledger.progress()));
        self.report(py, progress)
    }

    #[inline]
    fn report(&self, py: Python<'_>, progress: Option<(Key, Progress)>) -> PyResult<()> {
        let Some((key, progress)) = progress else {
            return Ok(());
        };
        self.engine().with(py, |core| {
            core.advance_stream(key, progress);
        })
    }

    /// Reads from the stream's buffer with the callback `take`, which returns `None` if nothing has
    /// arrived. Each read marks the messages of earlier reads as processed, so that they are
    /// acknowledged.
    #[inline]
    pub(crate) fn read<T>(
        &self,
        py: Python<'_>,
        take: impl FnOnce(&mut State) -> Option<T>,
    ) -> PyResult<Option<T>> {
        self.engine().check_caller(py)?;
        let mut is_first_check = false;
        let (taken, error, progress) = self.state.with(|state| {
            state.ledger.finish();
            is_first_check = state.note_check(Check::Read);
            let taken = take(state);
            let error = taken.is_none().then(|| state.read_error()).flatten();
            state.upload.has_read_result = taken.is_some() || error.is_some();
            if error.is_some() && state.failure.is_some() && !state.is_served {
                (is_first_check, state.upload.reader.has_checked) = (true, true);
            }
            (taken, error, state.key.zip(state.ledger.progress()))
        });
        if is_first_check {
            self.note_checking_task(py, Check::Read);
        }
        self.report(py, progress)?;
        error.map_or(Ok(taken), |error| Err(self.raised(py, &error)))
    }

    /// Called before the reader sleeps: has the engine acknowledge all consumed messages, and
    /// signal to the peer that more are wanted.
    pub(crate) fn report_demand(&self, py: Python<'_>) -> PyResult<()> {
        let (key, sink) = self.state.with(|state| (state.key, state.forwarded_to));
        let Some(key) = key else { return Ok(()) };
        self.engine().with(py, |core| {
            if sink.is_some() {
                // The reader has stopped forwarding, and must not wait for the sink.
                core.engine.release_forwarded(key);
            }
            core.engine.await_stream(key.0, key.1);
        })
    }

    /// Resets the stream with a fault. The peer still learns exactly how many of its messages were
    /// acknowledged. If this side had finished sending, the peer also still receives all our
    /// messages.
    pub(crate) fn reset(&self, py: Python<'_>, why: &Fault) -> PyResult<()> {
        let is_grpc = self.peer_handle().protocol() == Some("grpc");
        let key = self.engine().with(py, |core| {
            let mut state = self.state.lock();
            state.failure.get_or_insert(StreamError::Closed);
            for ticket in &state.openers {
                ticket.get().dismiss(core);
            }
            // A handler that has taken messages may have worked on them, whatever its error says.
            // A gRPC client decides by the status, which depends on the class of the error.
            let retry = match state.ledger.taken() > 0 && !is_grpc {
                true => Retry::Unknown,
                false => why.retry,
            };
            state.key.inspect(|&(connection, id)| {
                core.engine
                    .stream_reset(connection, id, why.code, retry, why.reset_text());
            })
        })?;
        let Some(key) = key else { return Ok(()) };
        table::forget(self.peer_handle().engine.bind(py), key)?;
        self.wake_everyone(py)
    }

    /// Finishes this side of the stream: the peer receives its end, and no more can be sent.
    pub(crate) fn finish_sending(&self, py: Python<'_>) -> PyResult<()> {
        self.engine().with(py, |core| {
            let mut state = self.state.lock();
            if let (Some((connection, id)), false) = (state.key, state.finished) {
                state.finished = true;
                // An error means that the stream was reset meanwhile, so there is no need to finish
                // it.
                core.engine.stream_finish(connection, id).ok();
            }
        })?;
        self.wake_senders(py)
    }

    /// Wakes all tasks that wait on a failed stream: for acknowledgements, credit and messages.
    fn wake_everyone(&self, py: Python<'_>) -> PyResult<()> {
        self.add_to_end_set(py)?;
        self.wake_acknowledged(py, u64::MAX)?;
        self.engine().with(py, |core| {
            let tokens = core.senders.close(&self.flow());
            core.wake(tokens);
        })?;
        self.wake_reader(py)
    }

    /// If the stream has failed or its peer has finished, adds the number that `_report_end_to` has
    /// registered to its set.
    pub(crate) fn add_to_end_set(&self, py: Python<'_>) -> PyResult<()> {
        let due = self.state.with(|state| {
            let is_due = state.ended || state.failure.is_some();
            state.end_set.take_if(|_| is_due)
        });
        due.map_or(Ok(()), |(ended, number)| ended.bind(py).add(number))
    }

    pub(crate) fn wake_senders(&self, py: Python<'_>) -> PyResult<()> {
        let flow = self.flow();
        self.engine().with(py, |core| {
            let tokens = core.senders.release(&flow);
            core.wake(tokens);
        })
    }

    pub(crate) fn wake_reader(&self, py: Python<'_>) -> PyResult<()> {
        let (reader, report) =
            (self.state).with(|state| (state.reader.take(), state.readable_report.take()));
        if let Some(report) = report {
            (report.ready).call_method1(py, intern!(py, "append"), (report.number,))?;
            report.notifier.get().notify(py)?;
        }
        let Some(token) = reader else {
            return Ok(());
        };
        self.engine().with(py, |core| core.wake([token]))
    }

    /// Records the connection and id under which the engine has opened the stream.
    pub(crate) fn begin(&self, key: Key) {
        self.opened_as.get_or_init(|| key);
        self.state.lock().key = Some(key);
    }

    /// Records that the peer has finished its side, and wakes the reader.
    pub(crate) fn end_received(&self, py: Python<'_>) -> PyResult<()> {
        self.state.lock().ended = true;
        self.add_to_end_set(py)?;
        // A dropped stream waits for this together with its acknowledgements.
        self.wake_acknowledged(py, u64::MAX)?;
        self.wake_reader(py)
    }

    /// Records that the stream was reset or lost, and wakes its tasks so that they raise the error.
    /// A handler that waits for something else is cancelled by the task pool.
    pub(crate) fn fail(&self, py: Python<'_>, why: StreamError) -> PyResult<()> {
        let key = self.job_key();
        self.engine().with(py, |core| {
            let mut state = self.state.lock();
            state.failure.get_or_insert(why);
            core.workers().lose_peer(key, state.outlives_peer());
        })?;
        self.wake_everyone(py)
    }

    pub(crate) fn received(&self, py: Python<'_>, chunks: Vec<Py<PyBytes>>) -> PyResult<()> {
        let unwanted = self.state.with(|state| {
            if state.left {
                return Some(chunks);
            }
            state.chunks.extend(chunks);
            None
        });
        if unwanted.is_none() {
            return self.forward_or_wake(py);
        }
        let text = "nobody reads this stream";
        self.reset(py, &Fault::new(FaultCode::Cancelled, Retry::Unknown, text))
    }

    pub(crate) fn acknowledge(&self, py: Python<'_>, count: u64) -> PyResult<()> {
        self.state
            .with(|state| state.acknowledged = state.acknowledged.max(count));
        self.wake_acknowledged(py, count)
    }

    /// Wakes the tasks that wait for the acknowledgement of at most `count` messages.
    pub(crate) fn wake_acknowledged(&self, py: Python<'_>, count: u64) -> PyResult<()> {
        self.engine().with(py, |core| {
            let waiting = &mut self.state.lock().acknowledgements;
            while waiting.first().is_some_and(|first| first.0 <= count) {
                core.wake(waiting.pop_first().map(|(_, token)| token));
            }
        })
    }
}

impl StreamJob for Py<StreamCore> {
    fn key(&self) -> Option<JobKey> {
        self.get().job_key()
    }

    fn node(&self) -> NodeKey {
        self.get().peer_handle().node
    }

    fn engine(&self) -> &Engine {
        self.get().engine()
    }

    fn argument<'py>(&self, py: Python<'py>) -> Bound<'py, PyAny> {
        self.bind(py).clone().into_any()
    }

    fn is_lost(&self) -> bool {
        self.get().state.lock().failure.is_some()
    }

    fn outlives_peer(&self) -> bool {
        self.get().state.lock().outlives_peer()
    }

    fn finish(&self, py: Python<'_>) -> PyResult<()> {
        self.get().end_handler(py)
    }

    /// Resets the stream with the fault that the caller of a request would get for this exception.
    fn fail(&self, error: &Bound<'_, PyAny>) -> PyResult<()> {
        let (py, own) = (error.py(), self.get());
        let peer_handle = own.peer_handle();
        // An error that this stream itself raised is not logged as a handler failure, and its text
        // need not be hidden from the peer.
        if peer_handle.is_annotated(error, "stream", own.name(py).to_str()?)? {
            return own.reset(py, &faults::to_fault(error, false));
        }
        own.reset(
            py,
            &faults::to_handler_fault(error, peer_handle.exposes_errors(py)?)?,
        )?;
        match faults::is_regular(error)? {
            true => Ok(()),
            false => report_failure(peer_handle, own.name(py), error),
        }
    }

    fn refuse(&self, py: Python<'_>, fault: &Fault) -> PyResult<()> {
        self.get().reset(py, fault)
    }
}
