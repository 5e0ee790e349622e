//! Keeps a connection's events behind its messages that wait in the backlog.

use pyo3::prelude::*;
use ztransport_engine::ConnectionKey;

use crate::handlers::backlog::Delayed;
use crate::runtime::core::{Core, Engine};

/// Delivers an event of a connection now, or else behind that connection's backlog.
#[inline]
pub(crate) fn in_order(
    engine: &Bound<'_, Engine>,
    from: ConnectionKey,
    deliver: impl FnOnce(&Bound<'_, Engine>) -> PyResult<()> + Send + Sync + 'static,
) -> PyResult<()> {
    let due = engine.get().with(engine.py(), |core| {
        let backlog = &mut core.workers().backlog;
        if !backlog.has_entries_from(from) {
            return Some(deliver);
        }
        backlog.push(Delayed::Event(from, Box::new(deliver)));
        None
    })?;
    due.map_or(Ok(()), |deliver| deliver(engine))
}

/// Delivers the delayed events of connections that have ended. After the last node has closed, no
/// turn follows that would do it.
pub(crate) fn deliver_ended(engine: &Bound<'_, Engine>) -> PyResult<()> {
    deliver_early(engine, |core, from| core.connection(from).is_none())
}

/// Delivers the delayed events of a connection that this side has closed, so that no wait outlasts
/// its peer.
pub(crate) fn deliver_closed(engine: &Bound<'_, Engine>, closed: ConnectionKey) -> PyResult<()> {
    let has_entries = |core: &mut Core| core.workers().backlog.has_entries_from(closed);
    match engine.get().with(engine.py(), has_entries)? {
        true => deliver_early(engine, |_, from| from == closed),
        false => Ok(()),
    }
}

fn deliver_early(
    engine: &Bound<'_, Engine>,
    selected: impl Fn(&mut Core, ConnectionKey) -> bool,
) -> PyResult<()> {
    let events = engine.get().with(engine.py(), |core| {
        let mut backlog = std::mem::take(&mut core.workers().backlog);
        let events = backlog.extract_events(|from| selected(core, from));
        core.workers().backlog = backlog;
        events
    })?;
    events.into_iter().try_for_each(|delayed| match delayed {
        Delayed::Event(_, deliver) => deliver(engine),
        _ => Ok(()),
    })
}
