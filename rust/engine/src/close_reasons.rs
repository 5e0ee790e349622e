//! The labels under which a node counts its closed connections.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use ztransport_proto::error::{Error, Reason};
use ztransport_tls::ErrorKind as Tls;

use crate::error::{Failure, FailureKind};

macro_rules! labels {
    ($($name:ident = $text:literal,)*) => {
        $(pub(crate) const $name: &str = $text;)*
        const LABELS: &[&str] = &[$($name),*];
    };
}

// The limits that close a connection, and the ends that are no `Failure`.
labels! {
    ACCEPT_PAUSED = "accept_paused",
    ACCEPT_SKIPPED = "accept_skipped",
    CLOSED_IN_ORDER = "closed_in_order",
    CONNECTION_AGE = "connection_age",
    CONNECTIONS_MAX = "connections_max",
    HANDSHAKES_MAX = "handshakes_max",
    HANDSHAKES_PER_SOURCE_MAX = "handshakes_per_source_max",
    PEERS_MAX = "peers_max",
    TRUST_REMOVED = "trust_removed",
}

/// The other failures that close a connection, besides those of TLS and of the protocols.
const FAILURES: [FailureKind; 13] = [
    FailureKind::AddressInUse,
    FailureKind::Closed,
    FailureKind::Configuration,
    FailureKind::ConnectFailed,
    FailureKind::ConnectionLost,
    FailureKind::DeadlineExceeded,
    FailureKind::HandshakeTimeout,
    FailureKind::Os(0),
    FailureKind::PeerSilent,
    FailureKind::ShuttingDown,
    FailureKind::SlowConsumer,
    FailureKind::TlsPeer,
    FailureKind::Unsupported,
];

/// The errors of TLS that each have a label of their own, and one for all others.
const TLS_FAILURES: [Tls; 15] = [
    Tls::ALPNRefused,
    Tls::BadCertificate,
    Tls::CertificateExpired,
    Tls::CertificateNotYetValid,
    Tls::CertificateRevoked,
    Tls::CertificateVersion,
    Tls::ClientCertificateRequired,
    Tls::IdentityNotAllowed,
    Tls::NameMismatch,
    Tls::PeerAlert(0),
    Tls::PlaintextPeer,
    Tls::ProtocolVersionRefused,
    Tls::UntrustedIssuer,
    Tls::WrongKeyUsage,
    Tls::Protocol,
];

/// Every key that `NodeStatistics::closed` can have, so that metrics can begin at 0.
pub static CLOSE_REASONS: LazyLock<BTreeSet<&'static str>> = LazyLock::new(|| {
    let kinds = FAILURES
        .into_iter()
        .chain(TLS_FAILURES.map(FailureKind::Tls));
    let violations = Reason::ALL.map(|reason| Failure::protocol(&Error::new(reason, "")));
    let failures = kinds.map(|kind| Failure::new(kind, "")).chain(violations);
    let reasons = failures.map(|failure| failure.reason());
    reasons.chain(LABELS.iter().copied()).collect()
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tls_handshake_error_has_its_own_close_reason() {
        let failures = TLS_FAILURES.map(|kind| Failure::new(FailureKind::Tls(kind), ""));
        let reasons: BTreeSet<_> = failures.iter().map(Failure::reason).collect();
        assert_eq!(reasons.len(), failures.len());
    }
}
