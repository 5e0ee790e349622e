//! The labels under which a node counts its closed connections.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use strum::{IntoEnumIterator, VariantArray};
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

/// Every key that `NodeStatistics::closed` can have, so that metrics can begin at 0.
pub static CLOSE_REASONS: LazyLock<BTreeSet<&'static str>> = LazyLock::new(|| {
    // `FailureKind::iter` skips the kinds whose label is in their field.
    let kinds = FailureKind::iter().chain(Tls::iter().map(FailureKind::Tls));
    let violations = Reason::VARIANTS.iter();
    let violations = violations.map(|&reason| Failure::protocol(&Error::new(reason, "")));
    let failures = kinds.map(|kind| Failure::new(kind, "")).chain(violations);
    let reasons = failures.map(|failure| failure.reason());
    reasons.chain(LABELS.iter().copied()).collect()
});
