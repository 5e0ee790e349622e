//! Certificate checks in addition to those of a standard TLS handshake.
//!
//! A server's certificate may match an alias of the dialled host. An established connection's
//! certificates can be checked against the clock, against new CRLs, and against the node id and
//! roles that the peer claims.

use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::filter::{Filter, Stage};
use crate::material::Material;
use crate::session::presented_names;

impl Filter {
    /// Also accepts a server certificate that is valid for `name`, an alias of the dialled host.
    #[must_use]
    pub fn known_as(mut self, name: &str) -> Self {
        self.known_as = Some(name.into());
        self
    }

    /// Checks the peer's certificate and its issuers against the CRLs of `material`, which may have
    /// been loaded after this connection's handshake.
    ///
    /// # Errors
    /// [`ErrorKind::CertificateRevoked`](crate::ErrorKind::CertificateRevoked).
    pub fn check_revocation(&self, material: &Material) -> Result<(), Error> {
        let leaf = match &self.stage {
            Stage::Open(connection) => connection.peer_certificates().and_then(<[_]>::first),
            _ => None,
        };
        match (leaf, &self.issuers) {
            (Some(leaf), Some(issuers)) => material.check_revocation(leaf, issuers),
            _ => Ok(()),
        }
    }

    /// Whether the connection was created from this very instance of `material`, and not from one
    /// loaded earlier or later.
    pub fn is_made_with(&self, material: &Arc<Material>) -> bool {
        Arc::ptr_eq(&self.policy, &material.policy)
    }

    /// The time until the peer's certificate expires. `None` unless `close_at_expiry` is set and
    /// the peer is authenticated.
    pub fn expires_in(&self) -> Option<Duration> {
        if !self.policy.close_at_expiry {
            return None;
        }
        let end = self.session()?.certificate_not_after?;
        let now = self.policy.clock.current_time()?;
        Some(Duration::from_secs(end.saturating_sub(now.as_secs())))
    }

    /// Checks that the peer's certificate entitles it to the `node_id` and `roles` in its HELLO.
    ///
    /// # Errors
    /// [`ErrorKind::IdentityNotAllowed`](crate::ErrorKind::IdentityNotAllowed), listing the
    /// certificate's names.
    pub fn check_claim(&self, node_id: &str, roles: &[String]) -> Result<(), Error> {
        let names = match &self.stage {
            Stage::Open(connection) => presented_names(connection),
            _ => Vec::new(),
        };
        self.policy.claims.check(node_id, roles, &names)
    }

    /// Whether the handshake has authenticated the peer by a certificate.
    pub fn is_peer_authenticated(&self) -> bool {
        let presented = match &self.stage {
            Stage::Open(connection) if !self.is_handshaking() => connection.peer_certificates(),
            _ => None,
        };
        presented.is_some_and(|presented| !presented.is_empty())
    }
}
