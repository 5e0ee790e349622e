//! Streams that the program has dropped while they were open.

use std::sync::atomic::Ordering;

use pyo3::prelude::*;

use crate::stream::state::StreamCore;
use crate::stream::table::StreamRef;

impl StreamCore {
    /// Whether the stream was opened, and may still need to be closed or to get a message.
    pub(crate) fn needs_closing(&self) -> bool {
        let engine = self.engine();
        if !engine.is_usable() || engine.is_closed.load(Ordering::Relaxed) {
            return false;
        }
        let state = self.state.lock();
        state.key.is_some() && state.failure.is_none() && !(state.left && state.ended)
    }

    /// Whether a dropped stream may be closed gracefully. An exception may have caused the drop, so
    /// that must neither acknowledge a message, nor make a partial upload look complete.
    pub(crate) fn is_complete(&self) -> bool {
        let state = self.state.lock();
        let has_sent_all = state.finished || (state.ended && state.sent == 0);
        has_sent_all && state.chunks.is_empty() && state.ledger.is_settled()
    }
}

pub(crate) fn close(stream: &Bound<'_, StreamCore>) -> PyResult<()> {
    let (py, own) = (stream.py(), stream.get());
    if !own.needs_closing() {
        return Ok(());
    }
    own._dropped_streams(py)?.map_or(Ok(()), |all| {
        all.call_method1(py, "close", (stream,)).map(drop)
    })
}

/// Makes the connection hold a dropped stream until it has ended, and applies the events that it
/// has missed. Returns whether this side has finished; `None` if the stream is closed already.
pub(crate) fn retain(stream: &Bound<'_, StreamCore>) -> PyResult<Option<bool>> {
    let (py, own) = (stream.py(), stream.get());
    let (connection, id) = own.key(py)?;
    let former = own.engine().with(py, |core| {
        let kept = core.connection(connection)?.streams.get_mut(&id)?;
        let strong = StreamRef::Strong(stream.clone().unbind());
        Some(std::mem::replace(kept, strong))
    })?;
    match former {
        None => return Ok(None),
        Some(StreamRef::Missed(events)) => events.into_iter().try_for_each(|act| act(stream))?,
        Some(_) => {}
    }
    Ok(own.state.with(|state| {
        state.upload.checked_count = state.sent;
        if state.finished && state.sent > 0 {
            state.ledger.hold(); // Discarding the handler's messages must not acknowledge these.
        }
        (!state.left).then_some(state.finished)
    }))
}
