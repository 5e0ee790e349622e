//! The engine's interface to the system: sockets, a poller, a clock and a random seed.
//!
//! [`System`](crate::System) is the real implementation. The simulator provides another, and so
//! runs the production engine.

mod idle;
mod reactor;
mod system;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::time::Duration;

pub use idle::{IdleStrategy, spin};
pub use socket2::SockAddr;
pub use system::System;
use ztransport_proto::time::Time;

use crate::error::Failure;
pub(crate) use idle::Idle;
pub(crate) use reactor::{Owner, Reactor};
pub(crate) use system::{entropy, remove_socket_file, wall_clock_ms};

/// A registered socket: its slot, and a serial that distinguishes it from the slot's earlier users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A connection.
    Connection(u32, u32),
    /// A listening socket.
    Listener(u32),
    /// The clock's alarm.
    Timer,
    /// The bell of a membership, by its node's slot.
    Gossip(u32),
}

impl Source {
    /// Serials are compared modulo this mask.
    pub const SERIAL_MASK: u32 = (1 << 30) - 1;
}

/// A source and what it is ready for.
#[derive(Clone, Copy, Debug)]
pub struct Ready {
    /// Which source.
    pub source: Source,
    /// Whether reading or accepting would not block.
    pub readable: bool,
    /// Whether writing would not block, or a connect has ended.
    pub writable: bool,
    /// Whether the connection is gone: nothing can be written any more. It is reported unasked.
    pub broken: bool,
}

/// The system that an engine runs on. Its poller works in level mode: a source is reported again
/// for as long as it is ready.
pub trait Os {
    /// A stream socket.
    type Socket: Socket;
    /// The clock.
    type Clock: Clock;

    /// Makes the clock. The poller reports its alarm as [`Source::Timer`].
    ///
    /// # Errors
    /// Those of the system.
    fn clock(&self) -> io::Result<Self::Clock>;

    /// A number that differs from engine to engine, to spread what they do. It is not 0.
    fn seed(&self) -> u64;

    /// Starts to connect. The socket becomes writable when that has ended, well or badly.
    ///
    /// # Errors
    /// Those of the system.
    fn connect(&self, address: &SockAddr) -> io::Result<Self::Socket>;

    /// Listens on an address.
    ///
    /// # Errors
    /// Those of the system.
    fn listen(&self, address: &SockAddr) -> io::Result<Self::Socket>;

    /// Listens on an address that other sockets may share.
    ///
    /// # Errors
    /// Those of the system.
    fn listen_shared(&self, _address: &SockAddr) -> io::Result<Self::Socket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Watches a socket for input, and also for room to write if `writable`.
    ///
    /// # Errors
    /// Those of the system.
    fn add(&self, socket: &Self::Socket, source: Source, writable: bool) -> io::Result<()>;

    /// Changes what a socket is watched for.
    ///
    /// # Errors
    /// Those of the system.
    fn watch(
        &self,
        socket: &Self::Socket,
        source: Source,
        readable: bool,
        writable: bool,
    ) -> io::Result<()>;

    /// Watches a socket no longer.
    fn remove(&self, socket: &Self::Socket);

    /// Appends all that is ready, without blocking.
    ///
    /// # Errors
    /// Those of the system.
    fn wait(&self, ready: &mut Vec<Ready>) -> io::Result<()>;

    /// Watches the bell of a membership, whose thread and UDP socket are the real system's.
    ///
    /// # Errors
    /// `Unsupported` where there is no real system.
    fn add_bell(&self, _bell: BorrowedFd<'_>, _source: Source) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Watches such a bell no longer.
    fn remove_bell(&self, _bell: BorrowedFd<'_>) {}
}

/// What the layer below the protocol knows of the peer: TLS, or a simulator in its place.
pub trait PeerIdentity {
    /// Whether the connection is plaintext, so that nothing identifies the peer.
    fn is_plain(&self) -> bool;

    /// Whether the peer has presented a certificate and proven that it has the key.
    fn is_proven(&self) -> bool;

    /// Whether ALPN selected `zt/1`; none in plaintext.
    fn is_alpn_agreed(&self) -> Option<bool>;

    /// How long the peer's certificate is still valid, if the connection should end with it.
    fn expires_in(&self) -> Option<Duration>;

    /// Checks that the certificate, if there is one, allows this node id and these roles.
    ///
    /// # Errors
    /// The certificate names another identity.
    fn check_claim(&self, node_id: &str, roles: &[String]) -> Result<(), Failure>;
}

/// A connected, connecting or listening stream socket that never blocks.
pub trait Socket: io::Write + Sized {
    /// Takes one waiting connection and the address it comes from (none on a Unix socket).
    ///
    /// # Errors
    /// `WouldBlock` if none waits, and those of the system.
    fn accept(&self) -> io::Result<(Self, Option<IpAddr>)>;

    /// Sets what every TCP connection needs; Unix sockets need nothing.
    ///
    /// # Errors
    /// Those of the system.
    fn tune(&self, dead_after: Duration) -> io::Result<()>;

    /// How an attempt to connect ended.
    ///
    /// # Errors
    /// Why it failed.
    fn connected(&self) -> io::Result<()>;

    /// Appends what has arrived, at most the room that is reserved here; 0 bytes are the end.
    ///
    /// # Errors
    /// `WouldBlock` if nothing has arrived, and those of the system.
    fn read(&self, into: &mut Vec<u8>, room: usize) -> io::Result<usize>;

    /// Whether bytes have arrived that were not read yet. A socket that cannot tell says no.
    fn has_input(&self) -> bool {
        false
    }

    /// Closing will reset the connection and give its unsent bytes back at once: for a peer that
    /// does not read, the kernel would keep them for minutes.
    fn abandon(&self);

    /// Closes our side for writing.
    fn finish_writing(&self);

    /// Ends a listener, also where a forked child still has its descriptor.
    fn stop_listening(&self) {}

    /// Our address; none on a Unix socket.
    fn local_ip(&self) -> Option<SocketAddr>;

    /// The peer's address; none on a Unix socket.
    fn peer_ip(&self) -> Option<SocketAddr>;

    /// Who the peer is. On a real system that is what `tls` has established.
    #[inline]
    fn peer_identity<'a>(&'a self, tls: &'a dyn PeerIdentity) -> &'a dyn PeerIdentity {
        tls
    }
}

/// A clock with one timer.
pub trait Clock {
    /// The time since the clock was made.
    fn now(&self) -> Time;

    /// Sets the alarm, in place of an earlier one.
    ///
    /// # Errors
    /// Those of the system.
    fn wake_after(&mut self, nanos: u64) -> io::Result<()>;

    /// Stops an alarm that has gone off.
    fn acknowledge(&mut self);
}
