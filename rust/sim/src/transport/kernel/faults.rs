//! Faults of machines and the network.

use std::net::{IpAddr, SocketAddr};

use super::Kernel;
use super::socket::{ECONNRESET, Segment, SimulatedSocket, SocketId, SocketState};

impl Kernel {
    /// Advances the clock to `time`, without processing events.
    pub(crate) fn wait_until(&mut self, time: u64) {
        self.now = self.now.max(time);
    }

    /// Routes a stable service address to a listener, like a load balancer's virtual IP.
    pub(crate) fn route_service(&mut self, service: SocketAddr, to: SocketAddr) {
        self.services.insert(service, to);
    }

    /// Powers a machine off permanently. Its connections go silent, without a FIN or reset.
    pub(crate) fn power_off(&mut self, ip: IpAddr) {
        self.powered_off.insert(ip);
        let is_there = |socket: &&mut SimulatedSocket| socket.machines[0] == ip;
        for socket in self.sockets.values_mut().filter(is_there) {
            (socket.state, socket.watch) = (SocketState::Closed, None);
        }
    }

    /// Blocks traffic between two machines until the given time.
    pub(crate) fn partition(&mut self, a: IpAddr, b: IpAddr, until: u64) {
        self.partitions.insert((a.min(b), a.max(b)), until);
    }

    /// Ends all partitions, and resumes all frozen processes.
    pub(crate) fn heal(&mut self) {
        self.partitions.clear();
        let now = self.now;
        let frozen = self.schedules.iter_mut();
        let frozen: Vec<u32> = frozen
            .filter(|(_, schedule)| schedule.frozen_until > now)
            .map(|(pid, _)| *pid)
            .collect();
        frozen.into_iter().for_each(|pid| self.freeze(pid, now));
    }

    /// Picks a random open connection of a process, and returns that process's socket.
    pub(crate) fn any_connection(&mut self, pid: u32) -> Option<SocketId> {
        let is_own =
            |socket: &SimulatedSocket| socket.pid == pid && socket.state == SocketState::Open;
        let own = self.sockets.iter().filter(|(_, socket)| is_own(socket));
        let own: Vec<SocketId> = own.map(|(id, _)| *id).collect();
        let drawn = self.random.below(own.len().max(1) as u64);
        own.get(drawn as usize).copied()
    }

    /// Delays all traffic of a connection, in both directions, until the given time.
    pub(crate) fn stall(&mut self, id: SocketId, until: u64) {
        let other = self.sockets.get(&id).and_then(|socket| socket.other);
        for id in [Some(id), other].into_iter().flatten() {
            if let Some(socket) = self.sockets.get_mut(&id) {
                socket.clear_at = until;
            }
        }
    }

    /// Resets a connection at both ends. Each end first receives a random prefix of the bytes that
    /// were in flight to it.
    pub(crate) fn cut(&mut self, id: SocketId) {
        let other = self.sockets.get(&id).and_then(|socket| socket.other);
        for id in [Some(id), other].into_iter().flatten() {
            let Some(socket) = self.sockets.get_mut(&id) else {
                continue;
            };
            let kept = self.random.below(socket.in_flight.len() as u64 + 1) as usize;
            socket.in_flight.truncate(kept);
            if let Some((_, Segment::Data(bytes))) = socket.in_flight.back_mut() {
                let kept = self.random.below(bytes.len() as u64 + 1) as usize;
                bytes.truncate(kept);
            }
            socket.in_flight_bytes = socket
                .in_flight
                .iter()
                .map(|(_, segment)| segment.len())
                .sum();
            self.send(Some(id), Segment::Reset(ECONNRESET));
        }
    }
}
