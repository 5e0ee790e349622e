//! Anti-entropy in Zeebe's protocol: periodically fetches another member's full member list (a
//! sync), and merges it.

use super::request::Pending;
use super::settings::UNSETTLED_SYNC_MS;
use super::{Node, SYNC};
use crate::kryo::{Record, decode_list, encode_record};
use crate::time::Time;

use super::merge::Source;

/// Decides when to fetch another member's full list next, and from whom. Also records whether the
/// last list matched the local one.
#[derive(Debug)]
pub(super) struct SyncSchedule {
    /// The time at which to fetch another member's list next; `None` while a fetch is running, or
    /// there is no other member.
    pub(super) at: Option<Time>,
    running: bool,
    targets: Vec<String>,
    settled: bool,
    /// Whether the last list had the same members in the same states as the local one, whatever
    /// their properties.
    pub(super) has_same_members: bool,
    wait_ms: u32,
}

impl SyncSchedule {
    pub(super) const fn new() -> Self {
        Self {
            at: None,
            running: false,
            targets: Vec::new(),
            settled: false,
            has_same_members: false,
            wait_ms: UNSETTLED_SYNC_MS,
        }
    }

    /// Records that a member was added or removed, or has changed its state.
    pub(super) fn on_members_changed(&mut self, now: Time) {
        self.has_same_members = false;
        self.on_view_changed(now);
    }

    /// Schedules an early fetch of another member's list, because the local list has changed. Zeebe
    /// itself would wait for its regular interval.
    pub(super) fn on_view_changed(&mut self, now: Time) {
        self.settled = false;
        self.wait_ms = UNSETTLED_SYNC_MS;
        if !self.running {
            let soon = now.after_millis(UNSETTLED_SYNC_MS.into());
            self.at = Some(self.at.map_or(soon, |at| at.min(soon)));
        }
    }

    pub(super) fn stop(&mut self) {
        self.at = None;
    }
}

impl Node {
    pub(super) fn tick_sync(&mut self, now: Time) {
        if self.sync.at.is_none_or(|at| now < at) {
            return;
        }
        self.sync.at = None;
        if let Some(member) = self.next_to_sync()
            && let Some(to) = member.address
        {
            self.sync.running = true;
            self.statistics.syncs += 1;
            let payload = encode_record(&self.own);
            let timeout_ms = self.settings.sync_timeout_ms();
            self.send_request(to, SYNC, payload, timeout_ms, Pending::Sync(member.id));
        }
    }

    /// Selects the member whose full list to fetch next, in a shuffled round-robin.
    fn next_to_sync(&mut self) -> Option<Record> {
        if self.sync.targets.is_empty() {
            let all = self.pick(usize::MAX, None);
            self.sync.targets = all.into_iter().map(|record| record.id).collect();
        }
        while let Some(id) = self.sync.targets.pop() {
            if let Some(member) = self.members.get(&id) {
                return Some(member.record.clone());
            }
        }
        None
    }

    pub(super) fn end_sync(&mut self, now: Time, id: &str, reply: Option<&[u8]>) {
        self.sync.running = false;
        match reply.and_then(|bytes| decode_list(bytes).ok()) {
            Some(records) => self.compare_views(now, id, records),
            None => self.statistics.syncs_failed += 1,
        }
        if self.leaving {
            return;
        }
        let interval = self.settings.sync_interval_ms;
        let wait_ms = match self.sync.settled {
            true => interval,
            false => self.sync.wait_ms.min(interval),
        };
        self.sync.wait_ms = self.sync.wait_ms.saturating_mul(2).min(interval);
        self.sync.at = Some(now.after_millis(wait_ms.into()));
    }

    fn compare_views(&mut self, now: Time, id: &str, records: Vec<Record>) {
        let (count, own) = (records.len(), self.own.id.clone());
        let mut received = Vec::with_capacity(count);
        for record in records {
            received.push((record.id.clone(), record.incarnation, record.state));
            let source = if record.id == id {
                Source::FirstHand
            } else {
                Source::SecondHand
            };
            self.merge(now, record, source);
        }
        let mut same_states = count == self.members.len() + 1;
        let mut same_incarnations = true;
        for (id, incarnation, state) in received {
            let member = self.members.get(&id).map(|member| &member.record);
            let record = if id == own { Some(&self.own) } else { member };
            same_states &= record.is_some_and(|record| record.state == state);
            same_incarnations &= record.is_some_and(|record| record.incarnation == incarnation);
        }
        self.sync.has_same_members = same_states;
        self.sync.settled = same_states && same_incarnations;
    }
}
