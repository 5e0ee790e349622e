//! Times the waits for flow control, so that long ones can be counted and logged with the limit
//! that caused them.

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
    /// The queue that a sender waits in; `None` for a stream handler that waits to start.
    pub(crate) flow: Option<Flow>,
}

/// The waits for flow control that have not been reported as long yet, numbered in order of their
/// start. Queued requests are not included, because the engine times them itself.
#[derive(Default)]
pub(crate) struct Waits {
    waits: BTreeMap<u64, Wait>,
    tickets: u64,
    alarm: Option<Time>,
}

impl Waits {
    /// Starts timing a wait. Returns its ticket number, which is greater than all earlier ones.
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

    /// Whether the timer has expired, so that a wait may have lasted `LONG_WAIT_MS`.
    pub(crate) fn is_due(&self, now: Time) -> bool {
        self.alarm.is_some_and(|alarm| alarm <= now)
    }

    /// Removes and returns the oldest wait if it has lasted `LONG_WAIT_MS`, and otherwise sets the
    /// timer for it.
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
