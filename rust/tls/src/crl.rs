//! Parses and validates one certificate revocation list (RFC 5280 section 5).

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::UnixTime;
use webpki::{CertRevocationList, OwnedCertRevocationList};
use x509_cert::crl::CertificateList;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_AUTHORITY_KEY_IDENTIFIER, ID_CE_ISSUING_DISTRIBUTION_POINT,
};
use x509_cert::name::Name;
use x509_cert::spki::SubjectPublicKeyInfoOwned;
use x509_cert::time::Time;

use crate::anchors::Anchors;
use crate::certificate::Certificate;
use crate::signed::is_signed_by;

const MALFORMED: &str =
    "holds a list that is malformed or of version 1; openssl ca writes version 2 with crlnumber";

#[derive(Debug)]
pub(crate) struct Crl {
    pub(crate) der: Vec<u8>,
    pub(crate) content: CertRevocationList<'static>,
    /// The file that the CRL was read from, or the option if bytes were given.
    pub(crate) file: String,
    pub(crate) issuer: String,
    pub(crate) this_update: Time,
    pub(crate) next_update: Time,
    signer: Signer,
    /// The issuing distribution point, which limits the CRL to some of its CA's certificates.
    scope: Option<Vec<u8>>,
}

/// The CA that signed a CRL. Its name is not enough, because a renewed CA keeps the old name.
#[derive(Debug, PartialEq)]
enum Signer {
    /// The public key of a trusted CA.
    Known(SubjectPublicKeyInfoOwned),
    /// An issuer outside the trust store, such as an intermediate. The CRL's signature is verified
    /// once a peer presents that issuer.
    Unknown { key_identifier: Option<Vec<u8>> },
}

impl Crl {
    /// Parses a CRL, which may have expired. The error is worded to follow the file's name.
    pub(crate) fn parse(
        der: Vec<u8>,
        file: &str,
        anchors: &Anchors,
        algorithms: &WebPkiSupportedAlgorithms,
        is_own: bool,
    ) -> Result<Self, String> {
        let parsed: CertificateList = CertificateList::from_der(&der).map_err(|_| MALFORMED)?;
        let fields = &parsed.tbs_cert_list;
        let next_update = (fields.next_update).ok_or("holds a list without a nextUpdate time")?;
        let content = OwnedCertRevocationList::from_der(&der)
            .map_err(|error| format!("holds a list that cannot be used ({error})"))?;
        let extension = |id| {
            let mut all = fields.crl_extensions.iter().flatten();
            let found = all.find(|one| one.extn_id == id)?;
            Some(found.extn_value.as_bytes().to_vec())
        };
        let signer = match trusted_signer(&der, &fields.issuer, anchors, algorithms, is_own)? {
            Some(ca) => Signer::Known(ca.key().clone()),
            None => Signer::Unknown {
                key_identifier: extension(ID_CE_AUTHORITY_KEY_IDENTIFIER),
            },
        };
        Ok(Self {
            der,
            content: content.into(),
            file: file.to_owned(),
            issuer: fields.issuer.to_string(),
            this_update: fields.this_update,
            next_update,
            signer,
            scope: extension(ID_CE_ISSUING_DISTRIBUTION_POINT),
        })
    }

    pub(crate) fn has_expired(&self, now: UnixTime) -> bool {
        self.next_update.to_unix_duration().as_secs() <= now.as_secs()
    }

    pub(crate) fn is_scoped(&self) -> bool {
        self.scope.is_some()
    }

    pub(crate) fn is_issued_by(
        &self,
        issuer: &Certificate,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> bool {
        self.content.issuer() == issuer.subject_content()
            && match &self.signer {
                Signer::Known(key) => key == issuer.key(),
                Signer::Unknown { .. } => is_signed_by(&self.der, issuer.key(), algorithms),
            }
    }

    /// Whether `serial` is on the CRL. webpki compares encoded serial numbers, which may have a
    /// leading zero byte to stay positive, so both forms are tried.
    pub(crate) fn lists(&self, serial: &[u8]) -> bool {
        let found = |serial: &[u8]| !matches!(self.content.find_serial(serial), Ok(None));
        found(serial) || found(&[&[0], serial].concat())
    }

    /// Whether both CRLs cover the same certificates, so that the newer one succeeds the older.
    pub(crate) fn has_coverage_of(&self, other: &Self) -> bool {
        self.content.issuer() == other.content.issuer()
            && self.signer == other.signer
            && self.scope == other.scope
    }

    /// Whether this CRL can take the place of `other` without lifting a revocation.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let lists_all = |parsed: CertificateList| {
            let mut entries = parsed.tbs_cert_list.revoked_certificates.iter().flatten();
            entries.all(|entry| self.lists(entry.serial_number.as_bytes()))
        };
        self.has_coverage_of(other) && CertificateList::from_der(&other.der).is_ok_and(lists_all)
    }
}

/// The trusted CA that signed a CRL, if any. A CRL that is not the node's own was configured for
/// another trust store, whose CAs may have the same names.
fn trusted_signer<'a>(
    der: &[u8],
    issuer: &'a Name,
    anchors: &'a Anchors,
    algorithms: &WebPkiSupportedAlgorithms,
    is_own: bool,
) -> Result<Option<&'a Certificate>, String> {
    let mut named = anchors.cas_named(issuer).peekable();
    let is_expected = is_own && named.peek().is_some();
    match named.find(|ca| is_signed_by(der, ca.key(), algorithms)) {
        None if is_expected => Err(format!("holds a list that {issuer} did not sign")),
        Some(ca) if ca.key_usage().is_some_and(|usage| !usage.crl_sign()) => Err(format!(
            "holds a list of {issuer}, whose key usage lacks cRLSign"
        )),
        signer => Ok(signer),
    }
}
