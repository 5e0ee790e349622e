//! The state that connections share: options compiled into rustls configurations.

pub(crate) mod client_parts;
pub(crate) mod crl_warnings;
pub(crate) mod expiry;
pub(crate) mod partial_reload;
pub(crate) mod server_names;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::{ALL_KX_GROUPS, default_provider, kx_group};
use rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs, ring};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, NoKeyLog, ServerConfig, SupportedCipherSuite};

use crate::anchors::Anchors;
use crate::config::{ALPN_PROTOCOL, Options, REKEY_RECORDS_MAX};
use crate::crl::revocation::{CrlPeriod, Crls};
use crate::error::Error;
use crate::keys;
use crate::material::expiry::CertificatePeriod;
use crate::material::server_names::ByServerName;
use crate::policy::identity::{ClaimRules, IdentityFilter};
use crate::policy::pattern;
use crate::session::{group_name, suite_name};
use crate::verify::path::{PublicClients, Trust};
use crate::verify::{PeerVerifier, is_valid_for_host, public_clients};
use crate::x509::certificate::{Certificate, Name, Presented, malformed};
use crate::x509::purpose::Purpose;

/// The cipher suites in order of preference. AES-128 comes first: it is faster than AES-256, and
/// safe for the lifetime of a traffic key.
const SUITES: [SupportedCipherSuite; 3] = [
    aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256,
    aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384,
    aws_lc_rs::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
];

/// The cipher suites of `SUITES` from the `ring` crate, whose AES is twice as fast as aws-lc's on
/// processors with VAES but without AVX-512.
#[cfg_attr(not(target_arch = "x86_64"), expect(dead_code))]
const SUITES_OF_RING: [SupportedCipherSuite; 3] = [
    ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
    ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
    ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
];

/// Validated certificates, keys, trust store and options, shared by any number of connections. To
/// rotate certificates, load a new `Material` and use it for later connections.
#[derive(Clone)]
pub struct Material {
    pub(crate) server: Option<Arc<ServerConfig>>,
    pub(crate) client: Arc<ClientConfig>,
    /// A copy of the `client` configuration that offers no ALPN, for protocols that predate ALPN.
    pub(crate) client_without_alpn: Arc<ClientConfig>,
    pub(crate) accept_absent_alpn: bool,
    pub(crate) rekey_records: u64,
    allowed: IdentityFilter,
    pub(crate) policy: Arc<Policy>,
    pub(crate) trust: Arc<Trust>,
    pub(crate) verifier: Arc<PeerVerifier>,
    sole_public_ca: Option<String>,
    /// The default server certificate.
    server_certificate: Option<Arc<CertifiedKey>>,
    /// The client certificate, if it is not the server certificate.
    client_certificate: Option<Arc<CertifiedKey>>,
    own_paths: Vec<Vec<CertificatePeriod>>,
    warnings: Vec<String>,
    is_partial: bool,
}

/// The part of a [`Material`] that a connection keeps after its handshake.
#[derive(Clone)]
pub(crate) struct Policy {
    pub(crate) require_alpn: bool,
    pub(crate) claims: ClaimRules,
    pub(crate) close_at_expiry: bool,
    pub(crate) clock: Arc<dyn TimeProvider>,
    pub(crate) by_name: Arc<ByServerName>,
    /// The errors that ztransport peers will raise for this node's chain in a role, because of an
    /// extension that webpki does not support, or of one of its CAs.
    refusals: Vec<(Purpose, Error)>,
}

impl Policy {
    /// Adds the likely reason to an alert from the peer, if this node's own certificate chain is
    /// known to be refused in the role `purpose`.
    pub(crate) fn explain(&self, error: Error, purpose: Purpose) -> Error {
        let mut known = self.refusals.iter();
        match known.find(|(role, reason)| *role == purpose && reason.kind() == error.kind()) {
            Some((_, reason)) if error.is_peer_alert() => error.with_details_of(reason.clone()),
            _ => error,
        }
    }
}

impl Material {
    /// Loads and validates the certificates, keys and CRLs in `options`.
    ///
    /// # Errors
    /// [`ErrorKind::Configuration`](crate::ErrorKind::Configuration), naming the file or option,
    /// if:
    /// - a source is unreadable, is too large or has nothing usable;
    /// - key and certificate do not match, or the certificate is not valid now or violates the
    ///   profile;
    /// - the key file's permissions are too open for the profile;
    /// - the trust store is empty without a file of only comments, or an option is out of range.
    pub fn load(options: &Options) -> Result<Arc<Self>, Error> {
        Self::load_after(options, None)
    }

    /// Loads the successor of the material that is `in_force`, whose CRLs may have expired.
    ///
    /// # Errors
    /// As for [`load`](Self::load).
    pub fn load_after(options: &Options, in_force: Option<&Self>) -> Result<Arc<Self>, Error> {
        check_rekey(options.rekey_records)?;
        let provider = Arc::new(provider(options)?);
        let own = keys::load(options)?;
        let trust = Arc::new(trust(options, &own, &provider, in_force)?);
        let mut warnings = trust.anchors.warnings.clone();
        warnings.extend(crl_warnings::of(&trust, &own, keys::now(options)?));
        warnings.extend(
            in_force
                .iter()
                .flat_map(|old| trust.crls.regressions(&old.trust.crls)),
        );
        let verifier = Arc::new(PeerVerifier::new(options, &trust, &own)?);
        warnings.extend(own.iter().flat_map(|own| own.warnings.clone()));
        let refusals = refusals(&own, &trust, options, &mut warnings);
        warnings.extend(pattern::check(options)?);
        let presented_chain = |purpose: Purpose| {
            let mut fit = own.iter().filter(|own| own.purposes.contains(&purpose));
            fit.next().map(|own| own.certified.clone())
        };
        let listening = presented_chain(Purpose::Server);
        let by_name = Arc::new(ByServerName::new(&own));
        let server = listening
            .is_some()
            .then(|| server(&options.clock, &provider, &verifier, by_name.clone()))
            .transpose()?;
        let dialling = presented_chain(Purpose::Client);
        let client = client(options, &provider, &verifier, dialling.clone())?;
        let mut client_without_alpn = ClientConfig::clone(&client);
        client_without_alpn.alpn_protocols = Vec::new();
        Ok(Arc::new(Self {
            server,
            client,
            client_without_alpn: Arc::new(client_without_alpn),
            accept_absent_alpn: options.accept_absent_alpn,
            rekey_records: options.rekey_records,
            allowed: IdentityFilter::parse(&options.allowed_identities)?,
            own_paths: own.iter().map(|own| expiry::periods(own, &trust)).collect(),
            policy: Arc::new(Policy {
                require_alpn: options.require_alpn,
                claims: ClaimRules::parse(&options.node_identities, &options.role_identities)?,
                close_at_expiry: options.close_at_expiry,
                clock: options.clock.clone(),
                by_name,
                refusals,
            }),
            sole_public_ca: trust.anchors.sole_public_ca(&own).map(Certificate::subject),
            trust,
            verifier,
            client_certificate: dialling
                .filter(|own| !listening.iter().any(|other| Arc::ptr_eq(own, other))),
            server_certificate: listening,
            warnings,
            is_partial: false,
        }))
    }

    /// Reads only the CRLs again, for when a complete reload has failed. Returns a copy that also
    /// has the valid new ones, or `None` if there is none. No revocation is lifted.
    ///
    /// If a new CRL admits peers that were refused, `new_trust` is called for options with the
    /// trust store of the failed reload, which must accept those peers too.
    ///
    /// # Errors
    /// If the clock cannot be read.
    pub fn with_new_crls(
        &self,
        new_trust: impl FnOnce() -> Option<Options>,
    ) -> Result<Option<Arc<Self>>, Error> {
        let read_anchors = || {
            let options = Options {
                profile: self.trust.profile,
                clock: self.policy.clock.clone(),
                revocation_lists: self.trust.crls.sources(),
                ..new_trust()?
            };
            Anchors::load(&options, &[], &self.trust.algorithms).ok()
        };
        let Some(trust) = partial_reload::with_new_crls(&self.trust, self.now()?, read_anchors)
        else {
            return Ok(None);
        };
        let mut next = self.clone();
        next.is_partial = true;
        next.trust = Arc::new(trust);
        // Connections recognize their material by the address of its policy.
        next.policy = Arc::new(Policy::clone(&self.policy));
        Arc::make_mut(&mut next.verifier).trust = Arc::downgrade(&next.trust);
        for config in [&mut next.client, &mut next.client_without_alpn] {
            let mut config = Arc::make_mut(config).dangerous();
            config.set_certificate_verifier(next.verifier.clone());
        }
        if let Some(config) = &mut next.server {
            let provider = config.crypto_provider();
            *config = server(
                &self.policy.clock,
                provider,
                &next.verifier,
                self.policy.by_name.clone(),
            )?;
        }
        Ok(Some(Arc::new(next)))
    }

    /// Whether this is a result of [`with_new_crls`](Self::with_new_crls), not of a complete load.
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// The periods of the CRLs that handshakes depend on.
    pub fn crl_periods(&self) -> Vec<CrlPeriod> {
        self.trust.crls.periods()
    }

    /// Whether clients are asked for a certificate, and any name from a private CA is enough.
    pub fn admits_any_name(&self) -> bool {
        self.trust.public_clients != PublicClients::Verified
    }

    /// Whether the handshake fails for each client whose certificate is from a public CA.
    pub fn refuses_public_clients(&self) -> bool {
        self.trust.public_clients == PublicClients::Refused
    }

    /// The name of a trusted public CA, if nothing else is trusted.
    pub fn sole_public_ca(&self) -> Option<&str> {
        self.sole_public_ca.as_deref()
    }

    /// The name of a trusted CA that is not known to be public, and that the operating system trusts
    /// too, directly or through its issuer. This reads the system's store.
    pub fn system_ca(&self) -> Option<String> {
        let trust = &self.trust;
        Some(trust.anchors.system_ca(&trust.algorithms)?.subject())
    }

    pub(crate) fn now(&self) -> Result<UnixTime, rustls::Error> {
        let now = self.policy.clock.current_time();
        now.ok_or(rustls::Error::FailedToGetCurrentTime)
    }

    /// Non-fatal defects found while loading, one sentence each, naming the file or option.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The trust files with bytes that loading has skipped, one sentence each, naming the line.
    pub fn errors(&self) -> &[String] {
        &self.trust.anchors.errors
    }

    /// When the server certificate and a separate client certificate expire, in seconds since 1970.
    pub fn expiries(&self) -> [Option<u64>; 2] {
        [&self.server_certificate, &self.client_certificate].map(|own| {
            let leaf = Certificate::parse(own.as_ref()?.cert.first()?)?;
            Some(leaf.not_after().as_secs())
        })
    }

    /// For each of this node's certificates, its period and those of the CAs that it depends on.
    pub fn own_paths(&self) -> &[Vec<CertificatePeriod>] {
        &self.own_paths
    }

    /// Whether peers without a certificate are allowed. They are not if `allowed_identities`,
    /// `node_identities` or `role_identities` is set.
    pub fn admits_unauthenticated(&self) -> bool {
        !self.allowed.has_rules() && !self.policy.claims.has_rules()
    }

    /// Verifies a chain of DER certificates, leaf first, as a handshake does, but without a host
    /// name. It must be valid for server or for client authentication.
    ///
    /// # Errors
    /// The error that a client would raise if a server presented this chain.
    pub fn verify_chain(&self, chain: &[Vec<u8>]) -> Result<(), Error> {
        let chain: Vec<_> = chain
            .iter()
            .map(|der| CertificateDer::from(&der[..]))
            .collect();
        let (der, intermediates) = chain.split_first().ok_or_else(malformed)?;
        let now = self.now()?;
        let verify = |purpose| {
            let leaf = Certificate::read(der)?;
            let presented = Presented {
                der,
                leaf,
                intermediates,
                purpose,
                now,
            };
            self.verifier.verify(&presented, None).map(drop)
        };
        verify(Purpose::Client).or_else(|_| verify(Purpose::Server))
    }

    /// A host name under which peers can verify this node's server certificate, if that is not
    /// valid for the IP `address`. It is the first of `preferred` that the certificate covers, or
    /// else the certificate's first non-wildcard name. `None` if the certificate covers `address`
    /// or has no usable name.
    pub fn verifiable_name(&self, address: IpAddr, preferred: &[&str]) -> Option<String> {
        let presented_chain = self.server_certificate.as_ref()?;
        let der = presented_chain.cert.first()?;
        if is_valid_for_host(der, &address.to_string()) {
            return None;
        }
        let leaf = Certificate::parse(der)?;
        let own = leaf.names().iter().map(Name::text);
        let mut names = preferred.iter().copied().chain(own);
        names
            .find(|name| is_valid_for_host(der, name))
            .map(str::to_owned)
    }

    /// Whether there is a server certificate, which accepting connections requires.
    pub fn can_listen(&self) -> bool {
        self.server.is_some()
    }
}

impl fmt::Debug for Material {
    /// Formats a few settings, and no keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Material")
            .field("can_listen", &self.can_listen())
            .field("require_alpn", &self.policy.require_alpn)
            .field("rekey_records", &self.rekey_records)
            .finish_non_exhaustive()
    }
}

/// Predicts the errors of peers for this node's chains, and warns of those that a CA causes.
fn refusals(
    own: &[keys::Credentials],
    trust: &Trust,
    options: &Options,
    warnings: &mut Vec<String>,
) -> Vec<(Purpose, Error)> {
    let mut found = Vec::new();
    for own in own {
        let leaf = (own.chain()[0].as_ref(), &own.leaf);
        for &purpose in own.purposes {
            found.extend(own.unsupported.clone().map(|error| (purpose, error)));
            let is_used = options.dials || purpose == Purpose::Server;
            let fault = trust.verifier(purpose).fault(leaf, &own.chain()[1..]);
            if let Some(error) =
                fault.filter(|_| is_used && own.leaf.allows(purpose) != Some(false))
            {
                warnings.push(format!("{}: {error}", own.name));
                found.push((purpose, error));
            }
        }
    }
    warnings.dedup(); // most faults concern both roles
    found
}

fn trust(
    options: &Options,
    own: &[keys::Credentials],
    provider: &CryptoProvider,
    in_force: Option<&Material>,
) -> Result<Trust, Error> {
    let in_force = in_force.map(|material| &material.trust.crls);
    let algorithms = provider.signature_verification_algorithms;
    let anchors = Anchors::load(options, own, &algorithms)?;
    Ok(Trust {
        crls: Crls::load(options, own, &anchors, &algorithms, in_force)?,
        anchors,
        algorithms,
        profile: options.profile,
        public_clients: public_clients(options),
        transition: None,
    })
}

fn check_rekey(records: u64) -> Result<(), Error> {
    if (1..=REKEY_RECORDS_MAX).contains(&records) {
        return Ok(());
    }
    let reason = format!("is {records}, but must be from 1 to {REKEY_RECORDS_MAX}");
    Err(Error::configuration("rekey_records", reason))
}

/// Seeds the process's random generator, unless that has been done since its start or last `fork`.
///
/// aws-lc gathers entropy from CPU jitter on first use, which takes tens of milliseconds. Call this
/// in another thread, so that the first handshake does not stall its event loop.
pub fn seed_random() {
    // A generator that fails here also fails each handshake, which reports it.
    let _ = default_provider().secure_random.fill(&mut [0]);
}

fn provider(options: &Options) -> Result<CryptoProvider, Error> {
    let mut provider = default_provider();
    provider.cipher_suites = suites(&options.cipher_suites)?;
    provider.kx_groups = groups(&options.groups)?;
    Ok(provider)
}

/// The fastest implementation of the cipher suites for this processor.
fn fastest_suites() -> [SupportedCipherSuite; 3] {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("vaes") && !is_x86_feature_detected!("avx512f") {
        return SUITES_OF_RING;
    }
    SUITES
}

fn suites(names: &[String]) -> Result<Vec<SupportedCipherSuite>, Error> {
    let known = fastest_suites();
    if names.is_empty() {
        return Ok(known.to_vec());
    }
    let find = |name: &String| {
        let matches = |suite: &&SupportedCipherSuite| suite_name(suite.suite()) == *name;
        let found = known.iter().find(matches).copied();
        found.ok_or_else(|| unknown("cipher_suites", name, "a TLS 1.3 cipher suite"))
    };
    names.iter().map(find).collect()
}

fn groups(names: &[String]) -> Result<Vec<&'static dyn SupportedKxGroup>, Error> {
    if names.is_empty() {
        // Prefer the post-quantum hybrid, so that traffic recorded today stays secret. A client
        // also sends an X25519 share, so a server without the hybrid needs no HelloRetryRequest.
        return Ok(vec![
            kx_group::X25519MLKEM768,
            kx_group::X25519,
            kx_group::SECP256R1,
        ]);
    }
    let find = |name: &String| {
        let wanted = name.to_ascii_uppercase();
        let matches = |group: &&&dyn SupportedKxGroup| group_name(group.name()) == wanted;
        let found = ALL_KX_GROUPS.iter().find(matches).copied();
        found.ok_or_else(|| unknown("groups", name, "a supported key exchange group"))
    };
    names.iter().map(find).collect()
}

fn unknown(option: &str, name: &str, expected: &str) -> Error {
    Error::configuration(option, format!("{name:?} is not {expected}"))
}

fn server(
    clock: &Arc<dyn TimeProvider>,
    provider: &Arc<CryptoProvider>,
    verifier: &Arc<PeerVerifier>,
    by_name: Arc<ByServerName>,
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = ServerConfig::builder_with_details(provider.clone(), clock.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier.clone())
        .with_cert_resolver(by_name);
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    // Disable session resumption. It skips certificate verification, so a client could reconnect
    // after its CA has been removed from the trust store.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_tls13_tickets = 0;
    config.max_early_data_size = 0;
    config.key_log = Arc::new(NoKeyLog {});
    Ok(Arc::new(config))
}

fn client(
    options: &Options,
    provider: &Arc<CryptoProvider>,
    verifier: &Arc<PeerVerifier>,
    own: Option<Arc<CertifiedKey>>,
) -> Result<Arc<ClientConfig>, Error> {
    let builder = ClientConfig::builder_with_details(provider.clone(), options.clock.clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone());
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    config.key_log = Arc::new(NoKeyLog {});
    Ok(Arc::new(config))
}
