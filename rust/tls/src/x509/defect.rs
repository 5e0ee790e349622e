//! What can be wrong with a single certificate. Handshakes, loading and `ztransport tls check` all
//! take their causes and remedies from here.

use std::fmt;

use crate::error::{Error, ErrorKind};
use crate::x509::purpose::Purpose;

const NEW_KEY: &str = "make a new key, such as ECDSA P-256, and issue a certificate for it";
pub(crate) const OTHER_CA: &str =
    "get a certificate from another CA, or have this CA's certificate corrected";
pub(crate) const OTHER_CA_KEY: &str = "get a certificate from a CA with an RSA key of 2048 bits or \
     more and the exponent 65537, an ECDSA key on the named curve P-256, P-384 or P-521, or an \
     Ed25519 key";
pub(crate) const SIGN_AGAIN: &str = "have it signed again with SHA-256, SHA-384 or SHA-512, and for \
     RSA-PSS with -sigopt rsa_pss_saltlen:digest";

/// A defect of one certificate. The profile decides whether it is refused. `Display` gives a clause
/// about the certificate, such as "it is malformed".
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    Malformed,
    Pkcs7,
    Before1970,
    LongSerial,
    OldVersion,
    /// Holds the description of the key.
    WeakKey(String),
    WeakSignature,
    /// Holds the start of the validity period, and the subject.
    NotYetValid(String),
    /// Holds the end of the validity period, and the subject.
    Expired(String),
    /// The extended key usage excludes this role.
    LacksRole(Purpose),
    NoExtendedKeyUsage,
    NoKeyUsage,
    LacksDigitalSignature,
    /// A leaf has CA:TRUE.
    LeafIsCa,
    /// A leaf's key may sign certificates or CRLs.
    LeafMayIssue,
    /// An issuer lacks CA:TRUE.
    IssuerIsNoCa,
    /// A trusted CA has the key of the node that verifies with it.
    IssuerHasOwnKey,
}

impl Defect {
    /// The name by which Python tells defects apart.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Malformed | Self::Pkcs7 | Self::Before1970 | Self::LongSerial => "unreadable",
            Self::OldVersion => "old_version",
            Self::WeakKey(_) => "weak_key",
            Self::WeakSignature => "weak_signature",
            Self::NotYetValid(_) => "not_yet_valid",
            Self::Expired(_) => "expired",
            Self::LacksRole(Purpose::Server) => "lacks_server_auth",
            Self::LacksRole(Purpose::Client) => "lacks_client_auth",
            Self::NoExtendedKeyUsage => "no_extended_key_usage",
            Self::NoKeyUsage => "no_key_usage",
            Self::LacksDigitalSignature => "lacks_digital_signature",
            Self::LeafIsCa => "leaf_is_ca",
            Self::LeafMayIssue => "leaf_may_issue",
            Self::IssuerIsNoCa => "issuer_is_no_ca",
            Self::IssuerHasOwnKey => "issuer_has_own_key",
        }
    }

    pub(crate) fn kind(&self) -> ErrorKind {
        match self {
            Self::Malformed
            | Self::Pkcs7
            | Self::Before1970
            | Self::LongSerial
            | Self::WeakKey(_)
            | Self::WeakSignature => ErrorKind::BadCertificate,
            Self::OldVersion => ErrorKind::CertificateVersion,
            Self::NotYetValid(_) => ErrorKind::CertificateNotYetValid,
            Self::Expired(_) => ErrorKind::CertificateExpired,
            Self::LacksRole(_)
            | Self::NoExtendedKeyUsage
            | Self::NoKeyUsage
            | Self::LacksDigitalSignature
            | Self::LeafIsCa
            | Self::LeafMayIssue => ErrorKind::WrongKeyUsage,
            Self::IssuerIsNoCa | Self::IssuerHasOwnKey => ErrorKind::UntrustedIssuer,
        }
    }

    /// What the owner of the certificate can do.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::Pkcs7 => {
                "save the bundle alone, and convert it with openssl pkcs7 -print_certs -in FILE, \
                 adding -inform DER if it is binary"
            }
            Self::Before1970 => "issue it again with a later start",
            Self::LongSerial => "issue it again with a shorter one",
            Self::WeakKey(_) => NEW_KEY,
            Self::WeakSignature => SIGN_AGAIN,
            Self::LeafIsCa => "issue a leaf without CA:TRUE from a separate CA",
            Self::LeafMayIssue => "issue it with only the key usage digitalSignature",
            Self::IssuerIsNoCa => {
                "issue that CA's certificate again with basicConstraints = critical, CA:TRUE"
            }
            Self::IssuerHasOwnKey => "give that node a key and a certificate of its own",
            _ => self.kind().remedy(),
        }
    }

    /// What the owner of a leaf can do if one of its CAs has this defect.
    pub(crate) fn remedy_for_ca(&self) -> &'static str {
        match self {
            Self::Malformed => "remove it",
            Self::WeakKey(_) => OTHER_CA_KEY,
            Self::OldVersion | Self::LacksRole(_) => OTHER_CA,
            _ => self.remedy(),
        }
    }

    /// The cause and the remedy, for a message about a file.
    pub(crate) fn explained(&self) -> String {
        format!("{self}; {}", self.remedy())
    }
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::WeakKey(text) | Self::NotYetValid(text) | Self::Expired(text) => text,
            Self::Malformed => "it is malformed",
            Self::Pkcs7 => "it is a PKCS#7 bundle (.p7b), which is not supported",
            Self::Before1970 => "its validity begins before 1970, which is not supported",
            Self::LongSerial => "its serial number has more than 20 bytes, which is not supported",
            Self::OldVersion => "it is not of X.509 version 3",
            Self::WeakSignature => "its signature uses SHA-1 or MD5",
            Self::LacksRole(Purpose::Server) => "its extended key usage lacks serverAuth",
            Self::LacksRole(Purpose::Client) => "its extended key usage lacks clientAuth",
            Self::NoExtendedKeyUsage => "it has no extended key usage",
            Self::NoKeyUsage => "it has no key usage",
            Self::LacksDigitalSignature => "its key usage lacks digitalSignature",
            Self::LeafIsCa => "it is a CA certificate (CA:TRUE)",
            Self::LeafMayIssue => "its key usage holds keyCertSign or cRLSign",
            Self::IssuerIsNoCa => "it lacks CA:TRUE",
            Self::IssuerHasOwnKey => "it has the verifier's own key",
        })
    }
}

impl From<Defect> for Error {
    fn from(defect: Defect) -> Self {
        match defect {
            Defect::OldVersion => defect.kind().into(), // the kind's summary says it all
            _ => Self::with_detail(defect.kind(), &defect).with_remedy(defect.remedy()),
        }
    }
}
