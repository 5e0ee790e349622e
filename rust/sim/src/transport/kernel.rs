//! The simulated kernels and network: sockets, connections with latency, and process scheduling.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::io;
use std::net::{IpAddr, SocketAddr};

use ztransport_gossip::random::{Random, mix};

use super::identity::Certificate;
use super::schedule::Schedule;
use super::socket::{
    EADDRINUSE, EAGAIN, ECONNREFUSED, ECONNRESET, EPIPE, End, EndId, Phase, Segment,
};

/// A scheduled event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Occurrence {
    /// Something reaches an end.
    Arrival(EndId),
    /// An attempt to connect reaches its address.
    Knock(EndId),
    /// A process has something to do.
    Run(u32),
}

/// How the network behaves, times in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Paths {
    /// The shortest time a segment takes.
    pub(super) delay_min: u64,
    /// The longest.
    pub(super) delay_max: u64,
    /// Bytes on their way or unread at most, for each direction of a connection.
    pub(super) room: usize,
    /// One write in so many takes only a part, and arrives in pieces; 0 for none.
    pub(super) pieces: u64,
}

/// Every socket of the simulation.
pub(super) struct Kernel {
    pub(super) now: u64,
    pub(super) paths: Paths,
    pub(super) random: Random,
    pub(super) ends: BTreeMap<EndId, End>,
    /// Where an address leads that is a service's.
    pub(super) services: BTreeMap<SocketAddr, SocketAddr>,
    /// Pairs of machines that do not reach each other, until then.
    pub(super) parted: BTreeMap<(IpAddr, IpAddr), u64>,
    /// Machines without power.
    pub(super) dark: BTreeSet<IpAddr>,
    pub(super) schedules: BTreeMap<u32, Schedule>,
    /// Certificates of processes; none in plaintext.
    pub(super) certificates: BTreeMap<u32, Certificate>,
    queue: BinaryHeap<Reverse<(u64, u64, Occurrence)>>,
    serial: u64,
    next: EndId,
    pub(super) trace: u64,
}

/// A SYN is sent again after a second.
const SYN_NANOS: u64 = 1_000_000_000;

impl Kernel {
    pub(super) fn new(seed: u64, paths: Paths) -> Kernel {
        Kernel {
            now: 0,
            paths,
            random: Random::new(mix(seed ^ 0xCAB1E)),
            ends: BTreeMap::new(),
            services: BTreeMap::new(),
            parted: BTreeMap::new(),
            dark: BTreeSet::new(),
            schedules: BTreeMap::new(),
            certificates: BTreeMap::new(),
            queue: BinaryHeap::new(),
            serial: 0,
            next: 0,
            trace: mix(seed),
        }
    }

    /// Lets the next thing happen. Returns the process that is to run now, if it is one's turn.
    pub(super) fn step(&mut self, end: u64) -> Option<Option<u32>> {
        let &Reverse((time, _, occurrence)) = self.queue.peek()?;
        if time > end {
            return None;
        }
        self.queue.pop();
        self.now = self.now.max(time);
        Some(match occurrence {
            Occurrence::Arrival(end) => {
                self.arrive(end);
                None
            }
            Occurrence::Knock(end) => {
                self.knock(end);
                None
            }
            Occurrence::Run(owner) => self.may_run(owner, time).then_some(owner),
        })
    }

    pub(super) fn schedule(&mut self, at: u64, occurrence: Occurrence) {
        self.serial += 1;
        self.queue.push(Reverse((at, self.serial, occurrence)));
    }

    pub(super) fn note(&mut self, word: u64) {
        self.trace = mix(self.trace ^ word).wrapping_add(self.now);
    }

    pub(super) fn end(&mut self, id: EndId) -> Option<&mut End> {
        self.ends.get_mut(&id)
    }

    fn add(&mut self, end: End) -> EndId {
        self.next += 1;
        let room = self.paths.room;
        self.ends.insert(self.next, End { room, ..end });
        self.next
    }

    pub(super) fn listen(&mut self, owner: u32, address: SocketAddr) -> io::Result<EndId> {
        let taken = |end: &End| end.phase == Phase::Listening && end.local == address;
        if self.ends.values().any(taken) {
            return Err(io::Error::from_raw_os_error(EADDRINUSE));
        }
        Ok(self.add(End::new(owner, Phase::Listening, address, address)))
    }

    pub(super) fn connect(&mut self, owner: u32, from: IpAddr, to: SocketAddr) -> EndId {
        let local = SocketAddr::new(from, 32_768 + (self.next % 28_000) as u16);
        let end = self.add(End::new(owner, Phase::Connecting, local, to));
        let at = self.now + self.delay();
        self.schedule(at, Occurrence::Knock(end));
        end
    }

    pub(super) fn accept(&mut self, listener: EndId) -> Option<(EndId, IpAddr)> {
        let id = self.ends.get_mut(&listener)?.backlog.pop_front()?;
        let from = self.ends.get(&id)?.remote.ip();
        Some((id, from))
    }

    pub(super) fn read(&mut self, id: EndId, into: &mut Vec<u8>, room: usize) -> io::Result<usize> {
        let Some(end) = self.ends.get_mut(&id) else {
            return Ok(0);
        };
        let read = end.read(into, room);
        // Whoever waits for room to write has some now.
        if let Some(other) = end.other.and_then(|other| self.ends.get(&other)) {
            let owner = other.owner;
            self.wake(owner);
        }
        read
    }

    pub(super) fn write(&mut self, id: EndId, bytes: &[u8]) -> io::Result<usize> {
        let Some(end) = self.ends.get_mut(&id) else {
            return Err(io::Error::from_raw_os_error(EPIPE));
        };
        end.check_writable()?;
        let other = end.other;
        let free = self.ends.get(&id).map_or(0, |end| self.free_of(end));
        let mut count = free.min(bytes.len());
        if count == 0 {
            return Err(io::Error::from_raw_os_error(EAGAIN));
        }
        let in_pieces = self.paths.pieces > 0 && self.random.below(self.paths.pieces) == 0;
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

    pub(super) fn finish_writing(&mut self, id: EndId) {
        let Some(end) = self.ends.get_mut(&id) else {
            return;
        };
        if !std::mem::replace(&mut end.finished, true) && !end.is_reset {
            let other = end.other;
            self.send(other, Segment::Fin);
        }
    }

    /// The owner drops its socket.
    pub(super) fn close(&mut self, id: EndId) {
        let Some(end) = self.ends.get_mut(&id) else {
            return;
        };
        end.watch = None;
        match end.phase {
            Phase::Closed => {}
            Phase::Connecting => self.reset(id),
            Phase::Listening => {
                let waiting = std::mem::take(&mut end.backlog);
                self.ends.remove(&id);
                waiting.into_iter().for_each(|end| self.reset(end));
            }
            _ if end.is_reset => drop(self.ends.remove(&id)),
            _ if end.is_abandoned || !end.inbox.is_empty() => self.reset(id),
            _ => {
                end.phase = Phase::Closed;
                let is_over = end.ended;
                self.finish_writing(id);
                if is_over {
                    self.ends.remove(&id);
                }
            }
        }
    }

    /// Takes an end away and tells the other one by a reset.
    fn reset(&mut self, id: EndId) {
        if let Some(end) = self.ends.remove(&id) {
            self.send(end.other, Segment::Reset(ECONNRESET));
        }
    }

    pub(super) fn free_of(&self, end: &End) -> usize {
        let other = end.other.and_then(|other| self.ends.get(&other));
        other.map_or(0, End::free)
    }

    // The network.

    fn delay(&mut self) -> u64 {
        let Paths {
            delay_min,
            delay_max,
            ..
        } = self.paths;
        delay_min + self.random.below(delay_max - delay_min + 1)
    }

    /// Sends a segment to an end, behind all that is on its way already.
    pub(super) fn send(&mut self, to: Option<EndId>, segment: Segment) {
        let at = self.now + self.delay();
        let Some((id, end)) = to.and_then(|id| Some((id, self.ends.get_mut(&id)?))) else {
            return;
        };
        let at = end.flight.back().map_or(at, |(last, _)| at.max(*last));
        end.flight_bytes += segment.len();
        end.flight.push_back((at, segment));
        self.schedule(at, Occurrence::Arrival(id));
    }

    /// When what is on its way to an end may arrive; never at `u64::MAX`.
    fn clear_at(&self, end: &End) -> u64 {
        let [a, b] = end.machines;
        if self.dark.contains(&a) || self.dark.contains(&b) {
            return u64::MAX;
        }
        let parted = self.parted.get(&(a.min(b), a.max(b)));
        end.clear_at.max(parted.copied().unwrap_or(0))
    }

    fn arrive(&mut self, id: EndId) {
        let now = self.now;
        let Some(end) = self.ends.get(&id) else {
            return;
        };
        let clear_at = self.clear_at(end);
        if clear_at > now {
            if clear_at < u64::MAX {
                self.schedule(clear_at, Occurrence::Arrival(id));
            }
            return;
        }
        while let Some(end) = self.ends.get_mut(&id)
            && end.flight.front().is_some_and(|(at, _)| *at <= now)
            && let Some((_, segment)) = end.flight.pop_front()
        {
            end.flight_bytes -= segment.len();
            self.take(id, segment);
        }
    }

    fn take(&mut self, id: EndId, segment: Segment) {
        self.note(u64::from(id) << 32 ^ segment.len() as u64);
        let Some(end) = self.ends.get_mut(&id) else {
            return;
        };
        match (end.phase, segment) {
            (Phase::Closed, Segment::Data(_)) => return self.reset(id),
            (Phase::Closed, Segment::Fin | Segment::Reset(_)) => {
                self.ends.remove(&id);
                return;
            }
            (_, Segment::Opened) => end.phase = Phase::Open,
            // The sender may not know yet that the connection was reset.
            (_, Segment::Data(_)) if end.is_reset => {}
            (_, Segment::Data(bytes)) => end.inbox.extend(bytes),
            (_, Segment::Fin) => end.ended = true,
            (_, Segment::Reset(errno)) => {
                (end.error, end.is_reset) = (Some(errno), true);
                end.flight.clear();
                end.flight_bytes = 0;
            }
        }
        let owner = end.owner;
        self.wake(owner);
    }

    fn knock(&mut self, id: EndId) {
        let Some(end) = self.ends.get_mut(&id) else {
            return;
        };
        let (dialer, from, asked) = (end.owner, end.local, end.remote);
        let address = self.services.get(&asked).copied().unwrap_or(asked);
        end.machines[1] = address.ip();
        let clear_at = self.ends.get(&id).map_or(0, |end| self.clear_at(end));
        if clear_at > self.now {
            return self.schedule(self.now + SYN_NANOS, Occurrence::Knock(id));
        }
        let listens = |end: &End| end.phase == Phase::Listening && end.local == address;
        let found = self.ends.iter().find(|(_, end)| listens(end));
        let Some((listener, owner)) = found.map(|(id, end)| (*id, end.owner)) else {
            return self.send(Some(id), Segment::Reset(ECONNREFUSED));
        };
        let show = |owner| Some(self.certificates.get(&owner)?.show(self.now));
        let (of_dialer, of_listener) = (show(dialer), show(owner));
        let made = self.add(End {
            other: Some(id),
            machines: [address.ip(), from.ip()],
            shown: of_dialer,
            ..End::new(owner, Phase::Open, asked, from)
        });
        if let Some(listener) = self.ends.get_mut(&listener) {
            listener.backlog.push_back(made);
        }
        if let Some(end) = self.ends.get_mut(&id) {
            (end.other, end.shown) = (Some(made), of_listener);
        }
        self.send(Some(id), Segment::Opened);
        self.wake(owner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 1)), 7);
    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 2));
    const SECOND: u64 = 1_000_000_000;

    fn kernel(seed: u64) -> Kernel {
        let paths = Paths {
            delay_min: 1_000,
            delay_max: 50_000,
            room: 100,
            pieces: 2,
        };
        Kernel::new(seed, paths)
    }

    fn run(kernel: &mut Kernel, end: u64) {
        while kernel.step(end).is_some() {}
        kernel.wait_until(end);
    }

    /// The two ends of a connection.
    fn connected(kernel: &mut Kernel) -> (EndId, EndId) {
        let listener = kernel.listen(1, SERVER).unwrap();
        let client = kernel.connect(2, CLIENT, SERVER);
        run(kernel, SECOND);
        (client, kernel.accept(listener).unwrap().0)
    }

    fn read_all(kernel: &mut Kernel, end: EndId) -> (Vec<u8>, Option<i32>) {
        let mut found = Vec::new();
        loop {
            match kernel.read(end, &mut found, 7) {
                Ok(0) => return (found, None),
                Ok(_) => {}
                Err(error) => return (found, error.raw_os_error()),
            }
        }
    }

    #[test]
    fn bytes_arrive_in_order_and_fill_the_room() {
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
    fn a_cut_leaves_any_part_of_the_bytes() {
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

    /// Faults looked at the service's address, which is that of no machine, and had no effect.
    #[test]
    fn machines_behind_a_service_are_parted_and_lose_their_power() {
        let service = SocketAddr::from(([10, 0, 0, 1], 7));
        let faults: [fn(&mut Kernel); 2] = [
            |kernel| kernel.part(SERVER.ip(), CLIENT, u64::MAX),
            |kernel| kernel.darken(SERVER.ip()),
        ];
        for harm in faults {
            let mut kernel = kernel(1);
            kernel.lead(service, SERVER);
            let listener = kernel.listen(1, SERVER).unwrap();
            let client = kernel.connect(2, CLIENT, service);
            run(&mut kernel, SECOND);
            let (server, _) = kernel.accept(listener).unwrap();
            harm(&mut kernel);
            kernel.close(server);
            run(&mut kernel, 2 * SECOND);
            assert_eq!(read_all(&mut kernel, client), (Vec::new(), Some(EAGAIN)));
        }
    }

    #[test]
    fn what_nobody_listens_on_refuses_and_what_has_no_power_is_silent() {
        for (is_dark, told) in [(false, Some(ECONNREFUSED)), (true, None)] {
            let mut kernel = kernel(1);
            if is_dark {
                kernel.darken(SERVER.ip());
            }
            let client = kernel.connect(2, CLIENT, SERVER);
            run(&mut kernel, SECOND);
            assert_eq!(kernel.end(client).unwrap().error, told);
        }
    }

    #[test]
    fn parted_machines_meet_again() {
        let mut kernel = kernel(1);
        let (client, server) = connected(&mut kernel);
        kernel.part(CLIENT, SERVER.ip(), 5 * SECOND);
        kernel.write(client, b"late").unwrap();
        run(&mut kernel, 4 * SECOND);
        assert!(kernel.end(server).unwrap().inbox.is_empty());
        run(&mut kernel, 6 * SECOND);
        assert!(!kernel.end(server).unwrap().inbox.is_empty());
    }

    /// A socket that is closed with unread bytes resets its connection, as Linux does.
    #[test]
    fn closing_with_unread_bytes_resets() {
        let mut kernel = kernel(1);
        let (client, server) = connected(&mut kernel);
        kernel.write(client, b"unread").unwrap();
        run(&mut kernel, 2 * SECOND);
        kernel.close(server);
        run(&mut kernel, 3 * SECOND);
        assert_eq!(read_all(&mut kernel, client).1, Some(ECONNRESET));
    }

    /// A sender that has not heard of a reset yet writes on, and nobody reads that.
    #[test]
    fn nothing_arrives_behind_a_reset() {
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
            let read: Vec<u8> = kernel.end(server).unwrap().inbox.iter().copied().collect();
            assert!(sent.starts_with(&read), "seed {seed}: {read:?}");
        }
    }
}
