//! Fires due timers and computes the next deadline.

use super::Connection;
use crate::error::Error;
use crate::event::Event;
use crate::frame::{Header, Kind};
use crate::limits::LOCAL_STALL_MS;
use crate::time::Time;

impl Connection {
    /// Fires the timers that are due at `now`.
    ///
    /// Pass in all available input first, or the peer may wrongly appear silent. A call long after
    /// [`poll_timeout`](Self::poll_timeout) means that the local event loop was stalled, and that
    /// time does not count against the peer (W-49).
    pub fn handle_timeout(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error> {
        if self.is_closed() {
            return Ok(());
        }
        self.discount_local_stall(now);
        self.now = now;
        let result = self.check_peer(now);
        match &result {
            Ok(()) => self.fire_timers(events),
            Err(error) => self.fail(error),
        }
        result
    }

    fn discount_local_stall(&mut self, now: Time) {
        let late = self
            .next_deadline()
            .map_or(0, |deadline| now.saturating_since(deadline));
        if late > u64::from(LOCAL_STALL_MS) * 1_000_000 {
            self.extend_deadlines(late, now);
        }
    }

    fn extend_deadlines(&mut self, nanos: u64, now: Time) {
        self.liveness.extend_deadlines(nanos, now);
        self.assembly.extend_deadlines(nanos, now);
    }

    fn check_peer(&mut self, now: Time) -> Result<(), Error> {
        self.liveness.check(now)?;
        let received = self.statistics.received.wire_bytes;
        self.assembly.check_rate(now, received)
    }

    fn fire_timers(&mut self, events: &mut Vec<Event>) {
        while let Some((id, token)) = self.outgoing.pop_expired(self.now) {
            self.statistics.expired += 1;
            self.put_cancel(id);
            events.push(Event::Expired { token });
        }
        while let Some(id) = self.incoming.pop_expired(self.now) {
            events.push(Event::Cancelled { id });
        }
        if self.liveness.is_ping_due(self.now) {
            self.shrink();
            self.ping();
            self.report_progress();
        }
        self.report_overdue();
        self.push_pending_events(events);
    }

    /// Releases buffer and table memory that went unused during the last ping interval, so that an
    /// idle connection stays small (W-53).
    fn shrink(&mut self) {
        self.spares.expire(self.now);
        if self.output.is_empty() {
            self.output.shrink();
            self.incoming.shrink();
            self.outgoing.shrink();
        }
    }

    /// Sends a keepalive PING, unless a recent PING or PONG has already shown the peer that we are
    /// alive (W-48).
    fn ping(&mut self) {
        let messages = self.statistics.sent.messages() + self.statistics.received.messages();
        if let Some(value) = self.liveness.ping(self.now, messages) {
            self.put_ping(value);
        }
    }

    pub(super) fn put_ping(&mut self, value: u64) {
        let header = Header::new(Kind::Ping, 0, 0, 0);
        self.output.put_control(header, &value.to_le_bytes());
        self.statistics.sent.pings += 1;
    }

    /// The time at which to call [`handle_timeout`](Self::handle_timeout) next. Call this only
    /// after sending all output. [`Time::ZERO`] means that events are already pending.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.is_closed() {
            return None;
        }
        if self.has_pending_events() {
            Some(Time::ZERO)
        } else {
            let deadlines = [
                self.next_deadline(),
                self.reports.due_at(),
                self.blocking.retry_at,
            ];
            deadlines.into_iter().flatten().min()
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let deadlines = [
            self.liveness.next_deadline(),
            self.assembly.next_deadline(),
            self.outgoing.next_deadline(),
            self.incoming.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }
}
