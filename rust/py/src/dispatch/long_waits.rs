//! Counts and logs the waits for flow control that last long.

use pyo3::prelude::*;
use ztransport_engine::PeerKey;
use ztransport_proto::flow_control::{LONG_WAIT_MS, Limit};

use crate::runtime::core::{Core, Engine};

/// Reports the waits that have become long.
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

/// Counts a long wait, and logs the first for each peer and limit. A lost connection is logged anyway.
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
        let (link, node) = (entry.held.link(py), entry.node);
        if let Some(node) = core.node(node) {
            *node.counters.long_waits.entry(limit.name()).or_default() += 1;
        }
        Some((link?, is_first))
    })?;
    let Some((link, true)) = found else {
        return Ok(());
    };
    let words = (subject, link.get().place(), LONG_WAIT_MS, limit.to_string());
    engine.get().host().log(py, "long_wait", words)
}
