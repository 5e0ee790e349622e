//! The X.509 fields that rustls does not expose (RFC 5280).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use x509_cert::TbsCertificate;
use x509_cert::certificate::Version;
use x509_cert::der::asn1::{AnyRef, ObjectIdentifier};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::{Decode, Encode, Error as DerError, Reader, Tag, Tagged};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName,
};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

use crate::error::Error;
use crate::x509::defect::Defect;
use crate::x509::distinguished_name;
use crate::x509::purpose::Purpose;
use crate::x509::unreadable;

/// A parsed certificate.
#[derive(Debug)]
pub(crate) struct Certificate {
    parsed: x509_cert::Certificate,
    /// The subject alternative names; `None` without that extension.
    names: Option<Vec<Name>>,
}

impl Certificate {
    /// Parses a DER certificate. Returns `None` if it is malformed. That includes a malformed
    /// subjectAltName, which could hide a name that `allowed_identities` denies.
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let parsed = x509_cert::Certificate::from_der(der).ok()?;
        let names = parsed.tbs_certificate().get_extension::<Names>().ok()?;
        Some(Self {
            names: names.map(|(_, names)| names.0),
            parsed,
        })
    }

    /// Parses a DER certificate, or explains why that fails.
    pub(crate) fn read(der: &[u8]) -> Result<Self, Error> {
        Self::parse(der).ok_or_else(|| unreadable::defect(der).map_or_else(malformed, Error::from))
    }

    fn fields(&self) -> &TbsCertificate {
        self.parsed.tbs_certificate()
    }

    pub(crate) fn is_version_3(&self) -> bool {
        self.fields().version() == Version::V3
    }

    /// Whether the basicConstraints extension has CA:TRUE.
    pub(crate) fn has_ca_flag(&self) -> bool {
        let constraints = self.fields().get_extension::<BasicConstraints>();
        matches!(constraints, Ok(Some((_, constraints))) if constraints.ca)
    }

    /// Whether this is a CA certificate: version 3 with basicConstraints CA:TRUE.
    pub(crate) fn is_ca(&self) -> bool {
        self.has_ca_flag() && self.is_version_3()
    }

    /// The pathLenConstraint, if any: the maximum number of intermediate CAs below this one.
    pub(crate) fn path_length(&self) -> Option<usize> {
        let constraints = self.fields().get_extension::<BasicConstraints>().ok()??;
        constraints.1.path_len_constraint.map(usize::from)
    }

    /// The last second of the validity period (notAfter).
    pub(crate) fn not_after(&self) -> UnixTime {
        UnixTime::since_unix_epoch(self.fields().validity().not_after.to_unix_duration())
    }

    pub(crate) fn not_before(&self) -> UnixTime {
        UnixTime::since_unix_epoch(self.fields().validity().not_before.to_unix_duration())
    }

    /// Fails unless `time` is within the validity period, both ends included.
    pub(crate) fn check_validity(&self, time: UnixTime) -> Result<(), Error> {
        self.validity_defect(time)
            .map_or(Ok(()), |defect| Err(defect.into()))
    }

    pub(crate) fn validity_defect(&self, time: UnixTime) -> Option<Defect> {
        let validity = self.fields().validity();
        if time < self.not_before() {
            let detail = format!(
                "from {}, issued for {}",
                validity.not_before,
                self.subject()
            );
            return Some(Defect::NotYetValid(detail));
        }
        let detail = || format!("at {}, issued for {}", validity.not_after, self.subject());
        (time > self.not_after()).then(|| Defect::Expired(detail()))
    }

    /// Whether the extended key usage includes `purpose`; `None` if the extension is absent. A
    /// malformed extension allows no purpose.
    pub(crate) fn allows(&self, purpose: Purpose) -> Option<bool> {
        match self.fields().get_extension::<ExtendedKeyUsage>() {
            Ok(None) => None,
            Ok(Some((_, usages))) => Some(usages.0.contains(&purpose.usage())),
            Err(_) => Some(false),
        }
    }

    /// The keyUsage extension; `None` if it is absent. A malformed extension allows no usage.
    pub(crate) fn key_usage(&self) -> Option<KeyUsage> {
        match self.fields().get_extension::<KeyUsage>() {
            Ok(usage) => usage.map(|(_, usage)| usage),
            Err(_) => Some(KeyUsage(Default::default())),
        }
    }

    /// Whether keyUsage is absent or includes keyCertSign (RFC 5280 section 6.1.4 (n)).
    pub(crate) fn may_sign_certificates(&self) -> bool {
        self.key_usage().is_none_or(|usage| usage.key_cert_sign())
    }

    /// Whether keyUsage is absent or includes cRLSign (RFC 5280 section 6.3.3 (f)).
    pub(crate) fn may_sign_crls(&self) -> bool {
        self.key_usage().is_none_or(|usage| usage.crl_sign())
    }

    /// The value of an extension in DER.
    pub(crate) fn extension(&self, id: ObjectIdentifier) -> Option<&[u8]> {
        let mut extensions = self.fields().extensions()?.iter();
        Some(
            extensions
                .find(|extension| extension.extn_id == id)?
                .extn_value
                .as_bytes(),
        )
    }

    /// The subject's distinguished name as text (RFC 4514).
    pub(crate) fn subject(&self) -> String {
        self.fields().subject().to_string()
    }

    /// The issuer's distinguished name as text (RFC 4514).
    pub(crate) fn issuer(&self) -> String {
        self.fields().issuer().to_string()
    }

    /// Whether this certificate's issuer name is the subject of `other`. No signature is checked.
    pub(crate) fn names_issuer(&self, other: &Self) -> bool {
        self.fields().issuer() == other.fields().subject()
    }

    /// Whether issuer and subject are the same name.
    pub(crate) fn is_self_issued(&self) -> bool {
        self.names_issuer(self)
    }

    /// Whether the certificate's subject is the distinguished name `name`, in any encoding.
    pub(crate) fn is_named(&self, name: &x509_cert::name::Name) -> bool {
        distinguished_name::is_same(self.fields().subject(), name)
    }

    /// Whether the certificate's subject is `name`, in the same encoding.
    pub(crate) fn is_named_exactly(&self, name: &x509_cert::name::Name) -> bool {
        self.fields().subject() == name
    }

    /// Whether the certificate's issuer is the distinguished name `name`, in any encoding.
    pub(crate) fn has_issuer(&self, name: &x509_cert::name::Name) -> bool {
        distinguished_name::is_same(self.fields().issuer(), name)
    }

    /// The subject name in DER.
    pub(crate) fn subject_der(&self) -> Vec<u8> {
        self.fields().subject().to_der().unwrap_or_default()
    }

    /// The subject name in DER without its outer tag and length, the form in which webpki gives
    /// names.
    pub(crate) fn subject_content(&self) -> Vec<u8> {
        content(&self.subject_der())
    }

    /// The issuer name in DER without its outer tag and length.
    pub(crate) fn issuer_content(&self) -> Vec<u8> {
        content(&self.fields().issuer().to_der().unwrap_or_default())
    }

    pub(crate) fn serial(&self) -> &[u8] {
        self.fields().serial_number().as_bytes()
    }

    pub(crate) fn key(&self) -> &SubjectPublicKeyInfoOwned {
        self.fields().subject_public_key_info()
    }

    /// The SubjectPublicKeyInfo in DER.
    pub(crate) fn key_der(&self) -> SubjectPublicKeyInfoDer<'static> {
        self.key().to_der().unwrap_or_default().into()
    }

    pub(crate) fn signature_algorithm(&self) -> ObjectIdentifier {
        self.parsed.signature_algorithm().oid
    }

    /// The DNS names, URIs and addresses among the subject alternative names.
    pub(crate) fn names(&self) -> &[Name] {
        self.names.as_deref().unwrap_or_default()
    }

    /// Whether the subject alternative names include an email address, which `names` omits.
    pub(crate) fn has_email_address(&self) -> bool {
        let names = self.fields().get_extension::<SubjectAltName>();
        let is_mail = |name: &GeneralName| matches!(name, GeneralName::Rfc822Name(_));
        matches!(names, Ok(Some((_, names))) if names.0.iter().any(is_mail))
    }

    /// The OIDs of the extensions that are marked critical.
    pub(crate) fn critical(&self) -> impl Iterator<Item = ObjectIdentifier> {
        let extensions = self.fields().extensions().into_iter().flatten();
        extensions
            .filter(|extension| extension.critical)
            .map(|extension| extension.extn_id)
    }

    /// The base names of all permitted and excluded subtrees in the nameConstraints extension.
    pub(crate) fn constrained_names(&self) -> Vec<GeneralName> {
        let Ok(Some((_, limits))) = self.fields().get_extension::<NameConstraints>() else {
            return Vec::new();
        };
        let all = [limits.permitted_subtrees, limits.excluded_subtrees];
        all.into_iter()
            .flatten()
            .flatten()
            .map(|subtree| subtree.base)
            .collect()
    }

    /// Whether the subjectAltName extension is present, even if empty.
    pub(crate) fn has_names(&self) -> bool {
        self.names.is_some()
    }
}

/// The certificate chain that a peer presents, with the TLS role and the time to verify it for.
pub(crate) struct Presented<'a> {
    pub(crate) der: &'a CertificateDer<'a>,
    pub(crate) leaf: Certificate,
    pub(crate) intermediates: &'a [CertificateDer<'a>],
    pub(crate) purpose: Purpose,
    pub(crate) now: UnixTime,
}

pub(crate) fn malformed() -> Error {
    Defect::Malformed.into()
}

/// The certificate's subject as text for error messages. Also works on some certificates that
/// [`Certificate::parse`] rejects.
pub(crate) fn subject_of(der: &CertificateDer<'_>) -> Option<String> {
    let anchor = webpki::anchor_from_trusted_cert(der).ok()?;
    let name = AnyRef::new(Tag::Sequence, &anchor.subject).ok()?;
    name.decode_as::<x509_cert::name::Name>()
        .ok()
        .map(|name| name.to_string())
}

/// The content octets of a DER element, without tag and length.
fn content(der: &[u8]) -> Vec<u8> {
    let any = AnyRef::from_der(der);
    any.map(|any| any.value().to_vec()).unwrap_or_default()
}

/// A certificate's subject alternative names. Each is parsed separately, so one name of an unknown
/// kind or encoding does not hide the others.
struct Names(Vec<Name>);

impl AssociatedOid for Names {
    const OID: ObjectIdentifier = SubjectAltName::OID;
}

impl<'a> Decode<'a> for Names {
    type Error = DerError;

    fn decode<R: Reader<'a>>(reader: &mut R) -> Result<Self, DerError> {
        reader.sequence(|inner| {
            let mut names = Vec::new();
            while !inner.is_finished() {
                names.extend(Name::read(AnyRef::decode(inner)?));
            }
            Ok(Self(names))
        })
    }
}

/// One subject alternative name, as text. Bytes that are not printable ASCII are escaped, so
/// different names never have the same text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    /// A dNSName entry.
    Dns(String),
    /// A uniformResourceIdentifier entry.
    Uri(String),
    /// An iPAddress entry, in canonical text form.
    Ip(String),
}

impl Name {
    /// Decodes a GeneralName. Returns `None` for kinds that are not used as identities.
    fn read(name: AnyRef<'_>) -> Option<Self> {
        let Tag::ContextSpecific { number, .. } = name.tag() else {
            return None;
        };
        let text = || name.value().escape_ascii().to_string();
        match number.value() {
            2 => Some(Self::Dns(text())),
            6 => Some(Self::Uri(text())),
            7 => address(name.value()).map(Self::Ip),
            _ => None,
        }
    }

    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Dns(text) | Self::Uri(text) | Self::Ip(text) => text,
        }
    }
}

/// Joins `names` with commas for an error message.
pub(crate) fn listed(names: &[Name]) -> String {
    match names {
        [] => "none".to_owned(),
        names => names.iter().map(Name::text).collect::<Vec<_>>().join(", "),
    }
}

fn address(octets: &[u8]) -> Option<String> {
    let v4 = <[u8; 4]>::try_from(octets).map(|octets| IpAddr::V4(Ipv4Addr::from(octets)));
    let v6 = <[u8; 16]>::try_from(octets).map(|octets| IpAddr::V6(Ipv6Addr::from(octets)));
    v4.or(v6).ok().map(|address| address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf() -> Vec<u8> {
        let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        params.key_usages = vec![rcgen::KeyUsagePurpose::DigitalSignature];
        let key = rcgen::KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().der().to_vec()
    }

    fn read_everything(der: &[u8]) -> Option<String> {
        let leaf = Certificate::parse(der)?;
        let flags = [leaf.is_ca(), leaf.has_names(), leaf.is_version_3()];
        let usages = (leaf.allows(Purpose::Client), leaf.key_usage());
        let dates = (leaf.not_after(), leaf.check_validity(leaf.not_before()));
        let who = (
            leaf.subject(),
            leaf.issuer(),
            leaf.issuer_content(),
            leaf.serial(),
        );
        let key = (leaf.key_der(), crate::x509::weakness::of_key(leaf.key()));
        Some(format!(
            "{flags:?} {usages:?} {dates:?} {who:?} {key:?} {:?}",
            leaf.names()
        ))
    }

    #[test]
    fn parsing_corrupted_certificates_never_panics() {
        let der = leaf();
        assert!(read_everything(&der).is_some());
        for length in 0..der.len() {
            assert!(read_everything(&der[..length]).is_none());
        }
        for index in 0..der.len() {
            for flip in [0x01, 0x20, 0x80, 0xff] {
                let mut damaged = der.clone();
                damaged[index] ^= flip;
                read_everything(&damaged);
            }
        }
    }
}
