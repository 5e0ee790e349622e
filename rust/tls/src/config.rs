//! TLS options: the sources of certificates, key and trust, and the policy.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::pki_types::TrustAnchor;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use zeroize::{Zeroize, Zeroizing};

/// The ALPN identifier of ZT/1 (RFC 7301).
pub const ALPN_PROTOCOL: &[u8] = b"zt/1";

/// The ALPN identifier of HTTP/2 (RFC 9113 section 3.2).
pub const ALPN_HTTP2: &[u8] = b"h2";

/// The ALPN identifier of HTTP/1.1 (RFC 7301 section 6).
pub const ALPN_HTTP1: &[u8] = b"http/1.1";

/// Largest certificate, key or trust source accepted, in bytes. A full public CA bundle is a
/// quarter of this.
pub const SOURCE_BYTES_MAX: usize = 1 << 20;

/// Largest source of CRLs accepted, in bytes. That is about a million entries.
pub(crate) const CRL_BYTES_MAX: usize = 64 << 20;

/// Maximum number of certificates in a chain, including the leaf.
pub const CHAIN_CERTIFICATES_MAX: usize = 16;

/// Maximum number of intermediates with the same subject in a chain. Each could have issued the
/// others, so the number of certification paths to try grows factorially.
pub const CHAIN_NAMESAKES_MAX: usize = 3;

/// Default number of records encrypted under one traffic key before a KeyUpdate.
pub const REKEY_RECORDS_DEFAULT: u64 = 1 << 23;

/// Upper limit of [`Options::rekey_records`]. RFC 8446 section 5.5 allows 2^24.5 records per
/// AES-GCM key.
pub const REKEY_RECORDS_MAX: u64 = 1 << 24;

const _: () = assert!(REKEY_RECORDS_DEFAULT < REKEY_RECORDS_MAX);

/// A source of certificates, keys or CRLs. PEM, DER and PKCS#12 are detected from the content.
#[derive(Clone)]
pub enum Source {
    /// A regular file, read when the material is loaded. Unless it has CRLs, its limit is
    /// [`SOURCE_BYTES_MAX`].
    Path(PathBuf),
    /// The content in memory, zeroized when dropped.
    Bytes(Vec<u8>),
}

impl Drop for Source {
    fn drop(&mut self) {
        if let Self::Bytes(bytes) = self {
            bytes.zeroize();
        }
    }
}

impl fmt::Debug for Source {
    /// Shows only the path or the length, because the bytes may be a private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => f.debug_tuple("Path").field(path).finish(),
            Self::Bytes(bytes) => write!(f, "Bytes({} bytes)", bytes.len()),
        }
    }
}

/// A password that is zeroized when dropped and hidden from `Debug`.
#[derive(Clone)]
pub struct Password(Zeroizing<Vec<u8>>);

impl Password {
    /// Takes ownership of `bytes`, leaving no copy.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(hidden)")
    }
}

/// A set of certificates to verify peers against.
#[derive(Clone, Debug)]
pub enum TrustSource {
    /// The certificates of this node's own chains.
    Chain,
    /// The chain that the same program presents elsewhere. Like a change of [`Chain`](Self::Chain),
    /// its renewal ends no connection.
    InheritedChain(Source),
    /// The operating system's CA store.
    System,
    /// The certificates in a file or in memory.
    Source(Source),
}

/// The rules that a certificate must meet in addition to chaining to a trusted CA.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// Requires X.509 version 3 and strong keys and signatures. An extended key usage, if present,
    /// must allow the peer's TLS role. Most tools issue such certificates.
    #[default]
    Standard,
    /// All rules of `Standard`, and a leaf must also have an extended key usage for its TLS role
    /// and the key usage digitalSignature. [`TrustSource::Chain`] is not allowed.
    Strict,
    /// Compatible with a Zeebe cluster: also accepts version 1 leaves issued directly by a trusted
    /// CA, and verifies the host name only if the certificate has subject alternative names.
    Zeebe,
    /// Requires an X.509-SVID with exactly one SPIFFE id, in this node's trust domain unless
    /// `allowed_identities` has an allow pattern. Host names are not verified.
    Spiffe,
    /// Compatible with grpcio: also accepts version 1 leaves issued directly by a trusted CA, and
    /// version 1 roots. Defects of the node's own certificate are only warnings, since its peers
    /// verify it.
    Grpcio,
}

/// Whether a server requests client certificates (mutual TLS).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// No client certificate is requested.
    #[default]
    None,
    /// A client may send no certificate, but one that it sends must be valid.
    Optional,
    /// A client without a valid certificate is rejected.
    Required,
}

/// The application protocols that one connection offers or accepts through ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alpn {
    /// Only the protocol `zt/1`, unless the options `require_alpn` or `accept_absent_alpn` also
    /// admit peers without ALPN.
    Expected,
    /// For protocols that predate ALPN: a client offers none, and a server accepts `zt/1` or no
    /// offer.
    MayBeAbsent,
    /// A server accepts `zt/1` or `h2`.
    OrHttp2,
    /// A server accepts clients that offer `zt/1` or `h2`, and clients without ALPN.
    Any,
    /// A client offers only `h2`. It does not require the server to select it, because the HTTP/2
    /// preface detects other protocols.
    Http2,
    /// A server accepts only clients that offer `http/1.1`, and clients without ALPN.
    Http1,
    /// A server accepts every client, and selects `zt/1` if that is offered. This is for a proxy
    /// that relays bytes of any protocol.
    Unchecked,
}

impl Alpn {
    pub(crate) fn may_be_absent(self) -> bool {
        matches!(self, Self::MayBeAbsent | Self::Any | Self::Http1)
    }

    pub(crate) fn accepts_http2(self) -> bool {
        matches!(self, Self::OrHttp2 | Self::Any)
    }
}

/// The settings from which a [`Material`](crate::Material) is loaded.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's certificate chain, leaf first. Required to accept connections.
    pub certificate_chain: Option<Source>,
    /// The private key of `certificate_chain`: PKCS#8, PKCS#1 or SEC1, or a PKCS#12 store, whose
    /// certificates serve as the chain if no other is given.
    pub private_key: Option<Source>,
    /// Additional server chains, each with its key, selected by SNI. A client gets the first chain
    /// that is valid for its server name, or else `certificate_chain`.
    pub other_certificates: Vec<(Source, Source)>,
    /// A separate chain for client authentication, since public CAs issue only server certificates.
    /// May be omitted if `client_private_key` is a PKCS#12 store that contains it.
    pub client_certificate_chain: Option<Source>,
    /// The private key for `client_certificate_chain`.
    pub client_private_key: Option<Source>,
    /// The password of encrypted PKCS#8 keys and PKCS#12 stores.
    pub private_key_password: Option<Password>,
    /// The rules that certificates must meet in addition to chaining to a trusted CA.
    pub profile: Profile,
    /// Glob patterns for the peer's subject alternative names. One name must match an allow
    /// pattern, if there are any, and none may match a deny pattern, which starts with `!`. `*`
    /// matches within a DNS label or a URI's path segment, and `**` matches anything. With any
    /// pattern, a server requires client certificates.
    pub allowed_identities: Vec<String>,
    /// Restricts the node ids that peers may claim. Each pair is a node id and a glob that a name
    /// in that node's certificate must match. The id `*` is the fallback entry, and `{node_id}` in
    /// a glob expands to the claimed id. If the list is not empty, a node without an entry is
    /// rejected, and a server requires client certificates.
    pub node_identities: Vec<(String, String)>,
    /// Pairs of a role and a glob that a name in the certificate must match for a peer to claim the
    /// role. The role `*` is the fallback entry, and `{role}` and `{node_id}` in a glob expand to
    /// the claimed values. If the list is empty, any role may be claimed, unless `node_identities`
    /// is set: then none may.
    pub role_identities: Vec<(String, String)>,
    /// Certificate revocation lists. If any is given, a certificate whose issuer has no CRL here is
    /// rejected.
    pub revocation_lists: Vec<Source>,
    /// CRLs that were configured for another trust store. Each applies to the CA that signed it,
    /// but they do not make a CRL mandatory for other CAs.
    pub inherited_revocation_lists: Vec<Source>,
    /// The clock against which validity periods are checked.
    pub clock: Arc<dyn TimeProvider>,
    /// The CAs and pinned certificates that peers are verified against. Default: this node's own
    /// chain.
    pub trust: Vec<TrustSource>,
    /// The roots of public CAs, which admit a client only if names are granted. They add no trust.
    /// Default: Mozilla's list. The roots that Mozilla has retired count as public too.
    pub public_roots: &'static [TrustAnchor<'static>],
    /// Whether the application checks the names in the client certificates of public CAs. Where
    /// certificates are optional and no names are granted, such a client is then not refused. It is
    /// as unauthenticated as one without a certificate, but has a
    /// [`public_identity`](crate::Session::public_identity). Default: no.
    pub checks_public_names: bool,
    /// Whether a server requests client certificates. Default: no.
    pub client_auth: ClientAuth,
    /// Whether a client checks the server's certificate against the dialled host (RFC 9525).
    /// Default: yes.
    pub verify_hostname: bool,
    /// Whether a client rejects a server that does not select `zt/1` by ALPN. Default: yes. Turn it
    /// off for a TLS-terminating proxy without ALPN.
    pub require_alpn: bool,
    /// Whether a server also accepts a client that offers no ALPN, as older protocols do. Default:
    /// no. A client that offers only other protocols is always rejected.
    pub accept_absent_alpn: bool,
    /// Cipher suites in order of preference, by IANA name. Empty: `TLS_AES_128_GCM_SHA256`,
    /// `TLS_AES_256_GCM_SHA384`, `TLS_CHACHA20_POLY1305_SHA256`.
    pub cipher_suites: Vec<String>,
    /// Key exchange groups by IANA name, upper or lower case. A dialer offers them in this order; a
    /// listener ranks post-quantum groups first, then P-384, then follows the dialer. Empty:
    /// `X25519MLKEM768`, `X25519`, `SECP256R1`.
    pub groups: Vec<String>,
    /// The number of TLS records encrypted before the sending key is updated, 1 to
    /// [`REKEY_RECORDS_MAX`].
    pub rekey_records: u64,
    /// Whether a connection should close when the peer's certificate expires. Default: no. The
    /// caller enforces this with [`Filter::expires_in`](crate::Filter::expires_in).
    pub close_at_expiry: bool,
    /// Whether the node is expected to dial with TLS. If not, a certificate that is only for
    /// servers gets no warning. Default: yes.
    pub dials: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            certificate_chain: None,
            private_key: None,
            other_certificates: Vec::new(),
            client_certificate_chain: None,
            client_private_key: None,
            private_key_password: None,
            profile: Profile::default(),
            allowed_identities: Vec::new(),
            node_identities: Vec::new(),
            role_identities: Vec::new(),
            revocation_lists: Vec::new(),
            inherited_revocation_lists: Vec::new(),
            clock: Arc::new(DefaultTimeProvider),
            trust: vec![TrustSource::Chain],
            public_roots: webpki_roots::TLS_SERVER_ROOTS,
            checks_public_names: false,
            client_auth: ClientAuth::default(),
            verify_hostname: true,
            require_alpn: true,
            accept_absent_alpn: false,
            cipher_suites: Vec::new(),
            groups: Vec::new(),
            rekey_records: REKEY_RECORDS_DEFAULT,
            close_at_expiry: false,
            dials: true,
        }
    }
}
