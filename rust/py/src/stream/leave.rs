//! Closes a stream when the application is done with it. That acknowledges nothing, because the
//! work on the last message may have been cut short.

use pyo3::prelude::*;
use ztransport_proto::fault::{FaultCode, Retry};

use crate::faults::Fault;
use crate::stream::state::{State, StreamCore, UNPROCESSED};

const LEFT: &str = "the peer has left the stream";

/// The way in which the application closes a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Normal,
    /// An exception has ended the application's use of the stream.
    Failed,
    /// The stream is forwarded, and the next hop has closed it without acknowledging all messages
    /// (LEAVE). Those messages stay unacknowledged here too.
    Forwarded,
}

impl State {
    /// Returns the fault with which the stream must be reset, if its work is unfinished.
    fn unfinished(&self, exit: Exit) -> Option<(FaultCode, &'static str)> {
        // A call to a gRPC server that is still running is cancelled, because the server may never
        // send anything again.
        let is_running_call = self.outbound.is_some() && !self.ended;
        // Held (read but unacknowledged) messages force a reset if the peer has more to send,
        // because they may fill its flow-control window.
        let may_hold = !self.is_served && (self.ended || exit == Exit::Forwarded);
        if exit == Exit::Failed {
            Some((FaultCode::Aborted, LEFT))
        } else if !self.finished || is_running_call {
            Some((FaultCode::Cancelled, LEFT))
        } else if !self.chunks.is_empty() || (self.ledger.is_holding() && !may_hold) {
            Some((FaultCode::Cancelled, UNPROCESSED))
        } else {
            None
        }
    }
}

impl StreamCore {
    /// Closes the stream, and resets it if its work is unfinished. Otherwise the peer's handler goes
    /// on.
    pub(crate) fn leave(&self, py: Python<'_>, exit: Exit) -> PyResult<()> {
        self.engine().check_caller(py)?;
        if std::mem::replace(&mut self.state.lock().left, true) {
            return Ok(());
        }
        if exit == Exit::Normal && self.state.lock().ended {
            self.finish_sending(py)?;
        }
        if let Some((code, text)) = self.state.with(|state| state.unfinished(exit)) {
            return self.reset(py, &Fault::new(code, Retry::Unknown, text));
        }
        self.wake_reader(py)?;
        self.stop_acknowledging(py)?;
        // Grant credit, so that a peer that is blocked can send its next message. When that
        // arrives, we reset the stream, which shows the peer that nobody reads it.
        self.report_demand(py)
    }

    /// Sends LEAVE if acknowledgements are outstanding, so that the peer stops waiting for them. A
    /// handler's stream sends none, because the end of the handler decides what is acknowledged.
    fn stop_acknowledging(&self, py: Python<'_>) -> PyResult<()> {
        let is_owed = |state: &State| !state.is_served && !state.ledger.is_settled();
        let Some((on, id)) = self
            .state
            .with(|state| state.key.filter(|_| is_owed(state)))
        else {
            return Ok(());
        };
        if (self.engine()).with(py, |core| core.engine.stream_leave(on, id))? {
            return Ok(());
        }
        // gRPC has no LEAVE, so the messages are acknowledged, unless they are held. A reset in
        // every case would cancel a handler that works on after its reply.
        if self.state.lock().ledger.is_holding() {
            let fault = Fault::new(FaultCode::Cancelled, Retry::Unknown, UNPROCESSED);
            return self.reset(py, &fault);
        }
        self.state.lock().ledger.finish();
        self.advance(py)
    }

    /// Ends the stream of a handler that has returned. Returning shows that the handler has
    /// processed its last message, so that is acknowledged, unless others are unread.
    pub(crate) fn end_handler(&self, py: Python<'_>) -> PyResult<()> {
        self.finish_sending(py)?;
        self.state.with(|state| {
            if state.chunks.is_empty() {
                state.ledger.finish();
            }
        });
        self.advance(py)?;
        self.leave(py, Exit::Normal)
    }

    /// Records that the peer acknowledges nothing more, and wakes the tasks that wait for that.
    pub(crate) fn leave_received(&self, py: Python<'_>) -> PyResult<()> {
        self.state.lock().peer_left = true;
        self.wake_acknowledged(py, u64::MAX)
    }
}
