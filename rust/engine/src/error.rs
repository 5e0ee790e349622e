//! Errors of peers, listeners and calls.

use std::fmt;

use ztransport_proto::error as proto;
use ztransport_proto::event::SendError;
use ztransport_tls as tls;

/// The kind of a [`Failure`]: one variant for each thing a caller handles differently.
#[derive(Clone, Debug, PartialEq, Eq, strum::EnumIter)]
#[non_exhaustive]
pub enum FailureKind {
    /// The address is in use, or this user may not bind it.
    AddressInUse,
    /// This side closed the peer or the node.
    Closed,
    /// A setting or argument is invalid.
    Configuration,
    /// No connection could be made: refused, unreachable, unknown host or timed out.
    ConnectFailed,
    /// An established connection ended while calls were still running on it.
    ConnectionLost,
    /// The deadline of a call passed while it waited for a connection or for credit.
    DeadlineExceeded,
    /// The TLS handshake or the exchange of HELLO did not finish in time.
    HandshakeTimeout,
    /// A limit was reached. The string is its name, such as `connections_max`.
    #[strum(disabled)]
    Limit(&'static str),
    /// The connection was closed because a message had stopped arriving, at this side or at the
    /// peer. The string is the close reason.
    #[strum(disabled)]
    MessageStalled(&'static str),
    /// A system call failed with this errno.
    Os(i32),
    /// Nothing was received from the peer within the liveness timeout.
    PeerSilent,
    /// The peer violated the protocol. The string is a stable name for the violation.
    #[strum(disabled)]
    Protocol(&'static str),
    /// The peer is shutting down.
    ShuttingDown,
    /// The peer left our output unread for longer than `write_stall_ms`.
    SlowConsumer,
    /// TLS failed.
    #[strum(disabled)]
    Tls(tls::ErrorKind),
    /// The peer's protocol lacks the requested feature.
    Unsupported,
    /// The peer uses TLS, and this side is configured for plaintext.
    TlsPeer,
    /// The peer belongs to another cluster.
    WrongCluster,
}

/// A failure, with its peer, cause and remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    kind: FailureKind,
    peer: Option<Box<str>>,
    cause: Box<str>,
    remedy: &'static str,
    errno: Option<i32>,
    is_replacement: bool,
}

impl Failure {
    /// Creates a failure with a human-readable cause.
    pub fn new(kind: FailureKind, cause: impl Into<String>) -> Failure {
        Failure {
            kind,
            peer: None,
            cause: cause.into().into(),
            remedy: "",
            errno: None,
            is_replacement: false,
        }
    }

    /// Attaches advice on how to fix the failure.
    pub(crate) fn with_remedy(self, remedy: &'static str) -> Failure {
        Failure { remedy, ..self }
    }

    /// Attaches a description of the peer, unless the failure already has one.
    pub(crate) fn at(self, peer: impl FnOnce() -> String) -> Failure {
        let peer = self.peer.or_else(|| Some(peer().into()));
        Failure { peer, ..self }
    }

    pub(crate) fn os(what: &str, error: &std::io::Error) -> Failure {
        let kind = match error.kind() {
            std::io::ErrorKind::AddrInUse | std::io::ErrorKind::PermissionDenied => {
                FailureKind::AddressInUse
            }
            _ => FailureKind::Os(error.raw_os_error().unwrap_or(0)),
        };
        Failure {
            errno: error.raw_os_error(),
            ..Failure::new(kind, format!("{what}: {error}"))
        }
    }

    /// Builds the failure for an address that cannot be bound. Any errno other than "in use" or
    /// "permission denied" counts as a configuration error.
    pub(crate) fn listening(address: &str, error: &std::io::Error) -> Failure {
        let remedy = match error.kind() {
            std::io::ErrorKind::AddrInUse => {
                "stop the program that listens there, or choose another port"
            }
            std::io::ErrorKind::PermissionDenied => "choose a port or path that this user may bind",
            _ => "choose an address of this machine",
        };
        let failure =
            Failure::os(&format!("cannot listen on {address}"), error).with_remedy(remedy);
        match failure.kind {
            FailureKind::Os(_) => Failure {
                kind: FailureKind::Configuration,
                ..failure
            },
            _ => failure,
        }
    }

    /// Builds the failure for a TCP or Unix connection that could not be opened.
    pub(crate) fn unreachable(address: &str, error: &std::io::Error) -> Failure {
        let cause = format!("cannot be reached: {error}");
        Failure::new(FailureKind::ConnectFailed, cause)
            .at(|| address.to_owned())
            .with_remedy("check the address and that the peer runs")
    }

    pub(crate) fn closed() -> Failure {
        Failure::new(FailureKind::Closed, "this side closed the connection")
    }

    pub(crate) fn draining() -> Failure {
        Failure::new(FailureKind::ShuttingDown, "this node is draining")
    }

    /// Builds the failure for a connection that the peer retires while it keeps serving.
    pub(crate) fn replaced() -> Failure {
        let cause = "the peer is replacing the connection";
        Failure {
            is_replacement: true,
            remedy: "running calls must end within its retire_timeout_ms",
            ..Failure::new(FailureKind::ShuttingDown, cause)
        }
    }

    /// Whether the peer has retired the connection, and expects a successor.
    #[must_use]
    pub fn is_replacement(&self) -> bool {
        self.is_replacement
    }

    pub(crate) fn is_connection_lost(&self) -> bool {
        self.kind == FailureKind::ConnectionLost
    }

    /// Whether one side's TLS settings do not admit the other.
    pub(crate) fn is_tls(&self) -> bool {
        matches!(self.kind, FailureKind::Tls(_) | FailureKind::TlsPeer)
    }

    pub(crate) fn tls(error: &tls::Error) -> Failure {
        let kind = match error.kind() {
            tls::ErrorKind::Truncated => FailureKind::ConnectionLost,
            tls::ErrorKind::HandshakeTimeout => FailureKind::HandshakeTimeout,
            kind => FailureKind::Tls(kind.clone()),
        };
        Failure::new(kind, error.cause()).with_remedy(error.remedy())
    }

    pub(crate) fn protocol(error: &proto::Error) -> Failure {
        let kind = match error.reason() {
            "wrong_cluster" => FailureKind::WrongCluster,
            "identity_not_allowed" => FailureKind::Tls(tls::ErrorKind::IdentityNotAllowed),
            "silent" => FailureKind::PeerSilent,
            "no_hello" => FailureKind::HandshakeTimeout,
            "truncated" => FailureKind::ConnectionLost,
            "shutting_down" => FailureKind::ShuttingDown,
            "bad_version" => FailureKind::Tls(tls::ErrorKind::ProtocolVersionRefused),
            reason if error.is_inside_message() => FailureKind::MessageStalled(reason),
            reason => FailureKind::Protocol(reason),
        };
        Failure::new(kind, error.cause()).with_remedy(error.remedy())
    }

    /// Returns the kind of failure, for callers to match on.
    #[must_use]
    pub fn kind(&self) -> &FailureKind {
        &self.kind
    }

    /// Returns the peer involved: its address, and its node id if it has sent one.
    #[must_use]
    pub fn peer(&self) -> Option<&str> {
        self.peer.as_deref()
    }

    /// Returns a one-line description of the cause.
    #[must_use]
    pub fn cause(&self) -> &str {
        &self.cause
    }

    /// Returns advice on how to fix the failure; empty if there is none.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        self.remedy
    }

    /// The system's error number, if a system call has failed on this side.
    #[must_use]
    pub fn errno(&self) -> Option<i32> {
        self.errno
    }

    /// A short stable name, used for counters by reason.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match &self.kind {
            FailureKind::AddressInUse => "address_in_use",
            FailureKind::Closed => "closed",
            FailureKind::Configuration => "configuration",
            FailureKind::ConnectFailed => "connect_failed",
            FailureKind::ConnectionLost => "connection_lost",
            FailureKind::DeadlineExceeded => "deadline_exceeded",
            FailureKind::HandshakeTimeout => "handshake_timeout",
            FailureKind::Limit(name)
            | FailureKind::MessageStalled(name)
            | FailureKind::Protocol(name) => name,
            FailureKind::Os(_) => "os",
            FailureKind::PeerSilent => "peer_silent",
            FailureKind::ShuttingDown => "shutting_down",
            FailureKind::SlowConsumer => "slow_consumer",
            FailureKind::Tls(kind) => tls_reason(kind),
            FailureKind::TlsPeer => "tls_peer",
            FailureKind::Unsupported => "unsupported",
            FailureKind::WrongCluster => "wrong_cluster",
        }
    }
}

#[deny(clippy::wildcard_enum_match_arm)]
fn tls_reason(kind: &tls::ErrorKind) -> &'static str {
    match kind {
        tls::ErrorKind::UntrustedIssuer => "untrusted_issuer",
        tls::ErrorKind::CertificateExpired => "certificate_expired",
        tls::ErrorKind::CertificateNotYetValid => "certificate_not_yet_valid",
        tls::ErrorKind::NameMismatch => "name_mismatch",
        tls::ErrorKind::CertificateRevoked => "certificate_revoked",
        tls::ErrorKind::WrongKeyUsage => "wrong_key_usage",
        tls::ErrorKind::CertificateVersion => "certificate_version",
        tls::ErrorKind::IdentityNotAllowed => "identity_not_allowed",
        tls::ErrorKind::ClientCertificateRequired => "no_client_certificate",
        tls::ErrorKind::PlaintextPeer => "not_tls",
        tls::ErrorKind::ProtocolVersionRefused => "bad_version",
        tls::ErrorKind::ALPNRefused => "alpn_refused",
        tls::ErrorKind::BadCertificate => "bad_certificate",
        tls::ErrorKind::PeerAlert(_) => "tls_alert",
        tls::ErrorKind::TLSPeer
        | tls::ErrorKind::HandshakeTimeout
        | tls::ErrorKind::NothingShared
        | tls::ErrorKind::Truncated
        | tls::ErrorKind::Configuration { .. }
        | tls::ErrorKind::Protocol
        | tls::ErrorKind::EarlyBytesExceeded
        | tls::ErrorKind::Closed => "tls_protocol",
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(peer) = &self.peer {
            write!(formatter, "{peer}: ")?;
        }
        formatter.write_str(&self.cause)?;
        match self.remedy {
            "" => Ok(()),
            remedy => write!(formatter, "; {remedy}"),
        }
    }
}

impl std::error::Error for Failure {}

/// The reason for which a command was refused. A refused command has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The peer is shutting down, or its connection is ending without a successor.
    Draining,
    /// This node is draining, and has no work left that could need a new call.
    NodeDraining,
    /// A limit is reached. The string is its name, such as `pending_calls_max`.
    Limit(&'static str),
    /// The peer has been closed or removed, or belongs to another engine.
    NoPeer,
    /// The message exceeds the peer's size limit.
    Oversize {
        /// The largest message that the peer accepts, in bytes.
        limit: u64,
    },
    /// The request or stream id is not open: it already has a reply, or its connection has ended.
    Unknown,
    /// The peer's protocol lacks the requested feature, which the string describes.
    Unsupported(&'static str),
    /// There is no flow-control credit, buffer space or connection at present. Retry after an event
    /// reports new credit or a new connection.
    WouldBlock,
}

impl From<SendError> for Refusal {
    fn from(error: SendError) -> Refusal {
        match error {
            SendError::NoCredit
            | SendError::NoShare
            | SendError::WouldBlock
            | SendError::GoingAway
            | SendError::Closed => Refusal::WouldBlock,
            SendError::Unknown => Refusal::Unknown,
            SendError::Oversize { limit } => Refusal::Oversize {
                limit: limit.into(),
            },
            SendError::Unsupported(text) => Refusal::Unsupported(text),
            SendError::BadMetadata => Refusal::Limit("metadata_bytes_max"),
            SendError::Limit(name) => Refusal::Limit(name),
        }
    }
}
