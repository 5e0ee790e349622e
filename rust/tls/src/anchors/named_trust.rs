//! The part of the trust store that comes from files and bytes.
//!
//! Only a removal from this part ends open connections. The node's own chain and the system's store
//! change with each renewal or update, without anybody deciding to shut out a peer.

use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::CertificateDer;

use crate::anchors::ca::Ca;
use crate::x509::certificate::Certificate;

/// The pins and CAs that the user has named.
#[derive(Debug, Default)]
pub(crate) struct NamedTrust {
    pub(crate) pins: Vec<CertificateDer<'static>>,
    pub(crate) cas: Vec<Arc<Ca>>,
}

impl NamedTrust {
    /// Whether `later` lacks the pin of `leaf`, or a CA that has issued it or one of `issuers`.
    /// `anchor` is the CA at which the handshake has verified that chain.
    pub(crate) fn is_reduced_for<'a>(
        &self,
        later: &Self,
        leaf: &'a CertificateDer<'static>,
        issuers: impl Iterator<Item = &'a CertificateDer<'static>>,
        anchor: Option<&Ca>,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> bool {
        if self.pins == later.pins {
            return false;
        }
        let has_lost_issuer = |der: &CertificateDer<'_>| {
            Certificate::parse(der).is_some_and(|certificate| {
                // Signatures come last, because this runs on the event loop for every connection.
                let named =
                    (self.cas.iter()).filter(|ca| certificate.names_issuer(&ca.certificate));
                let mut removed =
                    named.filter(|ca| !later.cas.iter().any(|kept| kept.is_same_as(ca)));
                removed.any(|ca| {
                    anchor.is_some_and(|anchor| anchor.is_same_as(ca))
                        || ca.issued(der, &certificate, algorithms)
                })
            })
        };
        (self.pins.contains(leaf) && !later.pins.contains(leaf))
            || [leaf].into_iter().chain(issuers).any(has_lost_issuer)
    }
}
