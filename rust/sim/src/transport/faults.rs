//! Faults of machines and the network.

use std::net::{IpAddr, SocketAddr};

use super::kernel::Kernel;
use super::socket::{ECONNRESET, End, EndId, Phase, Segment};

impl Kernel {
    /// Nothing more happens before that time.
    pub(super) fn wait_until(&mut self, time: u64) {
        self.now = self.now.max(time);
    }

    /// Has the address of a service lead to a listener.
    pub(super) fn lead(&mut self, service: SocketAddr, to: SocketAddr) {
        self.services.insert(service, to);
    }

    /// A machine loses its power for good: nobody answers for its connections.
    pub(super) fn darken(&mut self, ip: IpAddr) {
        self.dark.insert(ip);
        let is_there = |end: &&mut End| end.machines[0] == ip;
        for end in self.ends.values_mut().filter(is_there) {
            (end.phase, end.watch) = (Phase::Closed, None);
        }
    }

    /// Two machines do not reach each other, until then.
    pub(super) fn part(&mut self, a: IpAddr, b: IpAddr, until: u64) {
        self.parted.insert((a.min(b), a.max(b)), until);
    }

    /// Machines reach each other again, and processes go on.
    pub(super) fn heal(&mut self) {
        self.parted.clear();
        let now = self.now;
        let frozen = self.schedules.iter_mut();
        let frozen: Vec<u32> = frozen
            .filter(|(_, schedule)| schedule.frozen_until > now)
            .map(|(owner, _)| *owner)
            .collect();
        frozen.into_iter().for_each(|owner| self.freeze(owner, now));
    }

    /// An open connection of a process, by one of its ends.
    pub(super) fn any_connection(&mut self, owner: u32) -> Option<EndId> {
        let is_own = |end: &End| end.owner == owner && end.phase == Phase::Open;
        let own = self.ends.iter().filter(|(_, end)| is_own(end));
        let own: Vec<EndId> = own.map(|(id, _)| *id).collect();
        let drawn = self.random.below(own.len().max(1) as u64);
        own.get(drawn as usize).copied()
    }

    /// Nothing arrives at either end of a connection, until then.
    pub(super) fn stall(&mut self, id: EndId, until: u64) {
        let other = self.ends.get(&id).and_then(|end| end.other);
        for id in [Some(id), other].into_iter().flatten() {
            if let Some(end) = self.ends.get_mut(&id) {
                end.clear_at = until;
            }
        }
    }

    /// Ends a connection in both directions, each behind any of the bytes that are on their way.
    pub(super) fn cut(&mut self, id: EndId) {
        let other = self.ends.get(&id).and_then(|end| end.other);
        for id in [Some(id), other].into_iter().flatten() {
            let Some(end) = self.ends.get_mut(&id) else {
                continue;
            };
            let kept = self.random.below(end.flight.len() as u64 + 1) as usize;
            end.flight.truncate(kept);
            if let Some((_, Segment::Data(bytes))) = end.flight.back_mut() {
                let kept = self.random.below(bytes.len() as u64 + 1) as usize;
                bytes.truncate(kept);
            }
            end.flight_bytes = end.flight.iter().map(|(_, segment)| segment.len()).sum();
            self.send(Some(id), Segment::Reset(ECONNRESET));
        }
    }
}
