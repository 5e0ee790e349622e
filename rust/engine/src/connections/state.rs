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
    /// The transport is ready, and the protocol's codec handles input and output.
    Open,
    /// The connection has been reported as closed, but its socket is still open. Queued output is
    /// written, and input is discarded until the peer closes too, so that no TCP reset destroys
    /// data that the peer has yet to read.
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
    /// This side has shut down the socket for writing, or a write has failed. Reading continues.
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
    /// As `Draining`, but we also start no new calls on this connection: they are queued for the
    /// next one, or refused. Our GOAWAY may still be deferred.
    Fenced,
    /// We have cancelled our calls, and close the connection when the peer has confirmed all our
    /// one-way messages.
    Flushing,
}

/// What a connection has been used for. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    Unknown,
    /// It has carried gossip, and the peer has sent nothing else.
    Gossip,
    /// The peer has sent a request, a one-way message or a stream.
    Calls,
}

/// The state of gossip on a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Gossip {
    /// The number by which the peer's messages refer to the gossip subject, once the peer has
    /// announced it.
    pub(crate) subject: Option<u16>,
    /// Whether either side has dialled the connection only for gossip (W-98).
    pub(crate) is_exclusive: bool,
    /// Whether the peer has sent a GOAWAY that invites no new connection.
    pub(crate) is_peer_draining: bool,
    /// Whether `PeerEvent::GossipIgnored` has been reported.
    pub(crate) is_reported: bool,
}

/// The reason for which a connection is closing. A failure overrides any other reason.
#[derive(Debug)]
pub(super) enum CloseReason {
    /// The connection is being replaced by a new one. The string is the close reason under which
    /// the node's statistics count it.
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
    Expired,
    /// The peer's pin or CA was removed from the trust store.
    TrustRemoved,
    /// The connection has reached its maximum age, and its successor was refused.
    Distrusted,
    /// Gossip has dialled the connection, and no longer needs it.
    Unused,
    /// The node has drained, except for a call on this connection whose handler waited for that.
    Drained,
    /// The peer on this connection is unauthenticated, and another peer has authenticated with the
    /// same node id.
    Displaced(Failure),
    /// The application has closed the peer.
    Closed,
}

/// The ways to close a connection immediately.
#[derive(Debug)]
pub(crate) enum Close {
    /// Closes normally, and still sends the queued output. The failure, if given, is reported as
    /// the cause unless an earlier one is recorded.
    Finished(Option<Failure>),
    /// Closes after cancelling our outstanding calls at the peer, and still sends the queued
    /// output.
    Cancelled,
    /// Closes because of a protocol or TLS error, and still sends the queued fault or TLS alert
    /// that explains the error to the peer.
    Refused(Failure),
    /// Closes a broken or timed-out connection without sending anything more.
    Lost(Failure),
    /// Closes a connection attempt that is no longer needed, without reporting
    /// `ConnectionEvent::Ended`.
    Unneeded,
}
