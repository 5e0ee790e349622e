//! What moves on a stream: messages, credit, ends, and whom each of them wakes.

use std::sync::{MutexGuard, PoisonError};

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};
use ztransport_engine::{ConnectionKey, Refusal};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::limits::UNASKED_BYTES_MAX;

use crate::convert;
use crate::core::Engine;
use crate::errors::{self, Fault};
use crate::link::Link;
use crate::message::Key;
use crate::stream::{State, StreamCore, Trouble};
use crate::waiters::Waiter;
use crate::workers::JobKey;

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

    /// Sends a message unless there is no room.
    pub(crate) fn send(&self, payload: &Bound<'_, PyAny>) -> PyResult<bool> {
        let py = payload.py();
        let body = convert::body(payload)?;
        let Some(id) = self.state().id else {
            return Err(self.raised(py, &Trouble::NotOpen));
        };
        let mut core = self.engine().lock(py)?;
        match core.engine.stream_send(self.connection(), id, body) {
            Ok(()) => {
                self.state().sent += 1;
                self.engine().finish(py, core)?;
                Ok(true)
            }
            Err(Refusal::WouldBlock) => {
                self.state().refused = true;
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

    /// On a stream that it has opened, the user owns what it takes, as it owns an answer. So the bytes
    /// are free before they are acknowledged, and the user may keep them while it sends (W-31).
    #[inline]
    pub(crate) fn hand_over(
        &self,
        py: Python<'_>,
        mut state: MutexGuard<'_, State>,
    ) -> PyResult<()> {
        let is_much = state.is_own && state.taken.1 > UNASKED_BYTES_MAX as u64;
        let Some(id) = state.id.filter(|_| is_much) else {
            return Ok(());
        };
        let bytes = std::mem::take(&mut state.taken.1);
        drop(state);
        let mut core = self.engine().lock(py)?;
        core.engine.release_stream(self.connection(), id, 0, bytes);
        self.engine().finish(py, core)
    }

    /// What was handed out before is consumed now.
    pub(crate) fn give_back(&self, py: Python<'_>) -> PyResult<()> {
        self.engine().check_caller(py)?;
        let mut state = self.state();
        let (count, bytes) = std::mem::take(&mut state.taken);
        let Some(id) = state.id.filter(|_| count > 0) else {
            return Ok(());
        };
        state.unreported = true;
        state.consumed += u64::from(count);
        drop(state);
        let mut core = self.engine().lock(py)?;
        core.engine
            .release_stream(self.connection(), id, count, bytes);
        self.engine().finish(py, core)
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

    /// The peer learns of all that was consumed.
    pub(crate) fn report_credit(&self, py: Python<'_>) -> PyResult<()> {
        let mut state = self.state();
        let unreported = std::mem::take(&mut state.unreported);
        let Some(id) = state.id.filter(|_| unreported) else {
            return Ok(());
        };
        drop(state);
        let mut core = self.engine().lock(py)?;
        core.engine.flush_credit_stream(self.connection(), id);
        self.engine().finish(py, core)
    }

    /// Gives the stream up, both ways.
    pub(crate) fn reset(&self, py: Python<'_>, why: &Fault) -> PyResult<()> {
        let mut core = self.engine().lock(py)?;
        let mut state = self.state();
        state.failure.get_or_insert(Trouble::Closed);
        let Some(id) = state.id else { return Ok(()) };
        drop(state);
        let connection = core.connection(self.connection());
        let Some(own) = connection.and_then(|entry| entry.streams.remove(&id)) else {
            return Ok(());
        };
        core.engine
            .stream_reset(self.connection(), id, why.code, why.retry, &why.text);
        self.engine().finish(py, core)?;
        drop(own);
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
        drop(state);
        self.engine().finish(py, core)
    }

    /// Ends a handler's stream in order: it has sent all it wants to.
    pub(crate) fn end_handler(&self, py: Python<'_>) -> PyResult<()> {
        self.finish_sending(py)?;
        self.state().left = true;
        self.drop_unread(py)
    }

    pub(crate) fn drop_unread(&self, py: Python<'_>) -> PyResult<()> {
        let mut state = self.state();
        if !state.held.is_empty() {
            drop(state);
            let text = "messages were left without acknowledgement";
            let why = Fault::new(FaultCode::Cancelled, Retry::Unknown, text);
            return self.reset(py, &why);
        }
        let unread = std::mem::take(&mut state.chunks);
        let bytes: u64 = unread
            .iter()
            .map(|chunk| chunk.bind(py).as_bytes().len() as u64)
            .sum();
        state.taken.0 += unread.len() as u32;
        state.taken.1 += bytes;
        drop(state);
        self.give_back(py)?;
        self.report_credit(py)
    }

    /// Wakes whoever waits for anything of this stream.
    pub(crate) fn wake_everyone(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.engine().lock(py)?;
        let mut state = self.state();
        let mut tokens = std::mem::take(&mut state.room);
        tokens.append(&mut state.acknowledgements);
        tokens.extend(state.reader.take());
        drop(state);
        let waiting = core.waiters.take_signals(&mut tokens);
        drop(core);
        self.engine().resume_all(py, waiting)
    }

    pub(crate) fn wake_room(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.engine().lock(py)?;
        let mut state = self.state();
        state.refused = false;
        let waiting = core.waiters.take_signals(&mut state.room);
        drop(state);
        drop(core);
        self.engine().resume_all(py, waiting)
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
        let mut core = self.engine().lock(py)?;
        let mut state = self.state();
        state.acknowledged = state.acknowledged.max(count);
        let waiting = core.waiters.take_signals(&mut state.acknowledgements);
        drop(state);
        drop(core);
        self.engine().resume_all(py, waiting)
    }
}
