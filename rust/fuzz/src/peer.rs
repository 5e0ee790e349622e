//! Plain rustls connections that face the filter under test, in memory.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ClientConnection, Connection, KeyLog, RootCertStore, ServerConfig,
    ServerConnection,
};
use ztransport_tls::{ALPN_PROTOCOL, Filter, Material};

use crate::pki::{CA, PEER_KEY};

/// Creates a filter, and a peer for it that presents `chain` and reports its secrets to `log`.
pub fn pair(
    material: &Arc<Material>,
    is_listener: bool,
    chain: Vec<Vec<u8>>,
    log: Arc<dyn KeyLog>,
) -> (Filter, Connection) {
    let provider = Arc::new(CryptoProvider {
        cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![aws_lc_rs::kx_group::X25519],
        ..aws_lc_rs::default_provider()
    });
    let key = PrivatePkcs8KeyDer::from(PEER_KEY.serialized_der());
    let key = aws_lc_rs::sign::any_eddsa_type(&key).unwrap();
    let own = CertifiedKey::new(chain.into_iter().map(Into::into).collect(), key);
    let own = Arc::new(SingleCertAndKey::from(own));
    let alpn = vec![ALPN_PROTOCOL.to_vec()];
    if is_listener {
        let mut roots = RootCertStore::empty();
        roots.add(CA.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let mut config = (builder.with_root_certificates(roots)).with_client_cert_resolver(own);
        (config.alpn_protocols, config.key_log) = (alpn, log);
        let peer = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap());
        return (Filter::accept(material), peer.unwrap().into());
    }
    let builder = ServerConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_no_client_auth().with_cert_resolver(own);
    (config.alpn_protocols, config.key_log) = (alpn, log);
    let peer = ServerConnection::new(Arc::new(config)).unwrap();
    (Filter::dial(material, "localhost").unwrap(), peer.into())
}

/// Takes the filter's output.
pub fn drain(filter: &mut Filter) -> Vec<u8> {
    let mut output = Vec::new();
    while filter.pending_bytes() > 0 {
        assert!(filter.write_to(&mut output).unwrap() > 0);
    }
    output
}

/// Gives the filter's output to the peer, and returns the peer's next flight.
pub fn flight(filter: &mut Filter, peer: &mut Connection) -> Vec<u8> {
    let (input, mut output) = (drain(filter), Vec::new());
    let mut input = &input[..];
    while !input.is_empty() && peer.read_tls(&mut input).is_ok_and(|taken| taken > 0) {
        let _ = peer.process_new_packets();
    }
    while peer.wants_write() {
        peer.write_tls(&mut output).unwrap();
    }
    output
}
