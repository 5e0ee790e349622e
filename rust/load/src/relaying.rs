//! The `relay` command: runs the TCP relay from a JSON configuration file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use ztransport_relay::{Leg, Relay};
use ztransport_tls as tls;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    legs: Vec<LegConfig>,
    /// The delay added to upstream traffic, and so to each round trip, in microseconds.
    #[serde(default)]
    delay_us: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LegConfig {
    listen: SocketAddr,
    upstream: SocketAddr,
    /// The TLS settings with which the relay accepts clients; `None` forwards their bytes
    /// unchanged.
    tls: Option<TlsConfig>,
    /// The TLS settings with which the relay connects to the upstream server; `None` adds no TLS.
    upstream_tls: Option<TlsConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TlsConfig {
    chain: PathBuf,
    key: PathBuf,
    trust: PathBuf,
    server_name: String,
    require_client_certificate: bool,
    cipher_suites: Vec<String>,
    groups: Vec<String>,
}

/// Relays until the process is ended.
pub(crate) fn run(file: &Path) -> Result<(), String> {
    let text = std::fs::read(file).map_err(|error| format!("{}: {error}", file.display()))?;
    let config: Config =
        serde_json::from_slice(&text).map_err(|error| format!("{}: {error}", file.display()))?;
    let legs = config.legs.iter().map(LegConfig::leg);
    let legs = legs.collect::<Result<_, String>>()?;
    let relay = Relay::bind(legs, Duration::from_micros(config.delay_us));
    match relay.and_then(|mut relay| relay.run()) {
        Ok(never) => match never {},
        Err(error) => Err(error.to_string()),
    }
}

impl LegConfig {
    fn leg(&self) -> Result<Leg, String> {
        let named = |tls: &TlsConfig| tls.material().map(|own| (own, tls.server_name.clone()));
        Ok(Leg {
            listen: self.listen,
            upstream: self.upstream,
            material: self.tls.as_ref().map(TlsConfig::material).transpose()?,
            upstream_tls: self.upstream_tls.as_ref().map(named).transpose()?,
        })
    }
}

impl TlsConfig {
    fn material(&self) -> Result<Arc<tls::Material>, String> {
        let file = |path: &PathBuf| tls::Source::Path(path.clone());
        let options = tls::Options {
            certificate_chain: Some(file(&self.chain)),
            private_key: Some(file(&self.key)),
            trust: vec![tls::TrustSource::Source(file(&self.trust))],
            client_auth: if self.require_client_certificate {
                tls::ClientAuth::Required
            } else {
                tls::ClientAuth::default()
            },
            cipher_suites: self.cipher_suites.clone(),
            groups: self.groups.clone(),
            ..tls::Options::default()
        };
        tls::Material::load(&options).map_err(|error| error.to_string())
    }
}
