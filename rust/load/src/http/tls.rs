//! The TLS client of the HTTP load.
//!
//! It verifies and presents certificates as ztransport does. But it drives rustls itself, because
//! a target may have only TLS 1.2, which ztransport's filter never speaks.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::{ALL_CIPHER_SUITES, kx_group};
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, ProtocolVersion};
use ztransport_tls::{ALPN_HTTP1, Material, group_name, suite_name};

use crate::pattern::Negotiated;
use crate::spec::Spec;

/// The settings that all connections to one server share.
pub(super) struct Client {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    /// Owns the trust store, to which the verifier has only a weak reference.
    _material: Arc<Material>,
}

impl Client {
    /// Returns `None` for plaintext. The server's certificate must be valid for `host`.
    pub(super) fn new(spec: &Spec, host: &str) -> Result<Option<Client>, String> {
        let Some(material) = spec.tls()? else {
            return Ok(None);
        };
        let name = ServerName::try_from(host.to_owned());
        Ok(Some(Client {
            config: Arc::new(config(spec, &material).map_err(|error| error.to_string())?),
            name: name.map_err(|_| format!("{host} is neither a DNS name nor an IP address"))?,
            _material: material,
        }))
    }

    pub(super) fn start(&self) -> Result<ClientConnection, rustls::Error> {
        let mut session = ClientConnection::new(self.config.clone(), self.name.clone())?;
        session.set_buffer_limit(None); // It holds one request at most.
        Ok(session)
    }
}

fn config(spec: &Spec, material: &Material) -> Result<ClientConfig, rustls::Error> {
    let mut parts = material.client_parts();
    let mut versions = vec![&TLS13];
    if spec.leaves_tls_to_server() {
        versions.push(&TLS12);
        let older = ALL_CIPHER_SUITES
            .iter()
            .filter(|suite| suite.tls13().is_none());
        parts.provider.cipher_suites.extend(older);
        // In TLS 1.2, the offered groups also limit the curve of the server's certificate.
        parts.provider.kx_groups.push(kx_group::SECP384R1);
    }
    let mut config = ClientConfig::builder_with_provider(Arc::new(parts.provider))
        .with_protocol_versions(&versions)?
        .dangerous()
        .with_custom_certificate_verifier(parts.verifier)
        .with_client_cert_resolver(parts.certificate);
    config.alpn_protocols = vec![ALPN_HTTP1.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// The parameters of a session; `None` during its handshake.
pub(super) fn negotiated(session: &ClientConnection) -> Option<Negotiated> {
    let version = match session.protocol_version()? {
        ProtocolVersion::TLSv1_2 => "TLSv1.2",
        _ => "TLSv1.3",
    };
    Some(Negotiated {
        version: version.to_owned(),
        cipher_suite: suite_name(session.negotiated_cipher_suite()?.suite()),
        group: group_name(session.negotiated_key_exchange_group()?.name()),
    })
}
