//! The engine's interface to the system: sockets, a poller, a clock and a random seed.
//!
//! [`System`] is the real implementation. The simulator provides another, and so
//! runs the production engine.

mod idle;
mod reactor;
mod send_queue;
mod socket_file;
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
pub(crate) use socket_file::SocketFile;
pub(crate) use system::{entropy, wall_clock_ms};

/// Identifies a descriptor that is registered with the poller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A connection: its slab index, and a serial number that distinguishes it from earlier
    /// connections at that index.
    Connection(u32, u32),
    /// A listening socket.
    Listener(u32),
    /// The clock's timer.
    Timer,
    /// The eventfd with which a gossip thread wakes the event loop, with the slab index of its
    /// node.
    Gossip(u32),
}

impl Source {
    /// The bits of a connection's serial number that fit into the poller's event data. Serial
    /// numbers wrap at this value.
    pub const SERIAL_MASK: u32 = (1 << 30) - 1;
}

/// A readiness event from the poller.
#[derive(Clone, Copy, Debug)]
pub struct Ready {
    /// The source that is ready.
    pub source: Source,
    /// Whether reading or accepting would not block.
    pub readable: bool,
    /// Whether writing would not block, or a non-blocking connect has finished.
    pub writable: bool,
    /// Whether the socket has an error or has hung up, so that writing is impossible. This is
    /// reported regardless of the registered interest.
    pub broken: bool,
    /// Whether the end of the input has arrived, possibly behind unread bytes.
    pub ended: bool,
}

/// The system that an engine runs on. Its poller is level-triggered: a source is reported for as
/// long as it is ready.
pub trait Os {
    /// A stream socket.
    type Socket: Socket;
    /// The clock.
    type Clock: Clock;

    /// Creates the clock. The poller reports its timer as [`Source::Timer`].
    ///
    /// # Errors
    /// The timer cannot be created or registered.
    fn clock(&self) -> io::Result<Self::Clock>;

    /// Returns a random number other than 0: the seed of an engine's jitter, or a node's instance.
    fn seed(&self) -> u64;

    /// Starts a non-blocking connect. The socket becomes writable when it has succeeded or failed.
    ///
    /// # Errors
    /// The socket cannot be created, or the connect fails immediately.
    fn connect(&self, address: &SockAddr) -> io::Result<Self::Socket>;

    /// Listens on an address.
    ///
    /// # Errors
    /// The socket cannot be created or bound.
    fn listen(&self, address: &SockAddr) -> io::Result<Self::Socket>;

    /// Listens on an address that other sockets may share (`SO_REUSEPORT`).
    ///
    /// # Errors
    /// The socket cannot be created or bound; `Unsupported` by default.
    fn listen_shared(&self, _address: &SockAddr) -> io::Result<Self::Socket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Registers a socket with the poller for reading, and also for writing if `writable`.
    ///
    /// # Errors
    /// The poller cannot register another socket.
    fn add(&self, socket: &Self::Socket, source: Source, writable: bool) -> io::Result<()>;

    /// Changes the poller's interest in a registered socket.
    ///
    /// # Errors
    /// The socket is not registered.
    fn watch(
        &self,
        socket: &Self::Socket,
        source: Source,
        readable: bool,
        writable: bool,
    ) -> io::Result<()>;

    /// Removes a socket from the poller.
    fn remove(&self, socket: &Self::Socket);

    /// Appends the pending readiness events to `ready`, without blocking.
    ///
    /// # Errors
    /// The poller has failed.
    fn wait(&self, ready: &mut Vec<Ready>) -> io::Result<()>;

    /// Registers the descriptor with which a gossip thread wakes the event loop. That thread and
    /// its UDP socket always use the real system.
    ///
    /// # Errors
    /// `Unsupported` in a simulated system.
    fn add_notifier(&self, _notifier: BorrowedFd<'_>, _source: Source) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Removes a gossip thread's notifier from the poller.
    fn remove_notifier(&self, _notifier: BorrowedFd<'_>) {}
}

/// The peer's identity as verified below the protocol: by TLS, or by a simulator in its place.
pub trait PeerIdentity {
    /// Whether the connection is plaintext, so that nothing identifies the peer.
    fn is_plain(&self) -> bool;

    /// Whether the peer has presented a certificate and proven that it has the key.
    fn is_authenticated(&self) -> bool;

    /// Whether ALPN selected `zt/1`; `None` in plaintext.
    fn is_alpn_agreed(&self) -> Option<bool>;

    /// Returns the time until the peer's certificate expires; `None` unless the TLS settings end
    /// connections at that time.
    fn expires_in(&self) -> Option<Duration>;

    /// Checks that the certificate, if there is one, allows this node id and these roles.
    ///
    /// # Errors
    /// The certificate names another identity.
    fn check_claim(&self, node_id: &str, roles: &[String]) -> Result<(), Failure>;
}

/// A connected, connecting or listening stream socket that never blocks.
pub trait Socket: io::Write + Sized {
    /// Accepts one connection, and returns it with its source address (`None` on a Unix socket).
    ///
    /// # Errors
    /// `WouldBlock` if none is waiting, or the error of `accept`.
    fn accept(&self) -> io::Result<(Self, Option<IpAddr>)>;

    /// Sets the options of a TCP connection, with `dead_after` as its `TCP_USER_TIMEOUT`, or zero
    /// for none. Does nothing on a Unix socket.
    ///
    /// # Errors
    /// The error of `setsockopt`.
    fn set_options(&self, dead_after: Duration) -> io::Result<()>;

    /// Returns the result of a non-blocking connect.
    ///
    /// # Errors
    /// `WouldBlock` if it must be called again later, or the reason for which the connect failed.
    fn connected(&self) -> io::Result<()>;

    /// Reserves `capacity` bytes in `into`, and reads into its spare capacity. Returns the number
    /// of bytes read, or 0 at EOF.
    ///
    /// # Errors
    /// `WouldBlock` if nothing has arrived, or the error of `read`.
    fn read(&self, into: &mut Vec<u8>, capacity: usize) -> io::Result<usize>;

    /// Whether unread bytes are waiting. An implementation that cannot check returns `false`.
    fn has_input(&self) -> bool {
        false
    }

    /// Returns the event that the poller would report for this socket, if it is watched as `source`
    /// with this interest.
    fn ready(&self, source: Source, reads: bool, writes: bool) -> Option<Ready>;

    /// Returns [`Ready::ended`] for each of `sockets`, without disturbing the poller's order. An
    /// implementation that cannot check returns nothing.
    fn have_ended(_sockets: &[&Self]) -> Vec<bool> {
        Vec::new()
    }

    /// Whether the kernel still holds bytes that it has not sent. If so, the socket is not
    /// writable until it has. An implementation that cannot check returns `false`.
    fn has_unsent(&self) -> bool {
        false
    }

    /// Returns the written bytes that have not reached the peer's machine yet. That takes several
    /// system calls. An implementation that cannot check returns 0.
    fn unacknowledged_bytes(&self) -> u64 {
        0
    }

    /// Makes closing the socket send a TCP reset and free the unsent bytes immediately. For a peer
    /// that does not read, the kernel would otherwise keep them for minutes.
    fn reset_on_close(&self);

    /// Shuts down the write half, which sends FIN.
    fn shutdown_write(&self);

    /// Stops a listener, even if a forked child still has its descriptor open.
    fn stop_listening(&self) {}

    /// Returns the local address; `None` on a Unix socket.
    fn local_ip(&self) -> Option<SocketAddr>;

    /// Returns the peer's address; `None` on a Unix socket.
    fn peer_ip(&self) -> Option<SocketAddr>;

    /// Returns the peer's verified identity. On a real system that is `tls`; a simulator
    /// substitutes its own.
    #[inline]
    fn peer_identity<'a>(&'a self, tls: &'a dyn PeerIdentity) -> &'a dyn PeerIdentity {
        tls
    }
}

/// A clock with one timer.
pub trait Clock {
    /// Returns the time since the clock was created.
    fn now(&self) -> Time;

    /// Whether a few milliseconds may have passed since the last call. It is much cheaper than
    /// [`now`](Clock::now).
    fn has_ticked(&mut self) -> bool {
        true
    }

    /// Sets the timer to fire after `nanos`, replacing any earlier setting.
    ///
    /// # Errors
    /// The timer cannot be set.
    fn wake_after(&mut self, nanos: u64) -> io::Result<()>;

    /// Clears a timer that has fired, so that the poller stops reporting it.
    fn acknowledge(&mut self);
}
