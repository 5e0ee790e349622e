//! Verifies a presented certificate: certification path, profile, host name and identity.
//!
//! A pinned leaf, which is itself in the trust store, needs no issuer or host name. It still needs
//! valid dates, the right key usage, an allowed identity, and proof that the peer has its private
//! key, which rustls requests through `verify_tls13_signature`.

pub(crate) mod issuers;
pub(crate) mod path;
pub(crate) mod verifier_state;

use std::net::IpAddr;
use std::sync::{Arc, Weak};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use webpki::EndEntityCert;

use crate::config::{ClientAuth, Options, Profile};
use crate::error::{Error, ErrorKind};
use crate::keys::Credentials;
use crate::policy::identity::{IdentityFilter, are_specific, spiffe_domain};
use crate::policy::profile::check_leaf;
use crate::verify::path::{PublicClients, Trust, VerifiedIssuers};
use crate::x509::certificate::{Certificate, Name, Presented, listed};
use crate::x509::purpose::Purpose;

/// The certificate verifier for both TLS roles.
#[derive(Clone, Debug)]
pub(crate) struct PeerVerifier {
    /// rustls keeps the verifier as long as a connection, which must not keep replaced CRLs in
    /// memory. The `Material` owns them.
    pub(crate) trust: Weak<Trust>,
    algorithms: WebPkiSupportedAlgorithms,
    profile: Profile,
    allowed: IdentityFilter,
    /// The SPIFFE trust domain required of peers, unless `allowed_identities` has an allow pattern.
    domain: Option<String>,
    client_auth: ClientAuth,
    verify_hostname: bool,
}

impl PeerVerifier {
    pub(crate) fn new(
        options: &Options,
        trust: &Arc<Trust>,
        own: &[Credentials],
    ) -> Result<Self, Error> {
        let allowed = IdentityFilter::parse(&options.allowed_identities)?;
        Ok(Self {
            domain: domain(options, &allowed, own)?,
            trust: Arc::downgrade(trust),
            algorithms: trust.algorithms,
            profile: trust.profile,
            client_auth: client_auth(options),
            allowed,
            verify_hostname: options.verify_hostname,
        })
    }

    pub(crate) fn verify(
        &self,
        presented: &Presented<'_>,
        name: Option<&ServerName<'_>>,
    ) -> Result<VerifiedIssuers, Error> {
        let trust = self.trust.upgrade().ok_or(ErrorKind::UntrustedIssuer)?;
        let issuers = trust.check(presented)?;
        check_leaf(self.profile, &presented.leaf, presented.purpose)?;
        if let Some(name) = name
            && !trust.anchors.is_pinned(presented.der)
        {
            self.check_name(presented, name)?;
        }
        self.check_identity(&presented.leaf)?;
        Ok(issuers)
    }

    fn check_name(&self, presented: &Presented<'_>, name: &ServerName<'_>) -> Result<(), Error> {
        let is_compared = match self.profile {
            Profile::Spiffe => false,
            Profile::Zeebe => self.verify_hostname && presented.leaf.has_names(),
            Profile::Standard | Profile::Strict | Profile::Grpcio => self.verify_hostname,
        };
        let alias = verifier_state::alias();
        let names = [Some(name.to_str()), alias.as_deref().map(Into::into)];
        let is_named = names
            .iter()
            .flatten()
            .any(|name| is_valid_for_host(presented.der, name));
        match is_compared && !is_named {
            true => Err(name_mismatch(&name.to_str(), presented.leaf.names())),
            false => Ok(()),
        }
    }

    fn check_identity(&self, leaf: &Certificate) -> Result<(), Error> {
        let names = leaf.names();
        if let Some(domain) = &self.domain
            && spiffe_domain(names)? != domain
        {
            let detail = format!("not of {domain}, its names: {}", listed(names));
            return Err(Error::with_detail(ErrorKind::IdentityNotAllowed, detail));
        }
        self.allowed.check(names)
    }

    fn verify_der(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: (Purpose, Option<&ServerName<'_>>),
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let leaf = Certificate::read(der).map_err(verifier_state::stash_error)?;
        let presented = Presented {
            der,
            leaf,
            intermediates,
            purpose: role.0,
            now,
        };
        let issuers = self
            .verify(&presented, role.1)
            .map_err(verifier_state::stash_error)?;
        verifier_state::set_issuers(issuers);
        Ok(())
    }

    /// Verifies the CertificateVerify signature. rustls parses only version 3 certificates, so
    /// older ones are passed as a raw public key.
    fn verify_handshake_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.algorithms;
        match Certificate::parse(der).filter(|leaf| !leaf.is_version_3()) {
            Some(old) => {
                verify_tls13_signature_with_raw_key(message, &old.key_der(), signed, algorithms)
            }
            None => verify_tls13_signature(message, der, signed, algorithms),
        }
    }
}

/// Whether the certificate is valid for `host`, a DNS name or IP address (RFC 9525).
pub(crate) fn is_valid_for_host(der: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(leaf), Ok(name)) = (EndEntityCert::try_from(der), ServerName::try_from(host)) else {
        return false;
    };
    leaf.verify_is_valid_for_subject_name(&name).is_ok()
}

fn name_mismatch(dialled: &str, names: &[Name]) -> Error {
    let is_dns_entry = |name: &Name| matches!(name, Name::Dns(text) if text == dialled);
    if names.iter().any(is_dns_entry) && dialled.parse::<IpAddr>().is_ok() {
        let detail = format!("it holds {dialled} as a DNS name, not as an address");
        return Error::with_detail(ErrorKind::NameMismatch, detail)
            .with_remedy("issue it with IP: before the address, not with DNS:");
    }
    let detail = format!("dialled: {dialled}, its names: {}", listed(names));
    let error = Error::with_detail(ErrorKind::NameMismatch, detail);
    if names.iter().any(|name| has_final_dot_for(name, dialled)) {
        return error.with_remedy("a name with a final dot never matches: issue it without one");
    }
    match names
        .iter()
        .any(|name| is_short_wildcard_for(name, dialled))
    {
        true => error.with_remedy(
            "a wildcard needs two more labels, as in *.brokers.internal: use such names, or add \
             the dialled name to the certificate",
        ),
        false => error,
    }
}

/// Whether `name` is `host`, but with a final dot, which RFC 5280 does not allow.
fn has_final_dot_for(name: &Name, host: &str) -> bool {
    let bare = name.text().strip_suffix('.');
    bare.is_some_and(|bare| bare.eq_ignore_ascii_case(host.trim_end_matches('.')))
}

/// Whether `name` would match `host`, but that webpki ignores a wildcard before a single label.
fn is_short_wildcard_for(name: &Name, host: &str) -> bool {
    let domains = name.text().strip_prefix("*.").zip(host.split_once('.'));
    domains.is_some_and(|(own, (_, other))| !own.contains('.') && own.eq_ignore_ascii_case(other))
}

fn domain(
    options: &Options,
    allowed: &IdentityFilter,
    own: &[Credentials],
) -> Result<Option<String>, Error> {
    if options.profile != Profile::Spiffe || allowed.is_restricted() {
        return Ok(None);
    }
    let reason = "must name peers: without a certificate of one's own there is no trust domain";
    let own = own
        .first()
        .ok_or_else(|| Error::configuration("allowed_identities", reason))?;
    spiffe_domain(own.leaf.names()).map(|domain| Some(domain.to_owned()))
}

/// Identity rules make client certificates mandatory, because a peer without a certificate has no
/// names to check.
fn client_auth(options: &Options) -> ClientAuth {
    let has_rules = !options.allowed_identities.is_empty()
        || !options.node_identities.is_empty()
        || !options.role_identities.is_empty();
    match has_rules {
        true => ClientAuth::Required,
        false => options.client_auth,
    }
}

/// Decides what becomes of a client whose certificate is from a public CA.
pub(crate) fn public_clients(options: &Options) -> PublicClients {
    // Only a listener that admits anonymous clients loses nothing by admitting these as well.
    let is_open = client_auth(options) == ClientAuth::Optional;
    match admits_any_name(options) {
        false => PublicClients::Verified,
        true if is_open && options.checks_public_names => PublicClients::Unauthenticated,
        true => PublicClients::Refused,
    }
}

/// Whether clients are asked for a certificate, and any name in it is enough.
fn admits_any_name(options: &Options) -> bool {
    let binds_names = are_specific(options.node_identities.iter().map(|(_, pattern)| pattern));
    let is_own_domain = options.profile == Profile::Spiffe && grants(options).next().is_none();
    client_auth(options) != ClientAuth::None
        && !(are_specific(grants(options)) || binds_names || is_own_domain)
}

fn grants(options: &Options) -> impl Iterator<Item = &String> {
    let patterns = options.allowed_identities.iter();
    patterns.filter(|pattern| !pattern.starts_with('!'))
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let role = (Purpose::Server, Some(server_name));
        self.verify_der(end_entity, intermediates, role, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_handshake_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn offer_client_auth(&self) -> bool {
        self.client_auth != ClientAuth::None
    }

    fn client_auth_mandatory(&self) -> bool {
        self.client_auth == ClientAuth::Required
    }

    /// Lists no acceptable CAs in the certificate request. Their names would reveal the trust store
    /// to unauthenticated clients, and cannot describe a pinned certificate.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify_der(end_entity, intermediates, (Purpose::Client, None), now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_handshake_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
