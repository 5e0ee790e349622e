//! The negotiated parameters and the verified identity of a handshake.

use rustls::{CipherSuite, CommonState, NamedGroup};

use crate::x509::certificate::{Certificate, Name};

/// The outcome of a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The negotiated TLS version, which is always `TLSv1.3`.
    pub version: &'static str,
    /// The cipher suite's IANA name, such as `TLS_AES_128_GCM_SHA256`.
    pub cipher_suite: String,
    /// Key exchange group in upper case, such as `X25519MLKEM768`.
    pub group: String,
    /// The application protocol, absent if none was agreed.
    pub alpn: Option<Vec<u8>>,
    /// The chain that the peer presented, leaf first, in DER; empty if it sent none.
    pub peer_certificates: Vec<Vec<u8>>,
    /// The expiry of the peer's leaf, in seconds since the Unix epoch.
    pub certificate_not_after: Option<u64>,
    /// The names in the peer's leaf; `None` if it presented no certificate.
    pub identity: Option<Identity>,
    /// On a server with [`checks_public_names`](crate::Options::checks_public_names): the names in a
    /// client's leaf from a public CA. `identity` and `peer_certificates` are then empty, so that
    /// code which does not know this field takes the client for anonymous.
    pub public_identity: Option<Identity>,
    /// On a server: the name that the client sent by SNI.
    pub server_name: Option<String>,
    /// On a server: the subject of the certificate that this server presented (RFC 4514).
    pub own_subject: Option<String>,
}

/// The subject alternative names of a verified certificate, in its order. Bytes that are not printable
/// ASCII are escaped, as `\x00`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// DNS names.
    pub dns: Vec<String>,
    /// URIs.
    pub uri: Vec<String>,
    /// IP addresses in their usual text form.
    pub ip: Vec<String>,
}

impl Session {
    /// Describes a completed handshake. The peer's certificates can be trusted, because rustls
    /// completes no handshake without verifying them.
    pub(crate) fn read(connection: &CommonState) -> Option<Self> {
        let suite = connection.negotiated_cipher_suite()?.suite();
        let group = connection.negotiated_key_exchange_group()?.name();
        let presented = connection.peer_certificates().unwrap_or_default();
        let leaf = presented.first().and_then(|der| Certificate::parse(der));
        Some(Self {
            version: "TLSv1.3",
            cipher_suite: suite_name(suite),
            group: group_name(group),
            alpn: connection.alpn_protocol().map(<[u8]>::to_vec),
            peer_certificates: presented.iter().map(|der| der.to_vec()).collect(),
            certificate_not_after: leaf.as_ref().map(|leaf| leaf.not_after().as_secs()),
            identity: leaf.as_ref().map(Identity::read),
            public_identity: None,
            server_name: None,
            own_subject: None,
        })
    }
}

impl Identity {
    fn read(leaf: &Certificate) -> Self {
        let mut identity = Self::default();
        for name in leaf.names() {
            match name {
                Name::Dns(text) => identity.dns.push(text.clone()),
                Name::Uri(text) => identity.uri.push(text.clone()),
                Name::Ip(text) => identity.ip.push(text.clone()),
            }
        }
        identity
    }
}

/// The subject alternative names of the peer's leaf; empty if it presented none.
pub(crate) fn presented_names(connection: &CommonState) -> Vec<Name> {
    let leaf = connection.peer_certificates().and_then(<[_]>::first);
    let parsed = leaf.and_then(|der| Certificate::parse(der));
    parsed.map(|leaf| leaf.names().to_vec()).unwrap_or_default()
}

/// The suite's IANA name. rustls uses the prefix `TLS13_` where IANA has `TLS_`.
pub fn suite_name(suite: CipherSuite) -> String {
    format!("{suite:?}").replacen("TLS13_", "TLS_", 1)
}

/// The key exchange group's name in upper case; IANA's names have mixed case.
pub fn group_name(group: NamedGroup) -> String {
    format!("{group:?}").to_ascii_uppercase()
}
