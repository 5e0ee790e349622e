//! Streams that the program has dropped while they were open.

use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use ztransport_proto::fault::{FaultCode, Retry};

use crate::faults::Fault;
use crate::stream::state::StreamCore;
use crate::stream::table::StreamRef;

impl StreamCore {
    /// Whether the stream was opened, and may still need to be closed or to get a message.
    pub(crate) fn is_left_open(&self) -> bool {
        let engine = self.engine();
        if !engine.is_usable() || engine.is_closed.load(Ordering::Relaxed) {
            return false;
        }
        let state = self.state.lock();
        state.key.is_some() && state.failure.is_none() && !(state.left && state.ended)
    }
}

/// Makes the connection hold a dropped stream until it has ended.
///
/// Returns whether it may be closed gracefully. An exception may have caused the drop, so that must
/// neither acknowledge a message, nor make a partial upload look complete.
pub(crate) fn retain(stream: &Bound<'_, StreamCore>) -> PyResult<bool> {
    let (py, own) = (stream.py(), stream.get());
    let (connection, id) = own.key(py)?;
    let former = own.engine().with(py, |core| {
        let kept = core.connection(connection)?.streams.get_mut(&id)?;
        let strong = StreamRef::Strong(stream.clone().unbind());
        Some(std::mem::replace(kept, strong))
    })?;
    if let Some(StreamRef::Missed) = former {
        let text = "nobody reads this stream";
        own.reset(py, &Fault::new(FaultCode::Aborted, Retry::Unknown, text))?;
    }
    Ok(own.state.with(|state| {
        let has_sent_all = state.finished || (state.ended && state.sent == 0);
        has_sent_all && state.chunks.is_empty() && state.ledger.is_settled()
    }))
}
