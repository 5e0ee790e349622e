//! Computes a member's next deadline, and runs its due timers.

use crate::time::Time;

use super::Node;

impl Node {
    /// The time at which to call [`Node::handle_timeout`]; `None` once the member has departed.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.departed {
            return None;
        }
        let others = [
            self.gossip_at,
            self.suspicions.next(),
            self.relay_deadline(),
            self.key_retirement.deadline(),
            self.sync.catch_up_at(),
            self.leave_by.filter(|_| !self.leaving),
            Some(self.join.deadline()),
        ];
        let first = self.prober.deadline();
        Some(others.into_iter().flatten().fold(first, Time::min))
    }

    /// Runs all timers that are due. If this call is late by more than the maximum probe timeout,
    /// the local process has stalled, and no other member is blamed for the missing replies (G-55).
    pub fn handle_timeout(&mut self, now: Time) {
        let Some(due) = self.poll_timeout().filter(|&due| due <= now) else {
            return;
        };
        let late = now.saturating_since(due);
        if late > u64::from(self.settings.probe_timeout_ms_max) * 1_000_000 {
            self.on_local_stall(late);
        }
        if self.prober.deadline() <= now {
            self.tick_probe(now);
        }
        self.declare_expired_dead(now);
        self.tick_relays(now);
        self.tick_join(now);
        self.tick_key_retirement(now);
        self.catch_up(now);
        self.tick_leave(now);
        if self.gossip_at.is_some_and(|at| at <= now) {
            self.gossip(now);
        }
    }
}
