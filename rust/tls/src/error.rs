//! TLS errors, typed by cause and by the side at fault.

use std::fmt;

use rustls::{AlertDescription, CertificateError, PeerIncompatible, PeerMisbehaved};

/// Maximum length of an error's detail text, which is limited because it may quote the peer.
const DETAIL_BYTES_MAX: usize = 256;

/// The party that has to act on an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The peer presented or did something unacceptable.
    Peer,
    /// This node's certificates, key, trust or options need fixing.
    Configuration,
    /// The connection ended without `close_notify`.
    Closed,
    /// The caller misused the [`Filter`](crate::Filter).
    Local,
}

/// The cause of an error.
#[derive(Clone, Debug, PartialEq, Eq, strum::EnumIter)]
pub enum ErrorKind {
    /// A certificate does not chain to a trusted CA.
    UntrustedIssuer,
    /// A certificate is past its notAfter time.
    CertificateExpired,
    /// A certificate's notBefore time is in the future.
    CertificateNotYetValid,
    /// The server's certificate is not valid for the dialled host.
    NameMismatch,
    /// A certificate was revoked by its issuer.
    CertificateRevoked,
    /// A certificate's key usage or extended key usage does not allow its role.
    WrongKeyUsage,
    /// A certificate is older than X.509 version 3, so it has no extensions to restrict its use.
    CertificateVersion,
    /// A certificate is valid, but the identity rules reject its names.
    IdentityNotAllowed,
    /// The server requires a client certificate, and the client sent none.
    ClientCertificateRequired,
    /// The peer does not speak TLS at all.
    PlaintextPeer,
    /// The peer started a TLS handshake with a plaintext listener. This crate never sees such a
    /// connection, so only its callers create this error.
    TLSPeer,
    /// The two sides share no TLS version.
    ProtocolVersionRefused,
    /// The two sides share no application protocol.
    ALPNRefused,
    /// The handshake exceeded the caller's timeout, or the peer cancelled it.
    HandshakeTimeout,
    /// The two sides have no key exchange group, cipher suite or signature algorithm in common.
    NothingShared,
    /// The stream ended without `close_notify` (RFC 8446 section 6.1).
    Truncated,
    /// A certificate is malformed, weak or otherwise unacceptable.
    BadCertificate,
    /// A file or option cannot be used.
    Configuration {
        /// The file, or the option when its bytes were given directly.
        path: String,
        /// What is wrong, such as "is empty", worded to follow `path` in a sentence. A remedy may
        /// follow after a semicolon, and then replaces the generic one.
        reason: String,
    },
    /// The peer sent an alert that maps to no other kind. Holds the alert's code.
    PeerAlert(u8),
    /// The peer violated the TLS protocol, or offered no usable parameters.
    Protocol,
    /// More than [`EARLY_BYTES_MAX`](crate::EARLY_BYTES_MAX) of plaintext was queued during the
    /// handshake.
    EarlyBytesExceeded,
    /// The filter was used after it closed.
    Closed,
}

/// A connection or configuration error. `Display` gives cause and remedy in one sentence. It never
/// contains key material, and text from the peer is escaped and truncated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    /// Whether the error was received as an alert, not detected locally.
    from_peer: bool,
    detail: String,
    /// Advice on fixing this particular error, shown in place of the generic advice for its kind.
    remedy: Option<&'static str>,
    /// Whether a CA is at fault, which the generic description of the kind would not say.
    is_about_ca: bool,
}

impl Error {
    pub(crate) fn configuration(path: impl Into<String>, reason: impl Into<String>) -> Self {
        let (path, reason) = (path.into(), reason.into());
        ErrorKind::Configuration { path, reason }.into()
    }

    pub(crate) fn protocol(detail: impl fmt::Display) -> Self {
        Self::with_detail(ErrorKind::Protocol, detail)
    }

    pub(crate) fn with_detail(kind: ErrorKind, detail: impl fmt::Display) -> Self {
        Self {
            detail: printable(&detail.to_string()),
            ..kind.into()
        }
    }

    pub(crate) fn with_remedy(mut self, remedy: &'static str) -> Self {
        self.remedy = Some(remedy);
        self
    }

    pub(crate) fn about_ca(mut self) -> Self {
        self.is_about_ca = true;
        self
    }

    /// Replaces this error's description and remedy with those of `other`.
    pub(crate) fn with_details_of(self, other: Self) -> Self {
        Self {
            kind: self.kind,
            from_peer: self.from_peer,
            ..other
        }
    }

    /// The cause of the error, for matching.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// The party that has to act on the error. If the peer rejected our certificate or protocol
    /// with an alert, the fault is in our own configuration.
    pub fn fault(&self) -> Fault {
        match self.kind {
            ErrorKind::Configuration { .. } => Fault::Configuration,
            ErrorKind::Truncated => Fault::Closed,
            ErrorKind::Closed | ErrorKind::EarlyBytesExceeded => Fault::Local,
            ErrorKind::PeerAlert(_) => Fault::Peer,
            _ if self.from_peer => Fault::Configuration,
            _ => Fault::Peer,
        }
    }

    /// Whether the error was received from the peer as an alert, not detected locally.
    pub fn is_peer_alert(&self) -> bool {
        self.from_peer
    }

    /// A one-line description of the error, without the remedy.
    pub fn cause(&self) -> String {
        let mut cause = match &self.kind {
            ErrorKind::Configuration { path, reason } => format!("{path}: {reason}"),
            ErrorKind::PeerAlert(number) => format!("{} with TLS alert {number}", self.summary()),
            _ if self.from_peer => format!("the peer reports by alert: {}", self.summary()),
            _ => self.summary().to_owned(),
        };
        if !self.detail.is_empty() {
            cause = format!("{cause} ({})", self.detail);
        }
        cause
    }

    fn summary(&self) -> &'static str {
        match &self.kind {
            _ if self.is_about_ca => "certificate has an unfit CA",
            ErrorKind::UntrustedIssuer => "certificate is not signed by a trusted CA",
            // `certificate_expired` also covers "not yet valid" (RFC 8446 section 6.2).
            ErrorKind::CertificateExpired if self.from_peer => {
                "certificate is not valid at this time"
            }
            ErrorKind::CertificateExpired => "certificate has expired",
            ErrorKind::CertificateNotYetValid => "certificate is not valid yet",
            ErrorKind::NameMismatch => "certificate is for another name",
            ErrorKind::CertificateRevoked => "certificate was revoked",
            ErrorKind::WrongKeyUsage => "certificate is not for this use",
            ErrorKind::CertificateVersion => "certificate is not of X.509 version 3",
            ErrorKind::IdentityNotAllowed => "no name in the peer's certificate is allowed",
            ErrorKind::ClientCertificateRequired => "a certificate is required and none was given",
            ErrorKind::PlaintextPeer => "the peer does not speak TLS",
            ErrorKind::TLSPeer => "the peer speaks TLS where plaintext is expected",
            ErrorKind::ProtocolVersionRefused => "the two sides share no TLS version",
            ErrorKind::ALPNRefused => "the two sides share no application protocol",
            ErrorKind::NothingShared => {
                "the two sides share no key exchange group, cipher suite or signature algorithm"
            }
            // TLS has no timeout alert. We send `user_canceled` (RFC 8446 section 6.1), but other
            // peers may send it for other reasons.
            ErrorKind::HandshakeTimeout if self.from_peer => {
                "the TLS handshake was cancelled, probably after a timeout"
            }
            ErrorKind::HandshakeTimeout => "the TLS handshake took too long",
            ErrorKind::Truncated => "the connection ended without close_notify",
            ErrorKind::BadCertificate => "certificate is unacceptable",
            ErrorKind::Configuration { .. } => "TLS configuration is unusable",
            ErrorKind::PeerAlert(_) => "the peer aborted",
            ErrorKind::Protocol => "the peer violated the TLS protocol",
            ErrorKind::EarlyBytesExceeded => "too much was sent before the handshake ended",
            ErrorKind::Closed => "this side has already closed the TLS connection",
        }
    }

    /// Advice on how to fix the error.
    pub fn remedy(&self) -> &'static str {
        self.remedy.unwrap_or_else(|| self.kind.remedy())
    }
}

impl ErrorKind {
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            ErrorKind::UntrustedIssuer => {
                "add the issuing CA to the verifier's trust, and keep its entries (by default, chain)"
            }
            ErrorKind::CertificateExpired => "renew it or correct the clock",
            ErrorKind::CertificateNotYetValid => "correct the clock or wait",
            ErrorKind::NameMismatch => {
                "dial a name the certificate holds or add the name to its subject alternative names"
            }
            ErrorKind::CertificateRevoked => "issue a new certificate with a new key",
            ErrorKind::WrongKeyUsage => {
                "issue it with extended key usage serverAuth and clientAuth, \
                 and key usage digitalSignature"
            }
            ErrorKind::CertificateVersion => {
                "issue it with a subjectAltName extension (openssl x509 -req -extfile), \
                 which makes it version 3, or choose the profile grpcio or zeebe"
            }
            ErrorKind::IdentityNotAllowed => {
                "add one of its names to allowed_identities, or issue one for an allowed name"
            }
            ErrorKind::ClientCertificateRequired => {
                "give the dialer a certificate chain and private key"
            }
            ErrorKind::PlaintextPeer => "switch TLS on there or off here",
            ErrorKind::TLSPeer => "switch TLS off there or on here",
            ErrorKind::ProtocolVersionRefused => "let the peer speak TLS 1.3",
            ErrorKind::ALPNRefused => {
                "let both sides offer zt/1, or h2 for gRPC, also a proxy that ends TLS between them \
                 (in nginx: ssl_alpn zt/1); a REST client must switch to gRPC"
            }
            ErrorKind::NothingShared => {
                "add what the peer offers to groups (such as SECP384R1) or cipher_suites, \
                 and keep their entries (by default, X25519MLKEM768, X25519 and secp256r1, and all \
                 three suites), or use a certificate with an ECDSA P-256 key"
            }
            ErrorKind::HandshakeTimeout => "check the network, or raise the handshake timeout",
            ErrorKind::Truncated => "treat what was received as incomplete",
            ErrorKind::BadCertificate => "issue another certificate for this use",
            ErrorKind::Configuration { .. } => "correct it",
            ErrorKind::PeerAlert(_) => "check the peer's log",
            ErrorKind::Protocol => "check what listens at that address",
            ErrorKind::EarlyBytesExceeded => "wait until the connection is established",
            ErrorKind::Closed => "open a new connection",
        }
    }
}

impl From<ErrorKind> for Error {
    fn from(kind: ErrorKind) -> Self {
        Self {
            kind,
            from_peer: false,
            detail: String::new(),
            remedy: None,
            is_about_ca: false,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            ErrorKind::Configuration { reason, .. } if reason.contains("; ") => {
                f.write_str(&self.cause())
            }
            _ => write!(f, "{}; {}", self.cause(), self.remedy()),
        }
    }
}

impl std::error::Error for Error {}

impl From<rustls::Error> for Error {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::AlertReceived(alert) => Self::from_alert(alert),
            rustls::Error::InvalidCertificate(reason) => Self::from_certificate(&reason),
            rustls::Error::NoCertificatesPresented => ErrorKind::ClientCertificateRequired.into(),
            rustls::Error::NoApplicationProtocol => ErrorKind::ALPNRefused.into(),
            rustls::Error::PeerIncompatible(ref why) if is_version(why) => {
                ErrorKind::ProtocolVersionRefused.into()
            }
            rustls::Error::PeerIncompatible(PeerIncompatible::NoKxGroupsInCommon) => {
                nothing_shared("key exchange group")
            }
            rustls::Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon) => {
                nothing_shared("cipher suite")
            }
            rustls::Error::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon) => {
                nothing_shared("signature algorithm")
            }
            rustls::Error::PeerMisbehaved(PeerMisbehaved::SelectedUnofferedApplicationProtocol) => {
                ErrorKind::ALPNRefused.into()
            }
            rustls::Error::PeerMisbehaved(
                PeerMisbehaved::SelectedTls12UsingTls13VersionExtension,
            ) => ErrorKind::ProtocolVersionRefused.into(),
            other => Self::protocol(other),
        }
    }
}

impl Error {
    fn from_alert(alert: AlertDescription) -> Self {
        let kind = match alert {
            AlertDescription::UnknownCA => ErrorKind::UntrustedIssuer,
            AlertDescription::CertificateExpired => ErrorKind::CertificateExpired,
            AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
                ErrorKind::BadCertificate
            }
            AlertDescription::UnsupportedCertificate => ErrorKind::WrongKeyUsage,
            AlertDescription::CertificateRevoked => ErrorKind::CertificateRevoked,
            AlertDescription::AccessDenied => ErrorKind::IdentityNotAllowed,
            AlertDescription::CertificateRequired => ErrorKind::ClientCertificateRequired,
            AlertDescription::NoApplicationProtocol => ErrorKind::ALPNRefused,
            AlertDescription::HandshakeFailure => ErrorKind::NothingShared,
            AlertDescription::ProtocolVersion => ErrorKind::ProtocolVersionRefused,
            AlertDescription::UserCanceled => ErrorKind::HandshakeTimeout,
            other => ErrorKind::PeerAlert(u8::from(other)),
        };
        Self {
            from_peer: true,
            // This alert has many causes, and the certificate may be sound.
            remedy: (kind == ErrorKind::BadCertificate).then_some(
                "the peer has the exact cause, such as a name mismatch or a missing or expired \
                 revocation list: check its log",
            ),
            ..kind.into()
        }
    }

    fn from_certificate(reason: &CertificateError) -> Self {
        let kind = match reason {
            CertificateError::UnknownIssuer => return ErrorKind::UntrustedIssuer.into(),
            // Our own verifier checks the chain's signatures and reports its errors separately, so
            // this can only be the signature of the handshake's CertificateVerify message.
            CertificateError::BadSignature => {
                let detail = "the peer does not prove that it has the key";
                return Self::with_detail(ErrorKind::BadCertificate, detail);
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                ErrorKind::CertificateExpired
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                ErrorKind::CertificateNotYetValid
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                ErrorKind::NameMismatch
            }
            CertificateError::Other(other) => {
                return Self::with_detail(ErrorKind::BadCertificate, in_words(&other.0));
            }
            _ => return Self::with_detail(ErrorKind::BadCertificate, in_words(reason)),
        };
        Self::with_detail(kind, reason)
    }
}

fn nothing_shared(what: &str) -> Error {
    Error::with_detail(ErrorKind::NothingShared, format!("no {what} in common"))
}

/// Spells out the name of a library's error that has no text of its own, without its fields.
pub(crate) fn in_words(error: &impl fmt::Debug) -> String {
    let debug = format!("{error:?}");
    let name = debug.split(|c: char| !c.is_ascii_alphanumeric()).next();
    let mut words = String::new();
    for letter in name.unwrap_or_default().trim_end_matches("Context").chars() {
        if letter.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(letter.to_ascii_lowercase());
    }
    words
}

fn is_version(why: &PeerIncompatible) -> bool {
    matches!(
        why,
        PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig
            | PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
    )
}

/// Escapes and truncates text that may come from a peer, so that it is safe in one log line.
fn printable(text: &str) -> String {
    let is_plain = |c: &char| c.is_ascii_graphic() || *c == ' ';
    let mut line = String::new();
    for character in text.chars() {
        match Some(character).filter(is_plain) {
            Some(plain) => line.push(plain),
            None => line.extend(character.escape_default()),
        }
        if line.len() >= DETAIL_BYTES_MAX {
            line.truncate(DETAIL_BYTES_MAX);
            break;
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_alert_maps_to_its_error_kind() {
        let kind_of = |number: u8| {
            Error::from_alert(AlertDescription::from(number))
                .kind()
                .clone()
        };
        assert_eq!(kind_of(40), ErrorKind::NothingShared);
        assert_eq!(kind_of(42), ErrorKind::BadCertificate);
        assert_eq!(kind_of(43), ErrorKind::WrongKeyUsage);
        assert_eq!(kind_of(44), ErrorKind::CertificateRevoked);
        assert_eq!(kind_of(45), ErrorKind::CertificateExpired);
        assert_eq!(kind_of(46), ErrorKind::BadCertificate);
        assert_eq!(kind_of(48), ErrorKind::UntrustedIssuer);
        assert_eq!(kind_of(49), ErrorKind::IdentityNotAllowed);
        assert_eq!(kind_of(70), ErrorKind::ProtocolVersionRefused);
        assert_eq!(kind_of(90), ErrorKind::HandshakeTimeout);
        assert_eq!(kind_of(116), ErrorKind::ClientCertificateRequired);
        assert_eq!(kind_of(120), ErrorKind::ALPNRefused);
        for other in [10, 20, 22, 47, 50, 51, 71, 80, 109, 112, 255] {
            assert_eq!(kind_of(other), ErrorKind::PeerAlert(other));
        }
    }

    #[test]
    fn an_error_without_a_text_is_spelled_out_without_its_fields() {
        let error = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: vec![6, 9],
            supported_algorithms: Vec::new(),
        };
        let detail = Error::from_certificate(&error).detail;
        assert_eq!(detail, "unsupported signature algorithm");
    }

    #[test]
    fn text_from_the_peer_is_escaped_and_truncated() {
        let hostile = format!("a\n\u{1b}[31m\u{202e}{}", "x".repeat(1 << 20));
        let error = Error::protocol(hostile);
        assert!(error.detail.starts_with("a\\n\\u{1b}[31m\\u{202e}xxx"));
        assert_eq!(error.detail.len(), DETAIL_BYTES_MAX);
        assert!(!error.to_string().contains('\n'));
    }

    #[test]
    fn a_configuration_error_has_exactly_one_remedy() {
        let text = |reason| Error::configuration("key", reason).to_string();
        assert_eq!(text("is empty"), "key: is empty; correct it");
        assert_eq!(text("is open; chmod it"), "key: is open; chmod it");
    }

    #[test]
    fn party_at_fault_depends_on_which_side_rejected_the_certificate() {
        assert_eq!(Error::from(ErrorKind::UntrustedIssuer).fault(), Fault::Peer);
        let from_peer = Error::from_alert(AlertDescription::UnknownCA);
        assert_eq!(from_peer.fault(), Fault::Configuration);
        assert!(from_peer.is_peer_alert() && from_peer.to_string().starts_with("the peer reports"));
        assert_eq!(Error::from(ErrorKind::Truncated).fault(), Fault::Closed);
    }
}
