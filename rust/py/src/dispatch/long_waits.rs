//! Counts and logs waits for flow control that last `LONG_WAIT_MS` or more.

use pyo3::prelude::*;
use ztransport_engine::PeerKey;
use ztransport_proto::flow_control::{LONG_WAIT_MS, Limit};

use crate::runtime::core::{Core, Engine};

/// Reports each wait for flow control that has now lasted `LONG_WAIT_MS`.
pub(crate) fn report_due(engine: &Bound<'_, Engine>) -> PyResult<()> {
    let next = |core: &mut Core| {
        let wait = core.waits.next_long(&mut core.engine)?;
        let limit = wait.flow.as_ref().map(|flow| core.senders.limit(flow));
        Some((wait, limit.unwrap_or(Limit::HandlerBytes)))
    };
    while let Some((wait, limit)) = engine.get().with(engine.py(), next)? {
        report(engine, wait.peer, &wait.subject, limit)?;
    }
    Ok(())
}

/// Counts a long wait for flow control, and logs the first one for each peer and limit. A wait for
/// a connection is not logged, because the lost connection already is.
pub(crate) fn report(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    subject: &str,
    limit: Limit,
) -> PyResult<()> {
    let py = engine.py();
    let found = engine.get().with(py, |core| {
        let entry = core.peer(peer)?;
        let is_first = limit != Limit::Connection && entry.logged_limits.insert(limit);
        let (peer_handle, node) = (entry.handle_ref.upgrade(py), entry.node);
        if let Some(node) = core.node(node) {
            *node.counters.long_waits.entry(limit.name()).or_default() += 1;
        }
        Some((peer_handle?, is_first))
    })?;
    let Some((peer_handle, true)) = found else {
        return Ok(());
    };
    let arguments = (
        subject,
        peer_handle.get().describe(),
        LONG_WAIT_MS,
        limit.to_string(),
    );
    engine.get().backend().log(py, "long_wait", arguments)
}
