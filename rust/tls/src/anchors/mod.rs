//! The trust store: CAs, and pinned certificates, which are trusted by their exact bytes.
//!
//! webpki accepts any certificate as a trust anchor, with or without the CA flag. A trust file
//! often contains nodes' own certificates, and a node's chain always starts with one; as anchors,
//! they would let any node's key issue identities. So only version 3 certificates with CA:TRUE
//! become anchors, and never one with this node's own key. All others are pins. The profile
//! `Grpcio` follows OpenSSL instead: a self-issued version 1 certificate is a CA too, and a CA may
//! have the node's key.
//!
//! A CA whose issuer is also trusted is not an anchor, because webpki ends a path at the first
//! anchor without checking its revocation. Here the path continues to the issuer, whose CRLs and
//! constraints apply, as in OpenSSL.

pub(crate) mod ca;
mod listed_roots;
pub(crate) mod named_trust;
pub(crate) mod public_cas;

use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, TrustAnchor};

use crate::anchors::ca::Ca;
use crate::anchors::named_trust::NamedTrust;
use crate::anchors::public_cas::PublicCas;
use crate::config::{
    CRL_BYTES_MAX, Options, Password, Profile, SOURCE_BYTES_MAX, Source, TrustSource,
};
use crate::error::{Error, ErrorKind};
use crate::files::certificates;
use crate::files::crl_file::holds_crl;
use crate::files::pem;
use crate::files::source::{self, Content, TRUST_OPTION};
use crate::keys::{self, Credentials};
use crate::x509::certificate::{Certificate, Presented, subject_of};
use crate::x509::defect::Defect;
use crate::x509::unreadable;

const UNUSED_CRL: &str = "holds a revocation list, which has no effect here";
const NOBODY: &str =
    "has no certificate, so every peer's certificate is refused; add a CA or a pin";

/// The trust store: trusted CAs, and pinned certificates, which are trusted by their exact bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Anchors {
    /// The trust anchors in webpki's form. `roots[i]` belongs to `cas[i]`.
    roots: Vec<TrustAnchor<'static>>,
    /// All trusted CAs: first the anchors, then those issued by another trusted CA.
    cas: Vec<Arc<Ca>>,
    /// The pinned certificates, which a peer may present as its leaf, sorted for binary search.
    /// Trusted CAs are pinned too: a peer that can present a CA's own certificate has its key, and
    /// could issue itself any other.
    pins: Vec<CertificateDer<'static>>,
    /// The CAs from all sources but the operating system.
    chosen: Vec<Arc<Ca>>,
    pub(crate) named: Arc<NamedTrust>,
    pub(crate) public: PublicCas,
    /// The subjects of the trusted certificates that cannot issue others, and the reasons.
    non_issuers: Vec<(Vec<u8>, Defect)>,
    /// One message for each certificate that was ignored, with the reason.
    pub(crate) warnings: Vec<String>,
    /// One message for each file with bytes that are neither PEM nor a comment.
    pub(crate) errors: Vec<String>,
    /// Whether a file has only comments, by which the user means to trust nobody.
    has_emptied_file: bool,
}

impl Anchors {
    /// Loads the certificates of every source in `options.trust`.
    pub(crate) fn load(
        options: &Options,
        own: &[Credentials],
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Self, Error> {
        let (mut anchors, mut named) = (Self::default(), NamedTrust::default());
        for source in &options.trust {
            let (certificates, name) = anchors.collect(source, options, own)?;
            let (known, pinned) = (anchors.cas.len(), anchors.pins.len());
            let warnings = anchors.add_all(certificates, &name, options, own)?;
            // The user did not choose the operating system's CAs, so their defects cause no
            // warning.
            if !matches!(source, TrustSource::System) {
                anchors.warnings.extend(warnings);
                anchors.chosen.extend_from_slice(&anchors.cas[known..]);
            }
            if matches!(source, TrustSource::Source(_)) {
                named.pins.extend_from_slice(&anchors.pins[pinned..]);
                named.cas.extend_from_slice(&anchors.cas[known..]);
            }
        }
        anchors.named = Arc::new(named);
        anchors.public = PublicCas::among(&anchors.cas, options.public_roots, algorithms);
        anchors.finish(algorithms)
    }

    /// Returns the certificates of `source`, and its name for messages.
    fn collect(
        &mut self,
        source: &TrustSource,
        options: &Options,
        own: &[Credentials],
    ) -> Result<(Vec<CertificateDer<'static>>, String), Error> {
        match source {
            TrustSource::Chain if options.profile == Profile::Strict => {
                let reason = "is one's own chain; the profile strict wants authorities to be named";
                Err(Error::configuration(TRUST_OPTION, reason))
            }
            TrustSource::Chain => {
                let chain = own.iter().flat_map(Credentials::chain).cloned().collect();
                Ok((chain, "certificate_chain".to_owned()))
            }
            TrustSource::System => Ok((system()?, "system".to_owned())),
            TrustSource::Source(source) | TrustSource::InheritedChain(source) => {
                let content = read_source(source, options, &mut self.warnings)?;
                let password = options.private_key_password.as_ref();
                Ok((self.parse(&content, password)?, content.name))
            }
        }
    }

    /// Returns the certificates of a trust file, and records what it has besides them.
    fn parse(
        &mut self,
        content: &Content,
        password: Option<&Password>,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        let trusted = certificates::read_trusted(content, password)?;
        self.warnings.extend(trusted.warning_for(content));
        self.errors.extend(certificates::stray_line(content));
        self.has_emptied_file |= pem::has_only_comments(&content.bytes);
        Ok(trusted.certificates)
    }

    /// Adds the certificates of the source `name`, and returns a warning for each defect.
    fn add_all(
        &mut self,
        certificates: Vec<CertificateDer<'static>>,
        name: &str,
        options: &Options,
        own: &[Credentials],
    ) -> Result<Vec<String>, Error> {
        let mut warnings = Vec::new();
        for (index, der) in certificates.into_iter().enumerate() {
            let subject = subject_of(&der).map_or(String::new(), |name| format!(" ({name})"));
            let problem = self.add(der, options, own)?;
            let number = index + 1;
            warnings.extend(
                problem.map(|text| format!("{name}: certificate {number}{subject} {text}")),
            );
        }
        Ok(warnings)
    }

    /// Prepares the added certificates for lookups. An empty store is an error, unless a file has
    /// only comments.
    fn finish(mut self, algorithms: &WebPkiSupportedAlgorithms) -> Result<Self, Error> {
        if self.pins.is_empty() {
            if !self.has_emptied_file {
                return Err(empty_trust_error(&self.warnings));
            }
            self.warnings.push(format!("{TRUST_OPTION}: {NOBODY}"));
        }
        self.pins
            .sort_unstable_by(|left, right| left.as_ref().cmp(right.as_ref()));
        self.order_roots_first(algorithms);
        Ok(self)
    }

    /// Adds a certificate to the trust store: as a pinned certificate, and also as a CA if it
    /// qualifies. A defect is returned as warning text, not as an error: trust files grow over
    /// years, and one unusable certificate must not invalidate the others.
    fn add(
        &mut self,
        der: CertificateDer<'static>,
        options: &Options,
        own: &[Credentials],
    ) -> Result<Option<String>, Error> {
        let Some(certificate) = Certificate::parse(&der) else {
            let defect = unreadable::defect(&der).unwrap_or(Defect::Malformed);
            let warning = format!("is left out: {defect}; {}", defect.remedy_for_ca());
            if let Ok(anchor) = webpki::anchor_from_trusted_cert(&der) {
                self.non_issuers.push((anchor.subject.to_vec(), defect));
            }
            return Ok(Some(warning));
        };
        let is_own = own
            .iter()
            .any(|own| own.leaf.key_der() == certificate.key_der());
        self.pins.push(der.clone());
        let is_v1_root = !certificate.is_version_3() && certificate.is_self_issued();
        let is_ca = match options.profile {
            Profile::Grpcio => certificate.is_ca() || is_v1_root,
            _ => certificate.is_ca() && !is_own,
        };
        if !is_ca {
            let defect = if certificate.is_ca() {
                Defect::IssuerHasOwnKey
            } else {
                Defect::IssuerIsNoCa
            };
            self.non_issuers
                .push((certificate.subject_content(), defect));
            return Ok(None);
        }
        if webpki::anchor_from_trusted_cert(&der).is_err() {
            return Ok(Some(
                "is left out: it cannot be used as a CA; remove it".to_owned(),
            ));
        }
        let is_past_end = certificate.not_after() < keys::now(options)?;
        let has_expired = is_past_end && options.profile != Profile::Zeebe;
        self.cas.push(Arc::new(Ca {
            der,
            certificate,
            has_expired,
        }));
        Ok(has_expired.then(|| "has expired and is ignored; remove it".to_owned()))
    }

    /// Moves the trust anchors to the front of `cas` and fills `roots`. An anchor is a CA that is
    /// self-signed or has no unexpired trusted issuer.
    fn order_roots_first(&mut self, algorithms: &WebPkiSupportedAlgorithms) {
        let issued = |by: &Arc<Ca>, ca: &Arc<Ca>| {
            !by.has_expired && by.issued(&ca.der, &ca.certificate, algorithms)
        };
        let all = std::mem::take(&mut self.cas);
        let is_root = |ca: &Arc<Ca>| issued(ca, ca) || !all.iter().any(|by| issued(by, ca));
        let (mut roots, mut rest): (Vec<_>, Vec<_>) = all.iter().cloned().partition(is_root);
        let mut below: Vec<Arc<Ca>> = Vec::new();
        loop {
            let has_issuer = |ca: &Arc<Ca>| roots.iter().chain(&below).any(|by| issued(by, ca));
            let (found, left): (Vec<_>, Vec<_>) = rest.into_iter().partition(has_issuer);
            rest = left;
            if found.is_empty() {
                break;
            }
            below.extend(found);
        }
        // The CAs left in `rest` descend from CAs that cross-signed each other. Such a cycle has no
        // root, so they all become trust anchors.
        roots.append(&mut rest);
        let anchor = |ca: &Arc<Ca>| {
            let anchor = webpki::anchor_from_trusted_cert(&ca.der);
            anchor.ok().map(|anchor| anchor.to_owned())
        };
        self.roots = roots.iter().filter_map(anchor).collect();
        self.cas = roots.into_iter().chain(below).collect();
    }

    /// The trust anchors at which a certification path may end.
    pub(crate) fn roots(&self) -> &[TrustAnchor<'static>] {
        &self.roots
    }

    /// Whether a certification path may end at the certificate `der`.
    pub(crate) fn is_anchor(&self, der: &[u8]) -> bool {
        self.cas().take(self.roots.len()).any(|ca| *ca.der == *der)
    }

    /// All trusted CAs.
    pub(crate) fn cas(&self) -> impl Iterator<Item = &Arc<Ca>> {
        self.cas.iter()
    }

    /// All trusted certificates, sorted.
    pub(crate) fn pins(&self) -> &[CertificateDer<'static>] {
        &self.pins
    }

    /// The CA of `anchor`, which must be borrowed from [`roots`](Self::roots). It is found by
    /// address, because a renewed CA has the same name and key as the old one.
    pub(crate) fn ca_of(&self, anchor: &TrustAnchor<'_>) -> Option<&Arc<Ca>> {
        let index = self
            .roots
            .iter()
            .position(|root| std::ptr::eq(root, anchor))?;
        self.cas.get(index)
    }

    /// The intermediates available to path building: those that the peer presented, and the trusted
    /// CAs that are not anchors.
    pub(crate) fn issuers<'a>(
        &'a self,
        presented: &'a [CertificateDer<'a>],
    ) -> Vec<CertificateDer<'a>> {
        let trusted = self.cas[self.roots.len()..].iter().map(|ca| &ca.der);
        let others = trusted.filter(|der| !presented.contains(der));
        let all = presented.iter().chain(others);
        all.map(|der| CertificateDer::from(der.as_ref())).collect()
    }

    /// The unexpired CAs that the user has chosen, as opposed to those of the operating system.
    pub(crate) fn chosen_cas(&self) -> impl Iterator<Item = &Certificate> {
        let valid = self.chosen.iter().filter(|ca| !ca.has_expired);
        valid.map(|ca| &ca.certificate)
    }

    /// A chosen CA that is not known to be public, but is in the operating system's store, or was
    /// issued by one that is.
    pub(crate) fn system_ca(&self, algorithms: &WebPkiSupportedAlgorithms) -> Option<&Certificate> {
        let store = rustls_native_certs::load_native_certs().certs;
        let roots = store.iter().flat_map(webpki::anchor_from_trusted_cert);
        let roots: Vec<_> = roots.collect();
        let valid = self.chosen.iter().filter(|ca| !ca.has_expired);
        let mut private = valid.filter(|ca| !self.public.contains(&ca.certificate));
        let found = private.find(|ca| public_cas::leads_to(ca, &roots, algorithms));
        found.map(|ca| &ca.certificate)
    }

    /// A trusted public CA, if the store has nothing else that could admit a client.
    ///
    /// The source `chain` also pins the node's own leaf. That pin is ignored here, because the user
    /// means the leaf's CA. A file of only comments counts as another source, so that a node still
    /// starts after the file's last pin was removed.
    pub(crate) fn sole_public_ca(&self, own: &[Credentials]) -> Option<&Certificate> {
        let found = self.public.first().filter(|_| !self.has_emptied_file)?;
        let is_public = |der: &CertificateDer<'_>| {
            Certificate::parse(der).is_some_and(|parsed| self.public.contains(&parsed))
        };
        let is_implied = |der: &CertificateDer<'static>| {
            let mut chains = own.iter().map(Credentials::chain);
            chains.any(|chain| chain[0] == *der && chain.iter().any(is_public))
                && !self.named.pins.contains(der)
        };
        let is_ignored =
            |der: &CertificateDer<'_>| self.cas().any(|ca| ca.has_expired && ca.der == *der);
        let mut others = self.pins.iter().filter(|der| !is_public(der));
        (others.all(|der| is_implied(der) || is_ignored(der))).then_some(found)
    }

    /// The trusted CAs that a certificate of `chain` names as its issuer.
    pub(crate) fn issuers_of<'a>(
        &'a self,
        chain: &'a [&Certificate],
    ) -> impl Iterator<Item = &'a Certificate> {
        let all = self.cas.iter().map(|ca| &ca.certificate);
        all.filter(|ca| chain.iter().any(|certificate| certificate.names_issuer(ca)))
    }

    /// Explains why the trusted certificate that `certificate` names as its issuer is no CA.
    pub(crate) fn non_issuer_of(&self, certificate: &Certificate) -> Option<Error> {
        let name = certificate.issuer_content();
        let (_, defect) = self
            .non_issuers
            .iter()
            .find(|(subject, _)| *subject == name)?;
        let issuer = certificate.issuer();
        let detail = format!("{issuer} is in the trust store, but cannot issue: {defect}");
        let error = Error::with_detail(ErrorKind::UntrustedIssuer, detail);
        Some(error.about_ca().with_remedy(defect.remedy_for_ca()))
    }

    /// The trusted CAs above a presented leaf, from the one that signed it up to a trust anchor.
    /// Empty if no trusted CA signed it. Of a CA and its renewal, one that is valid now is chosen,
    /// and then one whose key usage allows more.
    pub(crate) fn above(
        &self,
        presented: &Presented<'_>,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Vec<&Arc<Ca>> {
        let now = presented.now;
        let (mut der, mut certificate) = (presented.der.as_ref(), &presented.leaf);
        let (mut path, mut candidates) = (Vec::new(), &self.cas[..]);
        loop {
            let all = candidates.iter().enumerate();
            let signers = all.filter(|(_, ca)| ca.issued(der, certificate, algorithms));
            let defects = |ca: &Certificate| {
                let is_valid = ca.check_validity(now).is_ok();
                (!is_valid, !ca.may_sign_certificates(), !ca.may_sign_crls())
            };
            let Some((index, ca)) = signers.min_by_key(|(_, ca)| defects(&ca.certificate)) else {
                return path;
            };
            path.push(ca);
            if index < self.roots.len() {
                return path;
            }
            // `cas` lists a CA after its issuer, so a cycle cannot be followed.
            (der, certificate, candidates) = (&ca.der, &ca.certificate, &self.cas[..index]);
        }
    }

    /// Whether `leaf` equals a trusted certificate byte for byte.
    pub(crate) fn is_pinned(&self, leaf: &CertificateDer<'_>) -> bool {
        let by_bytes = |pin: &CertificateDer<'_>| pin.as_ref().cmp(leaf.as_ref());
        self.pins.binary_search_by(by_bytes).is_ok()
    }
}

/// A trust file as a node reads it, for connections that another TLS library verifies.
#[derive(Debug)]
pub struct TrustFile {
    /// The trusted certificates as DER.
    pub certificates: Vec<Vec<u8>>,
    /// Whether a path may end at a certificate that is not self-issued: an issuing CA without its
    /// root, or a pinned leaf.
    pub has_partial_chain: bool,
    /// One message for each part of the file that is ignored.
    pub warnings: Vec<String>,
    /// A message if the file has bytes that are neither PEM nor a comment.
    pub errors: Vec<String>,
}

/// Reads a trust file.
///
/// # Errors
/// [`ErrorKind::Configuration`](crate::ErrorKind::Configuration) if the source is unreadable or has
/// no usable certificate. A file of only comments is no error, and trusts nobody.
pub fn read_trust(source: &Source) -> Result<TrustFile, Error> {
    let content = Content::read(source, TRUST_OPTION)?;
    let (mut anchors, name) = (Anchors::default(), &content.name);
    let certificates = anchors.parse(&content, None)?;
    let defects = anchors.add_all(certificates, name, &Options::default(), &[])?;
    anchors.warnings.extend(defects);
    if holds_crl(&content.bytes) {
        anchors
            .warnings
            .push(format!("{name}: {UNUSED_CRL}; remove it"));
    }
    let anchors = anchors.finish(&default_provider().signature_verification_algorithms)?;
    let below = &anchors.cas[anchors.roots.len()..];
    let has_partial_chain = anchors.pins.iter().any(|der| {
        let is_end = !below.iter().any(|ca| ca.der == *der);
        is_end && Certificate::parse(der).is_some_and(|pin| !pin.is_self_issued())
    });
    Ok(TrustFile {
        certificates: anchors.pins.iter().map(|der| der.to_vec()).collect(),
        has_partial_chain,
        warnings: anchors.warnings,
        errors: anchors.errors,
    })
}

fn empty_trust_error(warnings: &[String]) -> Error {
    let reason = match warnings.first() {
        None => "is empty, so no peer could be verified; name a CA file".to_owned(),
        Some(first) => format!("holds no certificate that can be used: {first}"),
    };
    Error::configuration(TRUST_OPTION, reason)
}

/// Reads a trust file, which may hold revocation lists only if it is named for them too.
fn read_source(
    source: &Source,
    options: &Options,
    warnings: &mut Vec<String>,
) -> Result<Content, Error> {
    let name = source::name(source, TRUST_OPTION);
    let inherited = &options.inherited_revocation_lists;
    let mut lists = options.revocation_lists.iter().chain(inherited).peekable();
    let has_lists = lists.peek().is_some();
    let is_list = lists.any(|list| source::name(list, TRUST_OPTION) == name);
    let bytes_max = if is_list {
        CRL_BYTES_MAX
    } else {
        SOURCE_BYTES_MAX
    };
    let content = Content::read_up_to(source, TRUST_OPTION, bytes_max)?;
    if !is_list && holds_crl(&content.bytes) {
        let reason = format!("{UNUSED_CRL}; also name it in crl_paths");
        if !has_lists {
            return Err(content.error(reason));
        }
        warnings.push(format!("{}: {reason}", content.name));
    }
    Ok(content)
}

/// Loads the operating system's CAs. Unusable ones are skipped silently, because the user did not
/// choose them.
fn system() -> Result<Vec<CertificateDer<'static>>, Error> {
    let mut found = rustls_native_certs::load_native_certs().certs;
    found.retain(|der| {
        let parsed = Certificate::parse(der);
        parsed.is_some_and(|parsed| parsed.is_ca()) && webpki::anchor_from_trusted_cert(der).is_ok()
    });
    match found.is_empty() {
        true => Err(Error::configuration(
            TRUST_OPTION,
            "names the system's CAs, but none were found; install ca-certificates or set \
             SSL_CERT_FILE",
        )),
        false => Ok(found),
    }
}
