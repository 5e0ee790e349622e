//! The parts of a client's configuration, for a program that drives rustls without a filter.

use std::sync::Arc;

use rustls::client::ResolvesClientCert;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;

use crate::material::Material;

/// What the load generator needs to reach foreign servers with the same certificate rules.
pub struct ClientParts {
    /// The configured cipher suites and key exchange groups.
    pub provider: CryptoProvider,
    /// It rejects every server once the [`Material`] is dropped. For the cause of a rejection, see
    /// [`recover_error`](crate::recover_error).
    pub verifier: Arc<dyn ServerCertVerifier>,
    /// The client's certificate, if any.
    pub certificate: Arc<dyn ResolvesClientCert>,
}

impl Material {
    /// The parts from which to build a client's configuration.
    pub fn client_parts(&self) -> ClientParts {
        ClientParts {
            provider: CryptoProvider::clone(self.client.crypto_provider()),
            verifier: self.verifier.clone(),
            certificate: self.client.client_auth_cert_resolver.clone(),
        }
    }
}
