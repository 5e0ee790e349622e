//! A throwaway PKI for tests: CAs, node certificates and clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyPair, PKCS_ED25519, SanType, date_time_ymd,
};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use ztransport_tls::{Material, Options, Source, TrustSource};

/// A test CA: its certificate and its signing key.
pub(crate) struct Ca(CertifiedIssuer<'static, KeyPair>);

/// A test node's leaf certificate, its chain (leaf first) and its private key, all as PEM.
pub(crate) struct Node {
    pub(crate) leaf: String,
    pub(crate) chain: String,
    pub(crate) key: String,
    /// The notBefore time in Unix seconds, if the test changed it from the default.
    pub(crate) not_before: Option<u64>,
}

/// A clock that always returns the given Unix time.
#[derive(Debug)]
pub(crate) struct FixedClock(pub(crate) u64);

/// A clock whose Unix time the test sets through the shared atomic.
#[derive(Debug)]
struct ManualClock(Arc<AtomicU64>);

pub(crate) fn manual_clock(seconds: u64) -> (Arc<dyn TimeProvider>, Arc<AtomicU64>) {
    let clock_seconds = Arc::new(AtomicU64::new(seconds));
    (Arc::new(ManualClock(clock_seconds.clone())), clock_seconds)
}

impl TimeProvider for ManualClock {
    fn current_time(&self) -> Option<UnixTime> {
        let seconds = self.0.load(Ordering::Relaxed);
        Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0)))
    }
}

impl Ca {
    pub(crate) fn new(name: &str) -> Self {
        Self::from_params(named(name, true))
    }

    fn from_params(params: CertificateParams) -> Self {
        Self(CertifiedIssuer::self_signed(params, new_key()).unwrap())
    }

    pub(crate) fn new_with(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = named(name, true);
        change(&mut params);
        Self::from_params(params)
    }

    /// Issues a new self-signed certificate for this CA's key.
    pub(crate) fn renewed(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = named(name, true);
        change(&mut params);
        let key = KeyPair::from_pem(&self.0.key().serialize_pem()).unwrap();
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    pub(crate) fn trust(&self) -> TrustSource {
        TrustSource::Source(bytes(&self.pem()))
    }

    /// Issues a node certificate for `localhost` and 127.0.0.1.
    pub(crate) fn issue(&self) -> Node {
        self.issue_with(|_| {})
    }

    pub(crate) fn issue_with(&self, change: impl FnOnce(&mut CertificateParams)) -> Node {
        self.issue_to(&new_key(), change)
    }

    /// Issues a node certificate for the given key.
    pub(crate) fn issue_to(
        &self,
        key: &KeyPair,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Node {
        let mut params = named("node", false);
        change(&mut params);
        let leaf = params.signed_by(key, &self.0).unwrap().pem();
        Node {
            not_before: not_before(&params),
            chain: format!("{leaf}{}", self.pem()),
            leaf,
            key: key.serialize_pem(),
        }
    }

    /// The CA's signing key.
    pub(crate) fn key(&self) -> &KeyPair {
        self.0.key()
    }

    /// The CA's own certificate and key, used as a node's.
    pub(crate) fn as_node(&self) -> Node {
        Node {
            leaf: self.pem(),
            chain: self.pem(),
            key: self.0.key().serialize_pem(),
            not_before: None,
        }
    }

    /// Issues an intermediate CA.
    pub(crate) fn intermediate(
        &self,
        name: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Self {
        let mut params = named(name, true);
        change(&mut params);
        Self(CertifiedIssuer::signed_by(params, new_key(), &self.0).unwrap())
    }

    /// Signs a CRL.
    pub(crate) fn revoke(&self, params: &CertificateRevocationListParams) -> Source {
        bytes(&params.signed_by(&self.0).unwrap().pem().unwrap())
    }
}

/// The notBefore time in Unix seconds, or `None` if it is rcgen's default.
fn not_before(params: &CertificateParams) -> Option<u64> {
    let is_today = CertificateParams::default().not_before == params.not_before;
    (!is_today).then(|| params.not_before.unix_timestamp().try_into().unwrap())
}

impl Node {
    /// A node with a self-signed certificate, with or without CA:TRUE.
    pub(crate) fn self_signed(is_ca: bool, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = named("node", is_ca);
        change(&mut params);
        Self {
            not_before: not_before(&params),
            ..Ca::from_params(params).as_node()
        }
    }

    /// Forges a certificate by signing it with this node's key, as if the node were a CA.
    pub(crate) fn forge(&self) -> Self {
        let key = KeyPair::from_pem(&self.key).unwrap();
        let issuer = rcgen::Issuer::new(named("node", true), key);
        let forged_key = new_key();
        let forged = named("victim", false)
            .signed_by(&forged_key, &issuer)
            .unwrap()
            .pem();
        Self {
            chain: format!("{forged}{}", self.chain),
            leaf: forged,
            key: forged_key.serialize_pem(),
            not_before: None,
        }
    }

    /// TLS options that present this node's chain. Their clock is set within the leaf's validity
    /// period, so that an expired or future certificate still loads.
    pub(crate) fn options(&self) -> Options {
        let mut options = Options {
            certificate_chain: Some(bytes(&self.chain)),
            private_key: Some(bytes(&self.key)),
            ..Options::default()
        };
        if let Some(not_before) = self.not_before {
            options.clock = Arc::new(FixedClock(not_before));
        }
        options
    }

    pub(crate) fn material(&self) -> Arc<Material> {
        load(&self.options())
    }
}

/// Options for a client without a certificate.
pub(crate) fn dialer_options(trust: TrustSource) -> Options {
    Options {
        trust: vec![trust],
        ..Options::default()
    }
}

pub(crate) fn load(options: &Options) -> Arc<Material> {
    Material::load(options).unwrap()
}

pub(crate) fn bytes(pem: &str) -> Source {
    Source::Bytes(pem.as_bytes().to_vec())
}

pub(crate) fn expired(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(1999, 1, 1);
    params.not_after = date_time_ymd(2000, 1, 1);
}

pub(crate) fn not_yet_valid(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(3000, 1, 1);
    params.not_after = date_time_ymd(3001, 1, 1);
}

pub(crate) fn other_host_name(params: &mut CertificateParams) {
    params.subject_alt_names = vec![dns("elsewhere.example")];
}

pub(crate) fn dns(name: &str) -> SanType {
    SanType::DnsName(name.try_into().unwrap())
}

fn named(name: &str, is_ca: bool) -> CertificateParams {
    let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    if is_ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

/// Generates an Ed25519 key. Its signatures have a fixed length, so handshakes are comparable by
/// size.
fn new_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ED25519).unwrap()
}
