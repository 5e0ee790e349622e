//! Waits that last long are counted and logged with the name of their limit.

use std::collections::BTreeMap;
use std::sync::Arc;

use pyo3::prelude::*;
use ztransport_engine::PeerKey;
use ztransport_proto::flow_control::{LONG_WAIT_MS, Limit};
use ztransport_proto::time::Time;

use crate::runtime::core::{Core, Engine};
use crate::runtime::senders::Flow;

struct Wait {
    long_at: Time,
    peer: PeerKey,
    subject: Arc<str>,
    /// None for a handler that waits to start.
    flow: Option<Flow>,
}

/// Waits that are not long yet, by ticket. The engine itself watches queued requests.
#[derive(Default)]
pub(crate) struct Waits {
    waits: BTreeMap<u64, Wait>,
    tickets: u64,
    alarm: Option<Time>,
}

impl Core {
    /// A wait begins. Returns its ticket; tickets ascend.
    pub(crate) fn begin_wait(
        &mut self,
        peer: PeerKey,
        subject: Arc<str>,
        flow: Option<Flow>,
    ) -> u64 {
        let long_at = self.clock().after_millis(LONG_WAIT_MS);
        let waits = &mut self.waits;
        waits.tickets += 1;
        waits.waits.insert(
            waits.tickets,
            Wait {
                long_at,
                peer,
                subject,
                flow,
            },
        );
        if waits.alarm.is_none() {
            waits.alarm = Some(long_at);
            self.engine.wake_at(long_at);
        }
        waits.tickets
    }

    pub(crate) fn end_wait(&mut self, ticket: u64) {
        self.waits.waits.remove(&ticket);
    }

    fn next_long_wait(&mut self) -> Option<Wait> {
        let now = self.engine.now();
        self.waits.alarm.take_if(|alarm| *alarm <= now)?;
        let first = self.waits.waits.first_entry()?;
        let long_at = *self.waits.alarm.insert(first.get().long_at);
        if long_at > now {
            self.engine.wake_at(long_at);
            return None;
        }
        Some(first.remove())
    }
}

/// Reports the waits that have become long.
pub(crate) fn report_due(engine: &Bound<'_, Engine>) -> PyResult<()> {
    loop {
        let mut core = engine.get().lock(engine.py())?;
        let Some(wait) = core.next_long_wait() else {
            return Ok(());
        };
        let limit = wait
            .flow
            .map_or(Limit::HandlerBytes, |flow| core.senders.limit(&flow));
        drop(core);
        report(engine, wait.peer, &wait.subject, limit)?;
    }
}

/// Counts a long wait, and logs the first for each peer and limit. A lost connection is logged anyway.
pub(crate) fn report(
    engine: &Bound<'_, Engine>,
    peer: PeerKey,
    subject: &str,
    limit: Limit,
) -> PyResult<()> {
    let py = engine.py();
    let mut core = engine.get().lock(py)?;
    let Some(entry) = core.peer(peer) else {
        return Ok(());
    };
    let is_first = limit != Limit::Connection && entry.logged_limits.insert(limit);
    let (link, node) = (entry.held.link(py), entry.node);
    if let Some(node) = core.node(node) {
        *node.counters.long_waits.entry(limit.name()).or_default() += 1;
    }
    drop(core);
    let Some(link) = link.filter(|_| is_first) else {
        return Ok(());
    };
    let words = (subject, link.get().place(), LONG_WAIT_MS, limit.to_string());
    engine.get().host(py).log(py, "long_wait", words)
}
