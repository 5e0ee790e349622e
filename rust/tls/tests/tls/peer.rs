//! Plain rustls connections, used as peers that can misbehave in ways that a filter cannot.

use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ClientConnection, ConfigBuilder, Connection, DigitallySignedStruct,
    RootCertStore, ServerConfig, ServerConnection, SignatureScheme,
};
use ztransport_tls::Filter;

use crate::pair::drain;
use crate::pki::{Ca, Node};

/// A client configuration that trusts `ca` and offers `protocols` by ALPN.
pub(crate) fn client_config(ca: &Ca, protocols: &[&[u8]]) -> ClientConfig {
    let mut config = trusting(ca).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config
}

/// A `zt/1` client configuration that sends the chain of `presented` but signs with the key of
/// `key_owner`.
pub(crate) fn client_config_presenting(
    ca: &Ca,
    presented: &Node,
    key_owner: &Node,
) -> ClientConfig {
    let own = SingleCertAndKey::from(certified(presented, key_owner));
    let mut config = trusting(ca).with_client_cert_resolver(Arc::new(own));
    config.alpn_protocols = vec![b"zt/1".to_vec()];
    config
}

/// A `zt/1` client configuration that accepts any server and sends the chain of `presented`.
pub(crate) fn client_config_trusting_all(presented: &Node) -> ClientConfig {
    let own = SingleCertAndKey::from(certified(presented, presented));
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
        .with_client_cert_resolver(Arc::new(own));
    config.alpn_protocols = vec![b"zt/1".to_vec()];
    config
}

#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let provider = provider();
        provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn trusting(ca: &Ca) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate(&ca.pem())).unwrap();
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
}

/// Pairs the chain of `presented` with the key of `key_owner`, which need not match.
fn certified(presented: &Node, key_owner: &Node) -> CertifiedKey {
    let key = PrivateKeyDer::from_pem_slice(key_owner.key.as_bytes()).unwrap();
    let key = provider().key_provider.load_private_key(key).unwrap();
    let issuers = presented
        .chain
        .strip_prefix(&presented.leaf)
        .unwrap_or_default();
    let rest = CertificateDer::pem_slice_iter(issuers.as_bytes()).map(Result::unwrap);
    let chain = std::iter::once(certificate(&presented.leaf)).chain(rest);
    CertifiedKey::new(chain.collect(), key)
}

pub(crate) fn dial(config: ClientConfig) -> ClientConnection {
    ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap()
}

/// A server that sends the chain of `presented`, signs with the key of `key_owner`, and accepts
/// `protocols`.
pub(crate) fn listen(presented: &Node, key_owner: &Node, protocols: &[&[u8]]) -> ServerConnection {
    listen_with(&server_config(presented, key_owner, protocols))
}

pub(crate) fn listen_with(config: &Arc<ServerConfig>) -> ServerConnection {
    ServerConnection::new(config.clone()).unwrap()
}

pub(crate) fn server_config(
    presented: &Node,
    key_owner: &Node,
    protocols: &[&[u8]],
) -> Arc<ServerConfig> {
    let own = certified(presented, key_owner);
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Arc::new(config)
}

/// Transfers bytes both ways until neither side has output. Returns the first error of each side.
pub(crate) fn exchange(
    filter: &mut Filter,
    plain: &mut Vec<u8>,
    peer: &mut Connection,
) -> (Option<ztransport_tls::Error>, Option<rustls::Error>) {
    let (mut ours, mut theirs) = (None, None);
    loop {
        let from_filter = drain(filter);
        theirs = theirs.or(feed(peer, &from_filter));
        let from_peer = written(peer);
        if ours.is_none() {
            ours = filter.handle_input(&from_peer, plain).err();
        }
        if from_filter.is_empty() && from_peer.is_empty() {
            return (ours, theirs);
        }
    }
}

pub(crate) fn feed(peer: &mut Connection, mut bytes: &[u8]) -> Option<rustls::Error> {
    while !bytes.is_empty() {
        peer.read_tls(&mut bytes).unwrap();
        if let Err(error) = peer.process_new_packets() {
            return Some(error);
        }
        if peer.process_new_packets().unwrap().peer_has_closed() {
            return None;
        }
    }
    None
}

pub(crate) fn written(peer: &mut Connection) -> Vec<u8> {
    let mut bytes = Vec::new();
    while peer.wants_write() {
        peer.write_tls(&mut bytes).unwrap();
    }
    bytes
}

fn certificate(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

/// A provider with only AES-128-GCM, so that tests can encrypt records with the extracted keys.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites = vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256];
    Arc::new(provider)
}
