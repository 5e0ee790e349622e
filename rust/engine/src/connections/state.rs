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
    /// The protocol runs.
    Open,
    /// Closed for the layers above. Queued output is still written, and input is discarded until the
    /// peer closes too, so that no TCP reset destroys what it has yet to read.
    Lingering,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadHalf {
    Open,
    /// The codec is full: input waits in the socket.
    Paused,
    /// All input has been read.
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteHalf {
    Open,
    /// The socket has accepted nothing since then.
    Blocked(Time),
    /// Shut down by us, or broken. The read half goes on.
    Closed,
}

/// How far a graceful shutdown has come. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shutdown {
    None,
    /// The peer sent GOAWAY first, so it is the side that closes.
    ByPeer,
    /// We have sent GOAWAY, and close when everything that runs has ended.
    Draining,
    /// Also, our own new calls wait for the next connection.
    Fenced,
    /// Our calls are cancelled. We close when the peer has confirmed the last one-way messages.
    Flushing,
}

/// Why a connection is closing. A failure replaces any other reason.
#[derive(Debug)]
pub(super) enum CloseReason {
    /// It is being replaced, and is counted under this label.
    Retired(&'static str),
    /// Whatever still runs on it fails with this.
    Failed(Failure),
}

/// What starts a graceful shutdown.
#[derive(Debug)]
pub(crate) enum Graceful {
    /// It has reached its maximum age, or a newer connection has taken its place.
    Replaced,
    /// The peer's certificate has expired.
    Expired { has_successor: bool },
    /// An authenticated peer has claimed the node id of this unauthenticated one.
    Displaced(Failure),
    /// The user has closed the peer.
    Closed,
}

/// How a connection is closed at once.
#[derive(Debug)]
pub(crate) enum Close {
    /// Queued output is still sent. The failure is the reason unless there is an earlier one.
    Finished(Option<Failure>),
    /// The same, after cancelling our calls at the peer.
    Cancelled,
    /// The queued alert or fault is still sent.
    Refused(Failure),
    /// Nothing more is sent.
    Lost(Failure),
    /// An attempt to connect is no longer needed. The layers above are not notified.
    Unneeded,
}
