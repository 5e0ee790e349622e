//! A relayed connection: two sockets, with backpressure between them.

use std::io;

use crate::side::{ReadOutcome, Side};

/// Maximum bytes buffered for one socket before the relay stops reading from the other.
pub const HELD_BYTES_MAX: usize = 256 << 10;
/// Maximum bytes of one connection that may wait in the queue that emulates latency. The value is
/// Linux's default limit for a TCP send buffer.
const DELAYED_BYTES_MAX: usize = 4 << 20;

/// One of the two sockets of a relayed connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The client's socket, which the relay accepted.
    Accepted,
    /// The server's socket, which the relay dialled.
    Upstream,
}

/// The epoll events for which a socket is registered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Interest {
    pub(crate) readable: bool,
    pub(crate) writable: bool,
}

/// One relayed connection.
pub(crate) struct Pair {
    pub(crate) accepted: Side,
    pub(crate) upstream: Side,
    /// Distinguishes this connection from earlier ones in the same slab slot.
    pub(crate) generation: u64,
    /// Bytes of this connection that wait in the queue that emulates latency.
    pub(crate) delayed_bytes: usize,
    pub(crate) watched: [Interest; 2],
}

impl Pair {
    pub(crate) fn new(accepted: Side, upstream: Side, generation: u64) -> Pair {
        Pair {
            accepted,
            upstream,
            generation,
            delayed_bytes: 0,
            watched: [Interest::default(); 2],
        }
    }

    /// Reads from one socket into `plain`, unless backpressure has paused that socket. Returns
    /// whether its peer has just closed its sending half.
    ///
    /// If epoll has reported a hang-up or error, the socket is read to its end regardless of
    /// backpressure, and the next call returns an error.
    pub(crate) fn receive(
        &mut self,
        from: End,
        is_hung_up: bool,
        buffer: &mut [u8],
        plain: &mut Vec<u8>,
    ) -> io::Result<bool> {
        let is_wanted = self.watched[from as usize].readable || is_hung_up;
        let side = self.side(from);
        if side.has_ended && is_hung_up && !side.is_closed() {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        if side.has_ended || !is_wanted {
            return Ok(false);
        }
        Ok(matches!(side.receive(buffer, plain)?, ReadOutcome::End))
    }

    pub(crate) fn side(&mut self, end: End) -> &mut Side {
        match end {
            End::Accepted => &mut self.accepted,
            End::Upstream => &mut self.upstream,
        }
    }

    /// The events to poll each socket for. A socket is not read while the other one's buffer is
    /// full.
    pub(crate) fn interests(&self) -> [Interest; 2] {
        let is_full = self.upstream.pending_bytes() >= HELD_BYTES_MAX
            || self.delayed_bytes >= DELAYED_BYTES_MAX;
        let back = self.accepted.pending_bytes();
        [
            Interest {
                readable: !self.accepted.has_ended && !is_full,
                writable: back > 0,
            },
            Interest {
                readable: !self.upstream.has_ended && back < HELD_BYTES_MAX,
                writable: self.upstream.pending_bytes() > 0,
            },
        ]
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.accepted.is_closed() && self.upstream.is_closed()
    }
}

impl End {
    pub(crate) fn other(self) -> End {
        match self {
            End::Accepted => End::Upstream,
            End::Upstream => End::Accepted,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// A connected `Side`, and its peer's socket, which the caller must keep open.
    fn side() -> (Side, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        socket.set_nonblocking(true).unwrap();
        (Side::new(socket, None), listener.accept().unwrap().0)
    }

    #[test]
    fn full_write_buffer_pauses_reading_from_the_other_side() {
        let ((accepted, _dialler), (upstream, _server)) = (side(), side());
        let mut pair = Pair::new(accepted, upstream, 1);
        assert!(pair.interests().iter().all(|side| side.readable));
        while pair.upstream.pending_bytes() < HELD_BYTES_MAX {
            pair.upstream.send(&[0; 4096]).unwrap();
        }
        let [accepted, upstream] = pair.interests();
        assert!(!accepted.readable && upstream.readable && upstream.writable);
    }

    #[test]
    fn reading_from_the_client_pauses_when_too_many_of_its_bytes_are_being_delayed() {
        let ((accepted, _dialler), (upstream, _server)) = (side(), side());
        let mut pair = Pair::new(accepted, upstream, 1);
        pair.delayed_bytes = DELAYED_BYTES_MAX - 1;
        assert!(pair.interests()[0].readable);
        pair.delayed_bytes += 1;
        assert!(!pair.interests()[0].readable);
    }
}
