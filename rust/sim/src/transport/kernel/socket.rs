//! One end of a simulated connection.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};

use ztransport_engine::os::{Ready, Source};

use crate::transport::identity::PresentedCertificate;

/// Identifies a simulated socket. Ids are never reused.
pub(crate) type SocketId = u32;

/// Linux's errno values, which the engine inspects.
pub(crate) const EPIPE: i32 = 32;
pub(crate) const EAGAIN: i32 = 11;
pub(crate) const EADDRINUSE: i32 = 98;
pub(crate) const ECONNRESET: i32 = 104;
pub(crate) const ECONNREFUSED: i32 = 111;

/// A TCP segment in flight to a socket.
#[derive(Debug)]
pub(crate) enum Segment {
    /// The SYN-ACK: the other side has accepted the connection.
    Opened,
    Data(Vec<u8>),
    Fin,
    /// The connection was reset or refused, with this errno.
    Reset(i32),
}

impl Segment {
    pub(crate) fn len(&self) -> usize {
        match self {
            Segment::Data(bytes) => bytes.len(),
            _ => 0,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SocketState {
    Connecting,
    Listening,
    Open,
    /// The application has closed the socket; the kernel keeps it only to finish the connection.
    Closed,
}

/// A socket: one end of a connection, or a listener.
#[derive(Debug)]
pub(crate) struct SimulatedSocket {
    pub(crate) pid: u32,
    pub(crate) state: SocketState,
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    /// The IP addresses of the local and the remote machine, by which faults apply. The field
    /// `remote` cannot serve for that, because it may hold a virtual IP.
    pub(crate) machines: [IpAddr; 2],
    pub(crate) other: Option<SocketId>,
    /// The bytes that have arrived but were not read yet.
    pub(crate) inbox: VecDeque<u8>,
    /// The segments in flight to this socket, with their arrival times.
    pub(crate) in_flight: VecDeque<(u64, Segment)>,
    /// The number of data bytes in `in_flight`.
    pub(crate) in_flight_bytes: usize,
    /// No segment is delivered to this socket before this time, which simulates a stalled
    /// connection.
    pub(crate) clear_at: u64,
    /// The maximum number of bytes that may be in flight or unread.
    pub(crate) buffer_bytes: usize,
    /// Whether the peer's FIN has arrived.
    pub(crate) ended: bool,
    /// Whether this side has sent its FIN.
    pub(crate) finished: bool,
    /// A pending errno, which the next read, write or connection check returns once.
    pub(crate) error: Option<i32>,
    /// Whether the connection has been reset.
    pub(crate) is_reset: bool,
    /// Whether closing sends a reset, as with a zero `SO_LINGER`.
    pub(crate) is_abandoned: bool,
    /// For a listener, the connections that wait to be accepted.
    pub(crate) backlog: VecDeque<SocketId>,
    pub(crate) watch: Option<(Source, bool, bool)>,
    /// The peer's certificate; `None` in plaintext.
    pub(crate) certificate: Option<PresentedCertificate>,
}

impl SimulatedSocket {
    pub(crate) fn new(
        pid: u32,
        state: SocketState,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> SimulatedSocket {
        SimulatedSocket {
            pid,
            state,
            local,
            remote,
            machines: [local.ip(), remote.ip()],
            other: None,
            inbox: VecDeque::new(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            clear_at: 0,
            buffer_bytes: 0,
            ended: false,
            finished: false,
            error: None,
            is_reset: false,
            is_abandoned: false,
            backlog: VecDeque::new(),
            watch: None,
            certificate: None,
        }
    }

    /// The number of bytes that the peer may still send before this socket's buffer is full.
    pub(crate) fn free(&self) -> usize {
        let taken = self.inbox.len() + self.in_flight_bytes;
        self.buffer_bytes.saturating_sub(taken)
    }

    /// The readiness that epoll would report, given `free` bytes of space in the peer's buffer.
    pub(crate) fn ready(&self, free: usize) -> Option<Ready> {
        let (source, reads, writes) = self.watch?;
        let is_over = self.error.is_some() || self.is_reset || (self.ended && self.finished);
        let has_input = !self.inbox.is_empty() || self.ended || !self.backlog.is_empty();
        let has_space =
            self.state == SocketState::Open && (self.finished || free * 3 > self.buffer_bytes);
        let ready = Ready {
            source,
            readable: is_over || (reads && has_input),
            writable: is_over || (writes && has_space),
            broken: is_over,
            ended: is_over || (reads && self.ended),
        };
        (ready.readable || ready.writable).then_some(ready)
    }

    pub(crate) fn read(&mut self, into: &mut Vec<u8>, bytes_max: usize) -> io::Result<usize> {
        let count = self.inbox.len().min(bytes_max);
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

    /// Fails with the pending error, or with `EPIPE` after a shutdown or reset.
    pub(crate) fn check_writable(&mut self) -> io::Result<()> {
        match self.error.take() {
            Some(errno) => Err(io::Error::from_raw_os_error(errno)),
            None if self.finished || self.is_reset => Err(io::Error::from_raw_os_error(EPIPE)),
            None => Ok(()),
        }
    }
}
