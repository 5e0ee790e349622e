//! Streams to gRPC servers: response metadata, and transparent retries (gRFC A6).
//!
//! If the rules of `ztransport_grpc` allow a retry, Python opens the same stream object again, which
//! replays its messages. Its reader and senders just keep waiting.

use pyo3::intern;
use pyo3::prelude::*;
use ztransport_engine::{PeerKey, Refusal};
use ztransport_proto::event::{Body, Metadata};
use ztransport_proto::fault::{FaultCode, Retry};

use crate::runtime::Key;
use crate::runtime::core::Core;
use crate::stream::state::{Outbound, State, StreamCore, StreamError};

impl Outbound {
    pub(crate) fn new(first: Option<Body<'_>>) -> Outbound {
        let mut outbound = Outbound::default();
        if let Some(first) = first {
            outbound.replay.keep(first);
        }
        outbound
    }
}

impl State {
    /// Records the result of an attempt to send. If the engine no longer knows a gRPC call, the
    /// server may have refused it: the result is then `WouldBlock`, so that the sender waits until
    /// the call is retried or has failed.
    #[inline]
    pub(crate) fn note_sent(
        &mut self,
        sent: Result<(), Refusal>,
        kept: Option<Body<'_>>,
    ) -> Result<(), Refusal> {
        let is_open = self.failure.is_none() && !self.finished;
        match (sent, self.outbound.as_mut().zip(kept)) {
            (Ok(()), Some((outbound, message))) => outbound.replay.keep(message),
            (Err(Refusal::Unknown), Some(_)) if is_open => return Err(Refusal::WouldBlock),
            _ => sent?,
        }
        self.sent += 1;
        Ok(())
    }
}

impl StreamCore {
    /// Opens the gRPC call at `peer`, and replays the messages sent so far.
    pub(crate) fn open_call(
        &self,
        core: &mut Core,
        peer: PeerKey,
        subject: &str,
    ) -> Result<Key, Refusal> {
        let state = &mut *self.state.lock();
        let outbound = state.outbound.as_mut().ok_or(Refusal::Unknown)?;
        let (engine, deadline) = (&mut core.engine, self.deadline.get().copied());
        let none = Body::Borrowed(&[]);
        let (connection, id) =
            engine.open_stream_until(peer, subject, none, deadline, &self.metadata)?;
        let kept = outbound.replay.messages().unwrap_or_default();
        for message in kept {
            // Errors other than `Oversize` are ignored: they mean that the connection has ended,
            // which a later event reports.
            let sent = engine.stream_send(connection, id, Body::Owned(message.clone()));
            if let Err(refusal @ Refusal::Oversize { .. }) = sent {
                engine.stream_reset(connection, id, FaultCode::Cancelled, Retry::Unknown, "");
                return Err(refusal);
            }
        }
        if state.finished {
            engine.stream_finish(connection, id).ok();
        }
        (state.sent, outbound.is_refused) = (kept.len() as u64, false);
        Ok((connection, id))
    }

    pub(crate) fn headers_received(
        &self,
        py: Python<'_>,
        metadata: Option<Metadata>,
    ) -> PyResult<()> {
        self.with_outbound(|outbound| {
            outbound.replay.commit();
            outbound.has_headers = true;
            outbound.response.headers = metadata;
        });
        self.wake_reader(py)
    }

    /// Handles a gRPC server ending the call with OK. If this side has not finished, further sends
    /// fail.
    pub(crate) fn completed(&self, py: Python<'_>) -> PyResult<()> {
        let is_cut = (self.state).with(|state| state.outbound.is_some() && !state.finished);
        match is_cut {
            true => self.fail(py, StreamError::Completed),
            false => Ok(()),
        }
    }

    pub(crate) fn with_outbound<T>(&self, act: impl FnOnce(&mut Outbound) -> T) -> Option<T> {
        self.state.lock().outbound.as_deref_mut().map(act)
    }
}

/// Handles the failure of a gRPC call. If it may be retried, Python's `_on_refused` does that.
pub(crate) fn failed(stream: &Bound<'_, StreamCore>, why: StreamError) -> PyResult<()> {
    let (py, own) = (stream.py(), stream.get());
    let is_repeatable = own.with_outbound(|outbound| {
        outbound.is_refused = outbound.replay.messages().is_some()
            && matches!(why, StreamError::Failed(code, retry, ..) if outbound.retries.allow(code, retry));
        outbound.is_refused
    });
    if is_repeatable != Some(true) {
        return own.fail(py, why);
    }
    let error = own.raised(py, &why).into_value(py);
    (stream.call_method1(intern!(py, "_on_refused"), (error,))).map(drop)
}
