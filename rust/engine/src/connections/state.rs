//! The states of a connection, and the reasons for which it closes.

use ztransport_proto::time::Time;

use crate::error::Failure;

/// A connection's lifecycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The TCP handshake is under way.
    Connecting,
    /// The TLS handshake is under way.
    Handshaking,
    /// The codec is running.
    Open,
    /// Closed as far as the layers above are concerned. Queued output is still written, and input
    /// is discarded until the peer closes too, so that no TCP reset destroys data that the peer has
    /// yet to read.
    Lingering,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadHalf {
    Open,
    /// The codec's buffers are full, so input is left in the socket.
    Paused,
    /// All input has been read.
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteHalf {
    Open,
    /// The socket has accepted no bytes since this time.
    Blocked(Time),
    /// Shut down by us, or broken. Reading continues.
    Closed,
}

/// The stage of a graceful shutdown. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shutdown {
    None,
    /// The peer sent GOAWAY first, so it is the side that closes.
    ByPeer,
    /// We have sent GOAWAY, and close when all running calls and streams have ended.
    Draining,
    /// Like `Draining`, and our own new calls are queued for the next connection.
    Fenced,
    /// Our calls are cancelled. We close when the peer has confirmed the last one-way messages.
    Flushing,
}

/// The reason for which a connection is closing. A failure overrides any other reason.
#[derive(Debug)]
pub(super) enum CloseReason {
    /// The connection is being replaced. The statistics count it under this label.
    Retired(&'static str),
    /// Calls that are still running on the connection fail with this error.
    Failed(Failure),
}

/// The trigger of a graceful shutdown.
#[derive(Debug)]
pub(crate) enum Graceful {
    /// The connection has reached its maximum age, or a newer one has replaced it.
    Replaced,
    /// The peer's certificate has expired.
    Expired { has_successor: bool },
    /// An authenticated peer has claimed the node id of this unauthenticated one.
    Displaced(Failure),
    /// The application has closed the peer.
    Closed,
}

/// The ways to close a connection immediately.
#[derive(Debug)]
pub(crate) enum Close {
    /// Queued output is still sent. The failure becomes the close reason unless one is already
    /// recorded.
    Finished(Option<Failure>),
    /// Our outstanding calls are cancelled at the peer, and queued output is still sent.
    Cancelled,
    /// The queued alert or fault is still sent.
    Refused(Failure),
    /// Nothing more is sent.
    Lost(Failure),
    /// An attempt to connect is no longer needed. The layers above are not notified.
    Unneeded,
}
