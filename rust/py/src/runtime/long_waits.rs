//! Waits that last long are counted and logged with the name of their limit.

use std::collections::BTreeMap;
use std::sync::Arc;

use ztransport_engine::{Engine, PeerKey};
use ztransport_proto::flow_control::LONG_WAIT_MS;
use ztransport_proto::time::Time;

use crate::runtime::senders::Flow;

pub(crate) struct Wait {
    long_at: Time,
    pub(crate) peer: PeerKey,
    pub(crate) subject: Arc<str>,
    /// None for a handler that waits to start.
    pub(crate) flow: Option<Flow>,
}

/// Waits that are not long yet, by ticket. The engine itself watches queued requests.
#[derive(Default)]
pub(crate) struct Waits {
    waits: BTreeMap<u64, Wait>,
    tickets: u64,
    alarm: Option<Time>,
}

impl Waits {
    /// A wait begins. Returns its ticket; tickets ascend.
    pub(crate) fn begin(
        &mut self,
        engine: &mut Engine,
        now: Time,
        peer: PeerKey,
        subject: Arc<str>,
        flow: Option<Flow>,
    ) -> u64 {
        let long_at = now.after_millis(LONG_WAIT_MS);
        self.tickets += 1;
        self.waits.insert(
            self.tickets,
            Wait {
                long_at,
                peer,
                subject,
                flow,
            },
        );
        if self.alarm.is_none() {
            self.alarm = Some(long_at);
            engine.wake_at(long_at);
        }
        self.tickets
    }

    pub(crate) fn end(&mut self, ticket: u64) {
        self.waits.remove(&ticket);
    }

    /// Whether a wait may have become long.
    pub(crate) fn is_due(&self, now: Time) -> bool {
        self.alarm.is_some_and(|alarm| alarm <= now)
    }

    /// Takes the next wait that has become long.
    pub(crate) fn next_long(&mut self, engine: &mut Engine) -> Option<Wait> {
        let now = engine.now();
        self.alarm.take_if(|alarm| *alarm <= now)?;
        let first = self.waits.first_entry()?;
        let long_at = *self.alarm.insert(first.get().long_at);
        if long_at > now {
            engine.wake_at(long_at);
            return None;
        }
        Some(first.remove())
    }
}
