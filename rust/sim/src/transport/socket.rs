//! One end of a simulated connection.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};

use ztransport_engine::os::{Ready, Source};

use super::identity::Shown;

/// Names an end for good.
pub(super) type EndId = u32;

/// Errors of the kernel, as numbers of Linux: the engine looks at them.
pub(super) const EPIPE: i32 = 32;
pub(super) const EAGAIN: i32 = 11;
pub(super) const EADDRINUSE: i32 = 98;
pub(super) const ECONNRESET: i32 = 104;
pub(super) const ECONNREFUSED: i32 = 111;

/// Data in flight to one end.
#[derive(Debug)]
pub(super) enum Segment {
    /// The other side has accepted the connection.
    Opened,
    Data(Vec<u8>),
    Fin,
    /// The connection is over, with this errno.
    Reset(i32),
}

impl Segment {
    pub(super) fn len(&self) -> usize {
        match self {
            Segment::Data(bytes) => bytes.len(),
            _ => 0,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Connecting,
    Listening,
    Open,
    /// Its application is gone: the kernel only answers for it.
    Closed,
}

/// A socket: one end of a connection, or a listener.
#[derive(Debug)]
pub(super) struct End {
    pub(super) owner: u32,
    pub(super) phase: Phase,
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
    /// This machine and the other one, which a service's address does not tell.
    pub(super) machines: [IpAddr; 2],
    pub(super) other: Option<EndId>,
    /// What has arrived and was not read.
    pub(super) inbox: VecDeque<u8>,
    /// What is on its way, with the time of its arrival.
    pub(super) flight: VecDeque<(u64, Segment)>,
    /// Its bytes.
    pub(super) flight_bytes: usize,
    /// Nothing arrives before.
    pub(super) clear_at: u64,
    /// Bytes that may be on their way or unread.
    pub(super) room: usize,
    /// The other side sends no more.
    pub(super) ended: bool,
    /// This side sends no more.
    pub(super) finished: bool,
    /// An errno that was not told yet.
    pub(super) error: Option<i32>,
    /// The connection is over.
    pub(super) is_reset: bool,
    /// Closing it resets the connection.
    pub(super) is_abandoned: bool,
    /// Connections that wait to be accepted.
    pub(super) backlog: VecDeque<EndId>,
    pub(super) watch: Option<(Source, bool, bool)>,
    /// The certificate of the other side; none in plaintext.
    pub(super) shown: Option<Shown>,
}

impl End {
    pub(super) fn new(owner: u32, phase: Phase, local: SocketAddr, remote: SocketAddr) -> End {
        End {
            owner,
            phase,
            local,
            remote,
            machines: [local.ip(), remote.ip()],
            other: None,
            inbox: VecDeque::new(),
            flight: VecDeque::new(),
            flight_bytes: 0,
            clear_at: 0,
            room: 0,
            ended: false,
            finished: false,
            error: None,
            is_reset: false,
            is_abandoned: false,
            backlog: VecDeque::new(),
            watch: None,
            shown: None,
        }
    }

    /// Bytes that may still be sent to this end.
    pub(super) fn free(&self) -> usize {
        let taken = self.inbox.len() + self.flight_bytes;
        self.room.saturating_sub(taken)
    }

    /// What epoll would say of it, where `free` bytes may be sent.
    pub(super) fn ready(&self, free: usize) -> Option<Ready> {
        let (source, reads, writes) = self.watch?;
        let is_over = self.error.is_some() || self.is_reset || (self.ended && self.finished);
        let has_input = !self.inbox.is_empty() || self.ended || !self.backlog.is_empty();
        let has_room = self.phase == Phase::Open && (self.finished || free * 3 > self.room);
        let ready = Ready {
            source,
            readable: is_over || (reads && has_input),
            writable: is_over || (writes && has_room),
            broken: is_over,
        };
        (ready.readable || ready.writable).then_some(ready)
    }

    pub(super) fn read(&mut self, into: &mut Vec<u8>, room: usize) -> io::Result<usize> {
        let count = self.inbox.len().min(room);
        if count > 0 {
            let (front, back) = self.inbox.as_slices();
            let front = &front[..count.min(front.len())];
            into.extend_from_slice(front);
            into.extend_from_slice(&back[..count - front.len()]);
            self.inbox.drain(..count);
            return Ok(count);
        }
        match self.error.take() {
            Some(errno) => Err(io::Error::from_raw_os_error(errno)),
            None if self.ended || self.is_reset => Ok(0),
            None => Err(io::Error::from_raw_os_error(EAGAIN)),
        }
    }

    /// Whether bytes may be sent at all.
    pub(super) fn check_writable(&mut self) -> io::Result<()> {
        match self.error.take() {
            Some(errno) => Err(io::Error::from_raw_os_error(errno)),
            None if self.finished || self.is_reset => Err(io::Error::from_raw_os_error(EPIPE)),
            None => Ok(()),
        }
    }
}
