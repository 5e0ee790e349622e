//! Timers, and the events that unblock refused senders.

use super::{Connection, Stage};
use crate::error::Error;
use crate::event::Event;
use crate::limits::{LOCAL_STALL_MS, ZEEBE_OUTSTANDING_COUNT_MAX};
use crate::time::Time;

impl Connection {
    /// Fires the timers that are due at `now`. A call long after
    /// [`poll_timeout`](Self::poll_timeout) means that the local event loop was stalled, and that
    /// time does not count against the peer.
    pub fn handle_timeout(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error> {
        if self.stage == Stage::Closed {
            return Ok(());
        }
        let late = self
            .next_deadline()
            .map_or(0, |at| now.saturating_since(at));
        if late > u64::from(LOCAL_STALL_MS) * 1_000_000 {
            self.liveness.extend_deadlines(late, now);
        }
        self.now = now;
        let result = self.liveness.check(now, self.heartbeat.timeout_ms());
        match &result {
            Ok(()) => self.fire_timers(events),
            Err(_) => self.fail(),
        }
        result
    }

    /// Records that a part of a backlog in the socket has reached the peer since `at`. Heartbeats
    /// wait behind that backlog, so its progress restarts the liveness timeout.
    pub fn note_peer_progress(&mut self, at: Time) {
        self.peer_progress_at = Some(at);
        self.liveness.note_progress(at);
    }

    /// The last time that was passed to [`note_peer_progress`](Self::note_peer_progress).
    #[must_use]
    pub const fn peer_progress_at(&self) -> Option<Time> {
        self.peer_progress_at
    }

    fn fire_timers(&mut self, events: &mut Vec<Event>) {
        while let Some(token) = self.outgoing.pop_expired(self.now) {
            self.statistics.expired += 1;
            events.push(Event::Expired { token });
        }
        let is_due = self
            .heartbeat
            .next_heartbeat()
            .is_some_and(|at| at <= self.now);
        if is_due && !self.input_ended {
            self.send_heartbeat();
        }
        self.push_pending_events(events);
    }

    /// The time at which to call [`handle_timeout`](Self::handle_timeout) next. [`Time::ZERO`]
    /// means that events are already pending.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        match self.stage {
            Stage::Closed => None,
            _ if self.has_output_space() || self.has_request_slot() => Some(Time::ZERO),
            _ => self.next_deadline(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let beat = self
            .heartbeat
            .next_heartbeat()
            .filter(|_| !self.input_ended);
        let liveness = self.liveness.next_deadline(self.heartbeat.timeout_ms());
        [self.outgoing.next_deadline(), beat, liveness]
            .into_iter()
            .flatten()
            .min()
    }

    fn has_output_space(&self) -> bool {
        let low = self.settings.limits.output_bytes_low;
        !self.blocked.is_empty() && self.output.bytes() <= low
    }

    fn has_request_slot(&self) -> bool {
        self.awaits_replies && self.outgoing.len() < ZEEBE_OUTSTANDING_COUNT_MAX
    }

    #[inline]
    pub(super) fn push_pending_events(&mut self, events: &mut Vec<Event>) {
        if self.has_output_space() {
            for subject in std::mem::take(&mut self.blocked) {
                events.push(
                    subject.map_or(Event::RequestCredit, |subject| Event::SubjectCredit {
                        subject,
                    }),
                );
            }
        }
        if self.has_request_slot() {
            self.awaits_replies = false;
            events.push(Event::RequestCredit);
        }
    }
}
