//! Measures whether a stream's messages still move, also for the sender of a forwarded stream.

use pyo3::prelude::*;
use ztransport_engine::ConnectionKey;

use crate::runtime::core::Engine;
use crate::stream::state::{State, StreamCore};

impl StreamCore {
    pub(crate) fn poll_progress(&self, py: Python<'_>) -> PyResult<f64> {
        let key = self.state.lock().key;
        self.engine().with(py, |core| {
            let moved_at = key.and_then(|(on, id)| core.engine.poll_progress(on, id));
            core.engine.seconds_since(moved_at)
        })
    }
}

/// Reports to a peer when the unacknowledged messages of its forwarded streams last moved (W-103).
pub(crate) fn answer_inquiry(engine: &Bound<'_, Engine>, from: ConnectionKey) -> PyResult<()> {
    let py = engine.py();
    let streams: Vec<_> = engine.get().with(py, |core| {
        let streams = core.connection(from).into_iter();
        (streams.flat_map(|entry| &mut entry.streams))
            .filter_map(|(id, stream)| Some((*id, stream.upgrade(py)?)))
            .collect()
    })?;
    let next_hop = |state: &mut State| {
        let is_owed = !state.chunks.is_empty() || !state.ledger.is_settled();
        state.forwarded_to.filter(|_| is_owed)
    };
    engine.get().with(py, |core| {
        let mut moved = Vec::new();
        for (id, stream) in &streams {
            if let Some((on, sink)) = stream.get().state.with(next_hop)
                && let Some(moved_at) = core.engine.poll_progress(on, sink)
            {
                moved.push((*id, moved_at));
            }
        }
        core.engine.report_onward(from, &moved);
    })
}
