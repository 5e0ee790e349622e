//! What moves on a stream: messages, credit, ends, and whom each of them wakes.

use std::sync::{MutexGuard, PoisonError};

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};
use ztransport_engine::{ConnectionKey, Refusal};
use ztransport_proto::fault::{FaultCode, Retry};

use crate::convert;
use crate::dispatch::streams;
use crate::errors::{self, Fault};
use crate::handlers::message::Key;
use crate::handlers::workers::JobKey;
use crate::peer::link::Link;
use crate::runtime::core::Engine;
use crate::runtime::senders::Flow;
use crate::runtime::waiters::Waiter;
use crate::stream::{State, StreamCore, Trouble};

impl StreamCore {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn engine(&self) -> &Engine {
        self.link.get().engine.get()
    }

    pub(crate) fn link(&self) -> &Link {
        self.link.get()
    }

    pub(crate) fn name<'a, 'py>(&'a self, py: Python<'py>) -> &'a Bound<'py, PyString> {
        self.subject.bind(py)
    }

    /// The connection it was opened on; one that never was if it is not open.
    fn connection(&self) -> ConnectionKey {
        self.opened_on.get().copied().unwrap_or_default()
    }

    pub(crate) fn key(&self, py: Python<'_>) -> PyResult<Key> {
        let id = self.state().id;
        let id = id.ok_or_else(|| self.raised(py, &Trouble::NotOpen))?;
        Ok((self.connection(), id))
    }

    /// What its handler's task is found by.
    pub(crate) fn job_key(&self) -> Option<JobKey> {
        let key = (self.connection(), self.state().id?);
        match self.link().protocol() {
            Some("grpc") => Some(JobKey::Call(key)),
            _ => Some(JobKey::Stream(key)),
        }
    }

    /// Whether the sender need not let others run before it sends this.
    pub(crate) fn goes_on(&self, payload: &Bound<'_, PyAny>) -> PyResult<bool> {
        let engine = self.engine();
        if !engine.host(payload.py()).has_turns() {
            return Ok(true);
        }
        let mut core = engine.lock(payload.py())?;
        Ok(core.streak.goes_on(payload.len().unwrap_or_default()))
    }

    /// Sends a message unless it would have to wait. It `is_last` of those in one call.
    pub(crate) fn send(&self, payload: &Bound<'_, PyAny>, is_last: bool) -> PyResult<bool> {
        let py = payload.py();
        let body = convert::body(payload)?;
        let Some(id) = self.state().id else {
            return Err(self.raised(py, &Trouble::NotOpen));
        };
        let mut core = self.engine().lock(py)?;
        let flow = || Flow::Stream((self.connection(), id));
        if core.senders.must_queue(flow) {
            return Ok(false);
        }
        match core.engine.stream_send(self.connection(), id, body) {
            Ok(()) => {
                self.state().sent += 1;
                self.engine().finish_send(py, core, is_last)?;
                Ok(true)
            }
            Err(Refusal::WouldBlock) => {
                let blocked = core.engine.take_stream_blocked(self.connection());
                core.senders.block(flow(), blocked);
                self.engine().finish(py, core)?;
                Ok(false)
            }
            Err(refusal) => {
                drop(core);
                self.check_open(py)?;
                Err(self.named(py, errors::refusal(py, &refusal)))
            }
        }
    }

    pub(crate) fn check_open(&self, py: Python<'_>) -> PyResult<()> {
        let trouble = self.state().trouble_sending();
        trouble.map_or(Ok(()), |trouble| Err(self.raised(py, &trouble)))
    }

    pub(crate) fn park(
        &self,
        py: Python<'_>,
        note: impl FnOnce(&mut State, u64),
    ) -> PyResult<Py<Waiter>> {
        let engine = self.link.get().engine.bind(py);
        let sleeper = engine.get().host(py).sleeper(py)?;
        let mut core = engine.get().lock(py)?;
        let waiter = core.waiters.park(engine, sleeper)?;
        note(&mut self.state(), waiter.get().token());
        Ok(waiter)
    }

    /// Tells the engine what the reader has taken and finished.
    #[inline]
    pub(crate) fn advance(&self, py: Python<'_>, mut state: MutexGuard<'_, State>) -> PyResult<()> {
        let Some((id, progress)) = state.id.zip(state.ledger.progress()) else {
            return Ok(());
        };
        drop(state);
        let mut core = self.engine().lock(py)?;
        core.advance_stream((self.connection(), id), progress);
        self.engine().finish(py, core)
    }

    /// The reader asks for more, which finishes what it took before. `take` finds none if none is there.
    #[inline]
    pub(crate) fn read<T>(
        &self,
        py: Python<'_>,
        take: impl FnOnce(&mut State) -> Option<T>,
    ) -> PyResult<Option<T>> {
        self.engine().check_caller(py)?;
        let mut state = self.state();
        state.ledger.finish();
        let taken = take(&mut state);
        let trouble = taken.is_none().then(|| state.trouble_taking()).flatten();
        self.advance(py, state)?;
        trouble.map_or(Ok(taken), |trouble| Err(self.raised(py, &trouble)))
    }

    /// Before the reader sleeps the peer learns of all that was consumed, and that more is wanted.
    pub(crate) fn report_demand(&self, py: Python<'_>) -> PyResult<()> {
        let Some(id) = self.state().id else {
            return Ok(());
        };
        let mut core = self.engine().lock(py)?;
        core.engine.await_stream(self.connection(), id);
        self.engine().finish(py, core)
    }

    /// Gives the stream up. The peer gets the true count, and all of our side if that was finished.
    pub(crate) fn reset(&self, py: Python<'_>, why: &Fault) -> PyResult<()> {
        let mut core = self.engine().lock(py)?;
        let mut state = self.state();
        state.failure.get_or_insert(Trouble::Closed);
        let Some(id) = state.id else { return Ok(()) };
        drop(state);
        core.engine
            .stream_reset(self.connection(), id, why.code, why.retry, &why.text);
        drop(core);
        streams::forget(self.link().engine.bind(py), (self.connection(), id))?;
        self.wake_everyone(py)
    }

    /// This side sends no more.
    pub(crate) fn finish_sending(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.engine().lock(py)?;
        let mut state = self.state();
        if let (Some(id), false) = (state.id, state.finished) {
            state.finished = true;
            // A stream that was reset meanwhile needs no end.
            core.engine.stream_finish(self.connection(), id).ok();
        }
        drop((state, core));
        self.wake_senders(py)
    }

    /// Ends a handler's stream in order: it has sent all it wants to.
    pub(crate) fn end_handler(&self, py: Python<'_>) -> PyResult<()> {
        self.finish_sending(py)?;
        self.leave(py, false)
    }

    /// The user is done with the stream. Only a graceful end finishes the last message that it took.
    pub(crate) fn leave(&self, py: Python<'_>, has_failed: bool) -> PyResult<()> {
        self.engine().check_caller(py)?;
        if std::mem::replace(&mut self.state().left, true) {
            return Ok(());
        }
        if !has_failed && self.state().ended {
            self.finish_sending(py)?;
        }
        let mut state = self.state();
        let text = if has_failed || !state.finished {
            "the peer has left the stream"
        } else if !state.chunks.is_empty() || state.ledger.is_holding() {
            "the peer has left the stream without processing all messages"
        } else {
            state.ledger.finish();
            self.advance(py, state)?;
            // A blocked sender learns that nobody reads only when its next message arrives.
            return self.report_demand(py);
        };
        drop(state);
        self.reset(py, &Fault::new(FaultCode::Cancelled, Retry::Unknown, text))
    }

    /// Wakes whoever waits for anything of this stream.
    fn wake_everyone(&self, py: Python<'_>) -> PyResult<()> {
        self.wake_acknowledged(py, u64::MAX)?;
        self.wake_senders(py)?;
        self.wake_reader(py)
    }

    pub(crate) fn wake_senders(&self, py: Python<'_>) -> PyResult<()> {
        let flow = Flow::Stream((self.connection(), self.state().id.unwrap_or_default()));
        let mut core = self.engine().lock(py)?;
        let tokens = core.senders.release(&flow);
        self.engine().resume_tokens(py, core, tokens)
    }

    pub(crate) fn wake_reader(&self, py: Python<'_>) -> PyResult<()> {
        let Some(token) = self.state().reader.take() else {
            return Ok(());
        };
        let waiter = self.engine().lock(py)?.waiters.take_signal(token);
        self.engine().resume_all(py, waiter.into_iter().collect())
    }

    /// The engine knows the stream by this id from now on.
    pub(crate) fn begin(&self, key: Key) {
        self.opened_on.get_or_init(|| key.0);
        self.state().id = Some(key.1);
    }

    /// The peer sends no more.
    pub(crate) fn end_received(&self, py: Python<'_>) -> PyResult<()> {
        self.state().ended = true;
        self.wake_reader(py)
    }

    /// Both sides have ended and all is consumed.
    pub(crate) fn closed(&self, py: Python<'_>) -> PyResult<()> {
        let sent = self.state().sent;
        self.acknowledge(py, sent)
    }

    /// The peer is gone: whoever uses the stream learns that, and a handler that does not is cancelled.
    pub(crate) fn fail(&self, py: Python<'_>, why: Trouble) -> PyResult<()> {
        let key = self.job_key();
        let mut core = self.engine().lock(py)?;
        let mut state = self.state();
        state.failure.get_or_insert(why);
        core.workers.lose_peer(key, state.outlives_peer());
        drop((state, core));
        self.wake_everyone(py)
    }

    pub(crate) fn received(&self, py: Python<'_>, chunk: Py<PyBytes>) -> PyResult<()> {
        let mut state = self.state();
        if state.left {
            drop(state);
            let why = Fault::new(
                FaultCode::Cancelled,
                Retry::Unknown,
                "nobody reads this stream",
            );
            return self.reset(py, &why);
        }
        state.chunks.push_back(chunk);
        drop(state);
        self.wake_reader(py)
    }

    pub(crate) fn acknowledge(&self, py: Python<'_>, count: u64) -> PyResult<()> {
        let mut state = self.state();
        state.acknowledged = state.acknowledged.max(count);
        drop(state);
        self.wake_acknowledged(py, count)
    }

    /// Wakes the tasks that wait for a count up to this one.
    fn wake_acknowledged(&self, py: Python<'_>, count: u64) -> PyResult<()> {
        let core = self.engine().lock(py)?;
        let (mut state, mut tokens) = (self.state(), Vec::new());
        while state
            .acknowledgements
            .first()
            .is_some_and(|first| first.0 <= count)
        {
            tokens.extend(state.acknowledgements.pop_first().map(|(_, token)| token));
        }
        drop(state);
        self.engine().resume_tokens(py, core, tokens)
    }
}
