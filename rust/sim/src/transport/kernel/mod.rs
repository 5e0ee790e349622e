//! The simulated kernels and network: sockets, connections with latency, and process scheduling.

mod faults;
mod machine;
mod schedule;
mod socket;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::io;
use std::net::{IpAddr, SocketAddr};

use ztransport_gossip::random::{Random, mix};

use crate::transport::identity::Certificate;

pub(crate) use machine::Machine;
pub(crate) use socket::{SimulatedSocket, SocketState};

use schedule::Schedule;
use socket::{EADDRINUSE, EAGAIN, ECONNREFUSED, ECONNRESET, EPIPE, Segment, SocketId};

/// An entry in the kernel's queue of future events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scheduled {
    /// A segment reaches this socket.
    Arrival(SocketId),
    /// This socket's connection attempt reaches its destination.
    Syn(SocketId),
    /// The process with this id is scheduled to run.
    Run(u32),
}

/// The network's parameters. Times are in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NetworkModel {
    /// The minimum one-way delay of a segment.
    pub(crate) delay_min: u64,
    /// The maximum one-way delay of a segment.
    pub(crate) delay_max: u64,
    /// The maximum number of bytes in flight or unread, per direction of a connection.
    pub(crate) buffer_bytes: usize,
    /// One in this many writes is partial and arrives in two segments; 0 for none.
    pub(crate) partial_writes: u64,
}

/// The simulated kernel of all machines: sockets, the network between them, and the event queue.
pub(crate) struct Kernel {
    pub(crate) now: u64,
    pub(crate) network: NetworkModel,
    pub(crate) random: Random,
    pub(crate) sockets: BTreeMap<SocketId, SimulatedSocket>,
    /// Maps each stable service address to its current listener.
    pub(crate) services: BTreeMap<SocketAddr, SocketAddr>,
    /// The time until which each partitioned pair of machines is disconnected.
    pub(crate) partitions: BTreeMap<(IpAddr, IpAddr), u64>,
    /// The machines that have lost power.
    pub(crate) powered_off: BTreeSet<IpAddr>,
    pub(crate) schedules: BTreeMap<u32, Schedule>,
    /// The certificate of each process; empty in plaintext.
    pub(crate) certificates: BTreeMap<u32, Certificate>,
    queue: BinaryHeap<Reverse<(u64, u64, Scheduled)>>,
    serial: u64,
    next: SocketId,
    pub(crate) trace: u64,
}

/// The interval at which an undeliverable SYN is retransmitted.
const SYN_NANOS: u64 = 1_000_000_000;

impl Kernel {
    pub(crate) fn new(seed: u64, network: NetworkModel) -> Kernel {
        Kernel {
            now: 0,
            network,
            random: Random::new(mix(seed ^ 0xCAB1E)),
            sockets: BTreeMap::new(),
            services: BTreeMap::new(),
            partitions: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            schedules: BTreeMap::new(),
            certificates: BTreeMap::new(),
            queue: BinaryHeap::new(),
            serial: 0,
            next: 0,
            trace: mix(seed),
        }
    }

    /// Processes the next event, or returns `None` if none is due by `end`. If the event is that a
    /// process is scheduled to run, the inner value is its id, and the caller must run it.
    pub(crate) fn step(&mut self, end: u64) -> Option<Option<u32>> {
        let &Reverse((time, _, event)) = self.queue.peek()?;
        if time > end {
            return None;
        }
        self.queue.pop();
        self.now = self.now.max(time);
        Some(match event {
            Scheduled::Arrival(socket) => {
                self.arrive(socket);
                None
            }
            Scheduled::Syn(socket) => {
                self.on_syn(socket);
                None
            }
            Scheduled::Run(pid) => self.may_run(pid, time).then_some(pid),
        })
    }

    pub(crate) fn schedule(&mut self, at: u64, event: Scheduled) {
        self.serial += 1;
        self.queue.push(Reverse((at, self.serial, event)));
    }

    pub(crate) fn note(&mut self, word: u64) {
        self.trace = mix(self.trace ^ word).wrapping_add(self.now);
    }

    pub(crate) fn socket(&mut self, id: SocketId) -> Option<&mut SimulatedSocket> {
        self.sockets.get_mut(&id)
    }

    fn add(&mut self, socket: SimulatedSocket) -> SocketId {
        self.next += 1;
        let buffer_bytes = self.network.buffer_bytes;
        self.sockets.insert(
            self.next,
            SimulatedSocket {
                buffer_bytes,
                ..socket
            },
        );
        self.next
    }

    pub(crate) fn listen(&mut self, pid: u32, address: SocketAddr) -> io::Result<SocketId> {
        let taken = |socket: &SimulatedSocket| {
            socket.state == SocketState::Listening && socket.local == address
        };
        if self.sockets.values().any(taken) {
            return Err(io::Error::from_raw_os_error(EADDRINUSE));
        }
        Ok(self.add(SimulatedSocket::new(
            pid,
            SocketState::Listening,
            address,
            address,
        )))
    }

    pub(crate) fn connect(&mut self, pid: u32, from: IpAddr, to: SocketAddr) -> SocketId {
        let local = SocketAddr::new(from, 32_768 + (self.next % 28_000) as u16);
        let socket = self.add(SimulatedSocket::new(
            pid,
            SocketState::Connecting,
            local,
            to,
        ));
        let at = self.now + self.delay();
        self.schedule(at, Scheduled::Syn(socket));
        socket
    }

    pub(crate) fn accept(&mut self, listener: SocketId) -> Option<(SocketId, IpAddr)> {
        let id = self.sockets.get_mut(&listener)?.backlog.pop_front()?;
        let from = self.sockets.get(&id)?.remote.ip();
        Some((id, from))
    }

    pub(crate) fn read(
        &mut self,
        id: SocketId,
        into: &mut Vec<u8>,
        bytes_max: usize,
    ) -> io::Result<usize> {
        let Some(socket) = self.sockets.get_mut(&id) else {
            return Ok(0);
        };
        let read = socket.read(into, bytes_max);
        // Reading frees buffer space, so wake a writer that may be waiting for it.
        if let Some(other) = socket.other.and_then(|other| self.sockets.get(&other)) {
            let pid = other.pid;
            self.wake(pid);
        }
        read
    }

    pub(crate) fn write(&mut self, id: SocketId, bytes: &[u8]) -> io::Result<usize> {
        let Some(socket) = self.sockets.get_mut(&id) else {
            return Err(io::Error::from_raw_os_error(EPIPE));
        };
        socket.check_writable()?;
        let other = socket.other;
        let free = self
            .sockets
            .get(&id)
            .map_or(0, |socket| self.free_of(socket));
        let mut count = free.min(bytes.len());
        if count == 0 {
            return Err(io::Error::from_raw_os_error(EAGAIN));
        }
        let in_pieces =
            self.network.partial_writes > 0 && self.random.below(self.network.partial_writes) == 0;
        let mut cut = count;
        if in_pieces {
            count = 1 + self.random.below(count as u64) as usize;
            cut = self.random.below(count as u64 + 1) as usize;
        }
        for part in [&bytes[..cut.min(count)], &bytes[cut.min(count)..count]] {
            if !part.is_empty() {
                self.send(other, Segment::Data(part.to_vec()));
            }
        }
        Ok(count)
    }

    pub(crate) fn shutdown_write(&mut self, id: SocketId) {
        let Some(socket) = self.sockets.get_mut(&id) else {
            return;
        };
        if !std::mem::replace(&mut socket.finished, true) && !socket.is_reset {
            let other = socket.other;
            self.send(other, Segment::Fin);
        }
    }

    /// Closes a socket as Linux does: with a reset if it has unread bytes, and otherwise with a
    /// FIN.
    pub(crate) fn close(&mut self, id: SocketId) {
        let Some(socket) = self.sockets.get_mut(&id) else {
            return;
        };
        socket.watch = None;
        match socket.state {
            SocketState::Closed => {}
            SocketState::Connecting => self.reset(id),
            SocketState::Listening => {
                let waiting = std::mem::take(&mut socket.backlog);
                self.sockets.remove(&id);
                waiting.into_iter().for_each(|socket| self.reset(socket));
            }
            _ if socket.is_reset => drop(self.sockets.remove(&id)),
            _ if socket.is_abandoned || !socket.inbox.is_empty() => self.reset(id),
            _ => {
                socket.state = SocketState::Closed;
                let is_over = socket.ended;
                self.shutdown_write(id);
                if is_over {
                    self.sockets.remove(&id);
                }
            }
        }
    }

    /// Removes a socket, and sends a reset to its peer.
    fn reset(&mut self, id: SocketId) {
        if let Some(socket) = self.sockets.remove(&id) {
            self.send(socket.other, Segment::Reset(ECONNRESET));
        }
    }

    pub(crate) fn free_of(&self, socket: &SimulatedSocket) -> usize {
        let other = socket.other.and_then(|other| self.sockets.get(&other));
        other.map_or(0, SimulatedSocket::free)
    }

    fn delay(&mut self) -> u64 {
        let NetworkModel {
            delay_min,
            delay_max,
            ..
        } = self.network;
        delay_min + self.random.below(delay_max - delay_min + 1)
    }

    /// Sends a segment to a socket. It arrives after a random delay, but never before earlier
    /// segments.
    pub(crate) fn send(&mut self, to: Option<SocketId>, segment: Segment) {
        let at = self.now + self.delay();
        let Some((id, socket)) = to.and_then(|id| Some((id, self.sockets.get_mut(&id)?))) else {
            return;
        };
        let at = socket
            .in_flight
            .back()
            .map_or(at, |(last, _)| at.max(*last));
        socket.in_flight_bytes += segment.len();
        socket.in_flight.push_back((at, segment));
        self.schedule(at, Scheduled::Arrival(id));
    }

    /// The earliest time at which faults let segments reach this socket; `u64::MAX` means never.
    fn clear_at(&self, socket: &SimulatedSocket) -> u64 {
        let [a, b] = socket.machines;
        if self.powered_off.contains(&a) || self.powered_off.contains(&b) {
            return u64::MAX;
        }
        let partitions = self.partitions.get(&(a.min(b), a.max(b)));
        socket.clear_at.max(partitions.copied().unwrap_or(0))
    }

    fn arrive(&mut self, id: SocketId) {
        let now = self.now;
        let Some(socket) = self.sockets.get(&id) else {
            return;
        };
        let clear_at = self.clear_at(socket);
        if clear_at > now {
            if clear_at < u64::MAX {
                self.schedule(clear_at, Scheduled::Arrival(id));
            }
            return;
        }
        while let Some(socket) = self.sockets.get_mut(&id)
            && socket.in_flight.front().is_some_and(|(at, _)| *at <= now)
            && let Some((_, segment)) = socket.in_flight.pop_front()
        {
            socket.in_flight_bytes -= segment.len();
            self.deliver(id, segment);
        }
    }

    fn deliver(&mut self, id: SocketId, segment: Segment) {
        self.note(u64::from(id) << 32 ^ segment.len() as u64);
        let Some(socket) = self.sockets.get_mut(&id) else {
            return;
        };
        match (socket.state, segment) {
            (SocketState::Closed, Segment::Data(_)) => return self.reset(id),
            (SocketState::Closed, Segment::Fin | Segment::Reset(_)) => {
                self.sockets.remove(&id);
                return;
            }
            (_, Segment::Opened) => socket.state = SocketState::Open,
            // This socket has been reset, so discard the data that its peer sent before learning of
            // that.
            (_, Segment::Data(_)) if socket.is_reset => {}
            (_, Segment::Data(bytes)) => socket.inbox.extend(bytes),
            (_, Segment::Fin) => socket.ended = true,
            (_, Segment::Reset(errno)) => {
                (socket.error, socket.is_reset) = (Some(errno), true);
                socket.in_flight.clear();
                socket.in_flight_bytes = 0;
            }
        }
        let pid = socket.pid;
        self.wake(pid);
    }

    fn on_syn(&mut self, id: SocketId) {
        let Some(socket) = self.sockets.get_mut(&id) else {
            return;
        };
        let (dialer, from, requested) = (socket.pid, socket.local, socket.remote);
        let address = self.services.get(&requested).copied().unwrap_or(requested);
        socket.machines[1] = address.ip();
        let clear_at = self
            .sockets
            .get(&id)
            .map_or(0, |socket| self.clear_at(socket));
        if clear_at > self.now {
            return self.schedule(self.now + SYN_NANOS, Scheduled::Syn(id));
        }
        let listens = |socket: &SimulatedSocket| {
            socket.state == SocketState::Listening && socket.local == address
        };
        let found = self.sockets.iter().find(|(_, socket)| listens(socket));
        let Some((listener, pid)) = found.map(|(id, socket)| (*id, socket.pid)) else {
            return self.send(Some(id), Segment::Reset(ECONNREFUSED));
        };
        let present = |pid| Some(self.certificates.get(&pid)?.present(self.now));
        let (of_dialer, of_listener) = (present(dialer), present(pid));
        let accepted = self.add(SimulatedSocket {
            other: Some(id),
            machines: [address.ip(), from.ip()],
            certificate: of_dialer,
            ..SimulatedSocket::new(pid, SocketState::Open, requested, from)
        });
        if let Some(listener) = self.sockets.get_mut(&listener) {
            listener.backlog.push_back(accepted);
        }
        if let Some(socket) = self.sockets.get_mut(&id) {
            (socket.other, socket.certificate) = (Some(accepted), of_listener);
        }
        self.send(Some(id), Segment::Opened);
        self.wake(pid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 1)), 7);
    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 2));
    const SECOND: u64 = 1_000_000_000;

    fn kernel(seed: u64) -> Kernel {
        let network = NetworkModel {
            delay_min: 1_000,
            delay_max: 50_000,
            buffer_bytes: 100,
            partial_writes: 2,
        };
        Kernel::new(seed, network)
    }

    fn run(kernel: &mut Kernel, end: u64) {
        while kernel.step(end).is_some() {}
        kernel.wait_until(end);
    }

    /// Establishes a connection, and returns the client's and the server's socket.
    fn connected(kernel: &mut Kernel) -> (SocketId, SocketId) {
        let listener = kernel.listen(1, SERVER).unwrap();
        let client = kernel.connect(2, CLIENT, SERVER);
        run(kernel, SECOND);
        (client, kernel.accept(listener).unwrap().0)
    }

    fn read_all(kernel: &mut Kernel, socket: SocketId) -> (Vec<u8>, Option<i32>) {
        let mut found = Vec::new();
        loop {
            match kernel.read(socket, &mut found, 7) {
                Ok(0) => return (found, None),
                Ok(_) => {}
                Err(error) => return (found, error.raw_os_error()),
            }
        }
    }

    #[test]
    fn writes_fill_the_socket_buffer_and_arrive_in_order() {
        for seed in 0..50 {
            let mut kernel = kernel(seed);
            let (client, server) = connected(&mut kernel);
            let bytes: Vec<u8> = (0..150).collect();
            let mut sent = 0;
            while let Ok(count) = kernel.write(client, &bytes[sent..]) {
                sent += count;
            }
            assert_eq!(sent, 100);
            kernel.close(client);
            run(&mut kernel, 2 * SECOND);
            assert_eq!(read_all(&mut kernel, server), (bytes[..100].to_vec(), None));
        }
    }

    #[test]
    fn cutting_a_connection_delivers_a_random_prefix_of_its_data_and_then_a_reset() {
        let mut lengths = BTreeSet::new();
        for seed in 0..100 {
            let mut kernel = kernel(seed);
            let (client, server) = connected(&mut kernel);
            while kernel.write(client, &[7; 30]).is_ok() {}
            kernel.cut(client);
            run(&mut kernel, 2 * SECOND);
            let (found, errno) = read_all(&mut kernel, server);
            assert_eq!(errno, Some(ECONNRESET));
            lengths.insert(found.len());
        }
        assert!(lengths.len() > 20, "{lengths:?}");
    }

    /// A service address is a virtual IP that belongs to no machine, so faults of the machine
    /// behind it must affect connections to that address.
    #[test]
    fn partitions_and_power_loss_affect_connections_made_through_a_virtual_ip() {
        let service = SocketAddr::from(([10, 0, 0, 1], 7));
        let faults: [fn(&mut Kernel); 2] = [
            |kernel| kernel.partition(SERVER.ip(), CLIENT, u64::MAX),
            |kernel| kernel.power_off(SERVER.ip()),
        ];
        for inject in faults {
            let mut kernel = kernel(1);
            kernel.route_service(service, SERVER);
            let listener = kernel.listen(1, SERVER).unwrap();
            let client = kernel.connect(2, CLIENT, service);
            run(&mut kernel, SECOND);
            let (server, _) = kernel.accept(listener).unwrap();
            inject(&mut kernel);
            kernel.close(server);
            run(&mut kernel, 2 * SECOND);
            assert_eq!(read_all(&mut kernel, client), (Vec::new(), Some(EAGAIN)));
        }
    }

    #[test]
    fn a_closed_port_refuses_connections_and_a_powered_off_machine_is_silent() {
        for (is_powered_off, expected) in [(false, Some(ECONNREFUSED)), (true, None)] {
            let mut kernel = kernel(1);
            if is_powered_off {
                kernel.power_off(SERVER.ip());
            }
            let client = kernel.connect(2, CLIENT, SERVER);
            run(&mut kernel, SECOND);
            assert_eq!(kernel.socket(client).unwrap().error, expected);
        }
    }

    #[test]
    fn bytes_sent_during_a_partition_arrive_after_it_ends() {
        let mut kernel = kernel(1);
        let (client, server) = connected(&mut kernel);
        kernel.partition(CLIENT, SERVER.ip(), 5 * SECOND);
        kernel.write(client, b"late").unwrap();
        run(&mut kernel, 4 * SECOND);
        assert!(kernel.socket(server).unwrap().inbox.is_empty());
        run(&mut kernel, 6 * SECOND);
        assert!(!kernel.socket(server).unwrap().inbox.is_empty());
    }

    #[test]
    fn closing_a_socket_with_unread_bytes_resets_the_connection() {
        let mut kernel = kernel(1);
        let (client, server) = connected(&mut kernel);
        kernel.write(client, b"unread").unwrap();
        run(&mut kernel, 2 * SECOND);
        kernel.close(server);
        run(&mut kernel, 3 * SECOND);
        assert_eq!(read_all(&mut kernel, client).1, Some(ECONNRESET));
    }

    /// A sender keeps writing until the reset reaches it. The reset has dropped earlier bytes, so
    /// delivering the later ones would leave a gap in the byte stream.
    #[test]
    fn no_bytes_are_delivered_after_a_reset() {
        for seed in 1..=20 {
            let mut kernel = kernel(seed);
            let (client, server) = connected(&mut kernel);
            let (began, mut sent) = (kernel.now, Vec::new());
            for step in 1..=60 {
                if kernel.write(client, &[step]).is_ok() {
                    sent.push(step);
                }
                if step == 10 {
                    kernel.cut(server);
                }
                run(&mut kernel, began + u64::from(step) * 10_000);
            }
            let read: Vec<u8> = kernel
                .socket(server)
                .unwrap()
                .inbox
                .iter()
                .copied()
                .collect();
            assert!(sent.starts_with(&read), "seed {seed}: {read:?}");
        }
    }
}
