//! The names under which errors are counted. They match the Python exceptions where one exists.

use ztransport_engine::{FailureKind, Refusal};
use ztransport_proto::fault::FaultCode;

/// The error name for a failed call or connection.
pub(crate) fn failure(kind: &FailureKind) -> &'static str {
    match kind {
        FailureKind::AddressInUse | FailureKind::Configuration => "ConfigurationError",
        FailureKind::Closed => "Closed",
        FailureKind::ConnectFailed => CONNECT_FAILED,
        FailureKind::ConnectionLost | FailureKind::PeerSilent | FailureKind::SlowConsumer => {
            "ConnectionLost"
        }
        FailureKind::DeadlineExceeded => "DeadlineExceeded",
        FailureKind::HandshakeTimeout => "HandshakeTimeout",
        FailureKind::Limit(_) => "LimitExceeded",
        FailureKind::Protocol(_) => "ProtocolError",
        FailureKind::ShuttingDown => "ShuttingDown",
        FailureKind::Tls(_) => TLS,
        FailureKind::TlsPeer => "TLSPeer",
        FailureKind::WrongCluster => "WrongCluster",
        _ => "Error",
    }
}

/// The error name for a fault that the peer sent in place of a reply.
pub(crate) fn fault(code: FaultCode) -> &'static str {
    match code {
        FaultCode::NoHandler => "NoHandler",
        FaultCode::NotAuthorized => "NotAuthorized",
        FaultCode::DeadlineExceeded => "DeadlineExceeded",
        FaultCode::Overloaded => "Overloaded",
        FaultCode::ShuttingDown => "ShuttingDown",
        FaultCode::Protocol | FaultCode::VersionRefused => "ProtocolError",
        FaultCode::WrongCluster => "WrongCluster",
        FaultCode::Limit => "LimitExceeded",
        FaultCode::Unavailable => "ConnectionLost",
        FaultCode::Rejected(_) => "Rejected",
        FaultCode::HandlerFailure
        | FaultCode::Cancelled
        | FaultCode::Aborted
        | FaultCode::Other(_) => "HandlerFailure",
    }
}

/// The gRPC status names from code 1 on, and whether each is the service's own reply, as opposed to
/// a failure of the infrastructure. The benchmark's `record/statuses.py` has the same list.
const STATUSES: [(&str, bool); 16] = [
    ("CANCELLED", false),
    ("UNKNOWN", false),
    ("INVALID_ARGUMENT", true),
    ("DEADLINE_EXCEEDED", false),
    ("NOT_FOUND", true),
    ("ALREADY_EXISTS", true),
    ("PERMISSION_DENIED", false),
    ("RESOURCE_EXHAUSTED", true),
    ("FAILED_PRECONDITION", true),
    ("ABORTED", true),
    ("OUT_OF_RANGE", true),
    ("UNIMPLEMENTED", false),
    ("INTERNAL", false),
    ("UNAVAILABLE", false),
    ("DATA_LOSS", true),
    ("UNAUTHENTICATED", false),
];

/// Returns the name of the gRPC status that an error reply carries, if any, and whether that status
/// comes from the service itself rather than the infrastructure. An undefined code is `UNKNOWN`.
pub(crate) fn status(code: FaultCode) -> Option<(&'static str, bool)> {
    let FaultCode::Rejected(wire) = code else {
        return None;
    };
    let index = wire.wrapping_sub(FaultCode::REJECTED_MIN + 1);
    Some(*STATUSES.get(usize::from(index)).unwrap_or(&STATUSES[1]))
}

/// The error name for a send that the engine refused.
pub(crate) fn refusal(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::Draining | Refusal::NodeDraining => "ShuttingDown",
        Refusal::Limit(_) | Refusal::Oversize { .. } => "LimitExceeded",
        Refusal::NoPeer | Refusal::Unknown => "ConnectionLost",
        Refusal::WouldBlock => "WouldBlock",
        _ => "Error",
    }
}

/// The error name for a connection that could not be opened.
pub(crate) const CONNECT_FAILED: &str = "ConnectFailed";
/// The error name for a failed TLS handshake or record.
pub(crate) const TLS: &str = "TLSError";
/// The error name for a connection that closed without an error while it was still in use.
pub(crate) const LOST: &str = "ConnectionLost";
/// The error name for a peer that sent GOAWAY or ended a subscription.
pub(crate) const GOING_AWAY: &str = "ShuttingDown";
/// The error name for a request that got no reply before its deadline.
pub(crate) const EXPIRED: &str = "DeadlineExceeded";
/// The error name for an echo reply whose length differs from its request's, and for an HTTP
/// reply that is malformed or too large.
pub(crate) const WRONG_REPLY: &str = "WrongReply";
/// The error name for a scheduled operation that was still unsent when the measurement ended.
pub(crate) const UNSENT: &str = "Unsent";
/// The error name for an operation that was sent, but had neither completed nor failed when the
/// measurement ended.
pub(crate) const NO_REPLY: &str = "Unanswered";
/// The errors of operations that are offered faster than the server handles them.
pub(crate) const OVERLOAD: [&str; 4] = [UNSENT, NO_REPLY, EXPIRED, "Overloaded"];
