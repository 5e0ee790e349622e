//! A CA in the trust store.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::CertificateDer;

use crate::x509::certificate::Certificate;
use crate::x509::signed::is_signed_by;

/// A trusted CA certificate.
#[derive(Debug)]
pub(crate) struct Ca {
    pub(crate) der: CertificateDer<'static>,
    pub(crate) certificate: Certificate,
    /// Whether this CA's certificate had expired at load time. If so, the trusted CAs that it
    /// issued become trust anchors themselves.
    pub(crate) has_expired: bool,
}

impl Ca {
    /// Whether this CA issued and signed `certificate`, whose encoding is `der`.
    pub(crate) fn issued(
        &self,
        der: &[u8],
        certificate: &Certificate,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> bool {
        certificate.names_issuer(&self.certificate)
            && is_signed_by(der, self.certificate.key(), algorithms)
    }

    /// Whether both have the same name and key, as a CA and its renewal do.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        let (own, theirs) = (&self.certificate, &other.certificate);
        own.key() == theirs.key() && own.subject_der() == theirs.subject_der()
    }
}
