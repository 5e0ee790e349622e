//! Certificate checks in addition to those of a standard TLS handshake.
//!
//! A server's certificate may match an alias of the dialled host. An established connection's
//! certificates can be checked against the clock, against new CRLs and trust, and against the node
//! id and roles that the peer claims.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;

use crate::error::Error;
use crate::filter::{Filter, Stage};
use crate::material::Material;
use crate::session::presented_names;
use crate::verify::path::VerifiedIssuers;
use crate::verify::verifier_state;
use crate::x509::certificate::{Certificate, Presented, malformed};
use crate::x509::purpose::Purpose;

impl Filter {
    /// Also accepts a server certificate that is valid for `name`, an alias of the dialled host.
    #[must_use]
    pub fn known_as(mut self, name: &str) -> Self {
        self.known_as = Some(name.into());
        self
    }

    /// Checks the peer's certificate and its issuers against the CRLs of `material`, which may have
    /// been loaded after this connection's handshake. An expired CRL is no error here.
    ///
    /// # Errors
    /// [`ErrorKind::CertificateRevoked`](crate::ErrorKind::CertificateRevoked).
    pub fn check_revocation(&self, material: &Material) -> Result<(), Error> {
        let Some(([leaf, ..], issuers)) = self.verified_chain() else {
            return Ok(());
        };
        let leaf = Certificate::parse(leaf).ok_or_else(malformed)?;
        issuers.check(&leaf, &material.trust.crls)
    }

    /// Whether `material` has withdrawn its trust in the peer: the peer's pin or one of its CAs was
    /// removed from the files and bytes of `trust`, and its chain no longer verifies, or no longer
    /// authenticates it.
    ///
    /// Call it with each new material, because a CA that is added now may be removed later.
    pub fn is_distrusted_by(&mut self, material: &Material) -> bool {
        let Some(([leaf, presented @ ..], issuers)) = self.verified_chain() else {
            return false;
        };
        let (named, algorithms) = (&material.trust.anchors.named, &material.trust.algorithms);
        let anchor = issuers.ca.as_deref();
        let issuers = presented.iter().chain(&issuers.intermediates);
        let is_as_trusted = |again: VerifiedIssuers| !again.is_public || self.is_peer_public();
        let is_distrusted = (self.named_trust)
            .is_reduced_for(named, leaf, issuers, anchor, algorithms)
            && !self
                .verify_again(material, leaf, presented)
                .is_ok_and(is_as_trusted);
        if !is_distrusted {
            self.named_trust = named.clone();
        }
        is_distrusted
    }

    /// Verifies the peer as a new handshake would, except that its certificate may have expired.
    fn verify_again(
        &self,
        material: &Material,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<VerifiedIssuers, Error> {
        let leaf = Certificate::read(der)?;
        let presented = Presented {
            der,
            intermediates,
            purpose: match self.host {
                Some(_) => Purpose::Server,
                None => Purpose::Client,
            },
            now: material.now()?.min(leaf.not_after()),
            leaf,
        };
        verifier_state::set_alias(self.known_as.clone());
        material.verifier.verify(&presented, self.host.as_ref())
    }

    /// The chain that the peer has presented, and the issuers on its verified path.
    fn verified_chain(&self) -> Option<(&[CertificateDer<'static>], &VerifiedIssuers)> {
        let Stage::Open(connection) = &self.stage else {
            return None;
        };
        connection.peer_certificates().zip(self.issuers.as_ref())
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
        presented.is_some_and(|presented| !presented.is_empty()) && !self.is_peer_public()
    }

    /// Whether the peer stays unauthenticated, because its certificate is from a public CA.
    pub(super) fn is_peer_public(&self) -> bool {
        (self.issuers.as_ref()).is_some_and(|issuers| issuers.is_public)
    }
}
