//! Builds and verifies the path from a presented leaf to a trust anchor.

use std::cell::RefCell;
use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::CertificateDer;
use webpki::{Cert, EndEntityCert, Error as PathError, VerifiedPath};

use crate::anchors::Anchors;
use crate::anchors::ca::Ca;
use crate::config::{CHAIN_CERTIFICATES_MAX, CHAIN_NAMESAKES_MAX, Profile};
use crate::crl::coverage;
use crate::crl::revocation::Crls;
use crate::error::{Error, ErrorKind, in_words};
use crate::policy::profile::{check_ca, check_intermediate, check_issuer};
use crate::verify::issuers::Verifier;
use crate::x509::certificate::{Certificate, Presented, malformed};
use crate::x509::defect::SIGN_AGAIN;
use crate::x509::purpose::Purpose;
use crate::x509::unreadable;
use crate::x509::unsupported;

/// What a peer's certification path is verified against: trust store, CRLs, signature algorithms
/// and certificate profile.
#[derive(Debug)]
pub(crate) struct Trust {
    pub(crate) anchors: Anchors,
    pub(crate) crls: Crls,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
    pub(crate) profile: Profile,
    pub(crate) public_clients: PublicClients,
    /// A further condition, if a failed reload has added CRLs that admit more peers.
    pub(crate) transition: Option<Box<Transition>>,
}

/// What becomes of a client whose certificate is from a public CA, which issues to anybody.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublicClients {
    /// It is verified like any other, because its name must be granted.
    Verified,
    /// It is refused, because any name would be enough.
    Refused,
    /// It is admitted like a client without a certificate, and the application checks its names.
    Unauthenticated,
}

/// The two settings of which one must accept a peer, until a reload succeeds.
#[derive(Debug)]
pub(crate) struct Transition {
    /// The old trust store and CRLs. Those that were renewed before they expired are replaced.
    pub(crate) old: Trust,
    /// The new trust store, if it can be read, with all CRLs.
    pub(crate) new: Option<Trust>,
}

impl Transition {
    fn check(&self, presented: &Presented<'_>) -> Result<(), Error> {
        match (self.old.check(presented), &self.new) {
            (Err(_), Some(new)) => new.check(presented).map(drop),
            (outcome, _) => outcome.map(drop),
        }
    }
}

/// The CAs on the verified certification path of a peer's leaf. CRLs that are loaded later are
/// checked against only these, not against every certificate that the peer presented.
#[derive(Debug, Default)]
pub(crate) struct VerifiedIssuers {
    pub(crate) intermediates: Vec<CertificateDer<'static>>,
    /// The trusted CA at the end of the certification path; `None` for a pinned leaf that has no
    /// trusted issuer.
    pub(crate) ca: Option<Arc<Ca>>,
    /// Whether the peer is a client that stays [unauthenticated](PublicClients::Unauthenticated).
    pub(crate) is_public: bool,
}

impl VerifiedIssuers {
    /// The issuers on a path of trusted CAs, which begins with the leaf's issuer.
    fn of(mut path: Vec<&Arc<Ca>>) -> Self {
        let ca = path.pop().cloned();
        let intermediates = path.iter().map(|ca| ca.der.clone()).collect();
        Self {
            intermediates,
            ca,
            is_public: false,
        }
    }

    /// Fails if a CRL revokes any certificate on the path, including the final CA.
    pub(crate) fn check(&self, leaf: &Certificate, crls: &Crls) -> Result<(), Error> {
        let intermediates = self
            .intermediates
            .iter()
            .filter_map(|der| Certificate::parse(der));
        let intermediates: Vec<_> = intermediates.collect();
        let ca = self.ca.as_ref().map(|ca| &ca.certificate);
        let path: Vec<_> = [leaf].into_iter().chain(&intermediates).chain(ca).collect();
        for (index, certificate) in path.iter().enumerate() {
            let own = certificate.is_self_issued().then_some(certificate);
            crls.check(certificate, path.get(index + 1).or(own).copied())?;
        }
        Ok(())
    }
}

impl Trust {
    /// Checks a presented chain's issuer, signatures, validity periods and revocation. A pinned
    /// leaf, which is itself in the trust store, needs no issuer.
    pub(crate) fn check(&self, presented: &Presented<'_>) -> Result<VerifiedIssuers, Error> {
        let issuers = match self.anchors.is_pinned(presented.der) {
            true => self.check_pinned(presented),
            false => self.check_unpinned(presented),
        }?;
        if let Some(transition) = &self.transition {
            transition.check(presented)?;
        }
        Ok(issuers)
    }

    /// Checks a chain as if its leaf were not pinned.
    pub(crate) fn check_unpinned(
        &self,
        presented: &Presented<'_>,
    ) -> Result<VerifiedIssuers, Error> {
        match presented.leaf.is_version_3() {
            true => self.check_path(presented),
            false => self.check_version_1(presented),
        }
    }

    fn check_pinned(&self, presented: &Presented<'_>) -> Result<VerifiedIssuers, Error> {
        presented.leaf.check_validity(presented.now)?;
        let issuers = VerifiedIssuers::of(self.anchors.above(presented, &self.algorithms));
        issuers.check(&presented.leaf, &self.crls)?;
        Ok(issuers)
    }

    /// Builds a valid certification path. webpki finds candidates with correct signatures and
    /// passes each to `check_candidate_path`. If all fail, a revocation is reported in preference
    /// to other errors.
    fn check_path(&self, presented: &Presented<'_>) -> Result<VerifiedIssuers, Error> {
        check_chain_limits(presented.intermediates)?;
        let end_entity = EndEntityCert::try_from(presented.der)
            .map_err(|error| self.explain(&error, presented))?;
        let issuers = self.anchors.issuers(presented.intermediates);
        let outcome = RefCell::new(None);
        let check_candidate = |path: &VerifiedPath<'_>| {
            let found = self.check_candidate_path(presented, path);
            let is_valid = found.is_ok();
            let mut kept = outcome.borrow_mut();
            if !matches!(&*kept, Some(Err(error)) if is_revocation(error)) || is_valid {
                *kept = Some(found);
            }
            is_valid.then_some(()).ok_or(PathError::UnknownIssuer)
        };
        let found = end_entity.verify_for_usage(
            self.algorithms.all,
            self.anchors.roots(),
            &issuers,
            presented.now,
            presented.purpose.key_usage(),
            None,
            Some(&check_candidate),
        );
        match (found, outcome.into_inner()) {
            (Ok(_), Some(outcome)) | (Err(_), Some(outcome @ Err(_))) => outcome,
            (Err(error), _) => Err(self.explain(&error, presented)),
            (Ok(_), None) => Err(malformed()),
        }
    }

    /// Converts a webpki error into ours. If the cause is an extension, a CA or a missing issuer,
    /// the result names it, which webpki does not.
    fn explain(&self, error: &PathError, presented: &Presented<'_>) -> Error {
        let leaf = &presented.leaf;
        let issuers = presented.intermediates.iter();
        let issuers: Vec<_> = issuers.filter_map(|der| Certificate::parse(der)).collect();
        let chain: Vec<_> = [leaf].into_iter().chain(&issuers).collect();
        let mut trusted = self.anchors.issuers_of(&chain);
        let described = describe(error, leaf);
        let found = match error {
            PathError::UnsupportedCriticalExtension | PathError::NameConstraintViolation => {
                let limits = || trusted.find_map(|root| unsupported::name_constraint(root, leaf));
                unsupported::of_chain(&chain).or_else(limits)
            }
            PathError::UnknownIssuer if trusted.next().is_none() => {
                self.explain_missing_issuer(&chain, presented)
            }
            PathError::CertExpired { .. } | PathError::CertNotValidYet { .. } => {
                let mut all = chain.iter().copied().chain(trusted);
                let is_same = |found: &Error| found.kind() == described.kind();
                all.find_map(|certificate| {
                    certificate
                        .check_validity(presented.now)
                        .err()
                        .filter(is_same)
                })
            }
            PathError::BadDerTime => unreadable_issuer(presented),
            PathError::RequiredEkuNotFoundContext(_)
                if leaf.allows(presented.purpose) == Some(false) =>
            {
                None
            }
            PathError::UnknownIssuer | PathError::CaUsedAsEndEntity => None,
            _ => self
                .issuer_fault(presented)
                .filter(|found| found.kind() == described.kind()),
        };
        found.unwrap_or(described)
    }

    /// Explains a chain that names no trusted CA as an issuer.
    fn explain_missing_issuer(
        &self,
        chain: &[&Certificate],
        presented: &Presented<'_>,
    ) -> Option<Error> {
        let leaf = &presented.leaf;
        let is_there = chain[1..].iter().any(|ca| leaf.names_issuer(ca));
        let mut issued = chain
            .iter()
            .filter(|certificate| !certificate.is_self_issued());
        let non_issuer = issued.find_map(|certificate| self.anchors.non_issuer_of(certificate));
        non_issuer.or_else(|| (!is_there).then(|| missing_issuer(leaf)))
    }

    fn issuer_fault(&self, presented: &Presented<'_>) -> Option<Error> {
        let leaf = (presented.der.as_ref(), &presented.leaf);
        self.verifier(presented.purpose)
            .fault(leaf, presented.intermediates)
    }

    /// Returns what finds the faults of a chain's CAs, for the role `purpose`.
    pub(crate) fn verifier(&self, purpose: Purpose) -> Verifier<'_> {
        Verifier {
            anchors: &self.anchors,
            algorithms: &self.algorithms,
            profile: self.profile,
            purpose,
        }
    }

    /// Applies the checks that webpki omits: the key strength, signature algorithm and key usage of
    /// each intermediate, the constraints of the trust anchor, and revocation.
    fn check_candidate_path(
        &self,
        presented: &Presented<'_>,
        path: &VerifiedPath<'_>,
    ) -> Result<VerifiedIssuers, Error> {
        let intermediates = path.intermediate_certificates().map(Cert::der);
        let intermediates: Vec<_> = intermediates.map(CertificateDer::into_owned).collect();
        let parsed = intermediates.iter().map(|der| self.check_intermediate(der));
        let parsed = parsed.collect::<Result<Vec<_>, _>>()?;
        let ca = self.anchors.ca_of(path.anchor());
        let ca = ca.ok_or_else(malformed)?;
        self.check_anchor(&ca.certificate, &parsed, presented)?;
        let below = [&presented.leaf].into_iter().chain(&parsed);
        let certificates: Vec<_> = below.chain([&ca.certificate]).collect();
        coverage::check(&self.crls, &certificates, presented.now)?;
        let issuers = VerifiedIssuers {
            intermediates,
            ca: Some(ca.clone()),
            is_public: self.stays_unauthenticated(&certificates[1..], presented),
        };
        issuers.check(&presented.leaf, &self.crls)?;
        Ok(issuers)
    }

    /// Checks that a path through `intermediates` may end at `ca`.
    fn check_anchor(
        &self,
        ca: &Certificate,
        intermediates: &[Certificate],
        presented: &Presented<'_>,
    ) -> Result<(), Error> {
        if self.public_clients == PublicClients::Refused && presented.purpose == Purpose::Client {
            let mut cas = [ca].into_iter().chain(intermediates);
            if let Some(public) = cas.find(|ca| self.anchors.public.contains(ca)) {
                return Err(public_client(public));
            }
        }
        check_ca(self.profile, ca, intermediates, presented)
    }

    /// Whether a path through `cas` admits its client without authenticating it. The system's store
    /// counts as public, because the user has not chosen its CAs.
    fn stays_unauthenticated(&self, cas: &[&Certificate], presented: &Presented<'_>) -> bool {
        let is_chosen = |ca: &&Certificate| {
            self.anchors
                .chosen_cas()
                .any(|chosen| chosen.key() == ca.key())
        };
        self.public_clients == PublicClients::Unauthenticated
            && presented.purpose == Purpose::Client
            && (cas.iter().any(|ca| self.anchors.public.contains(ca)) || !cas.iter().any(is_chosen))
    }

    fn check_intermediate(&self, der: &CertificateDer<'_>) -> Result<Certificate, Error> {
        let issuer = Certificate::read(der)?;
        check_intermediate(self.profile, &issuer)?;
        Ok(issuer)
    }

    /// Verifies an X.509 version 1 leaf, which OpenSSL issues when given no extensions. Nothing
    /// restricts such a certificate's use, so only the profiles `Zeebe` and `Grpcio` accept it, and
    /// only if a trusted CA issued it directly.
    fn check_version_1(&self, presented: &Presented<'_>) -> Result<VerifiedIssuers, Error> {
        let leaf = &presented.leaf;
        if !matches!(self.profile, Profile::Zeebe | Profile::Grpcio) {
            return Err(ErrorKind::CertificateVersion.into());
        }
        let above = self.anchors.above(presented, &self.algorithms);
        let refused = || match self.issuer_fault(presented) {
            Some(fault) => untrusted(leaf).with_details_of(fault),
            None => untrusted(leaf),
        };
        let ca = above.first().ok_or_else(refused)?;
        check_issuer(&ca.certificate)?;
        self.check_anchor(&ca.certificate, &[], presented)?;
        leaf.check_validity(presented.now)?;
        coverage::check(&self.crls, &[leaf, &ca.certificate], presented.now)?;
        let cas: Vec<_> = above.iter().map(|ca| &ca.certificate).collect();
        let issuers = VerifiedIssuers {
            is_public: self.stays_unauthenticated(&cas, presented),
            ..VerifiedIssuers::of(above)
        };
        issuers.check(leaf, &self.crls)?;
        Ok(issuers)
    }
}

fn is_revocation(error: &Error) -> bool {
    *error.kind() == ErrorKind::CertificateRevoked
}

/// Limits a presented chain's length and repeated subjects, and thus the number of certification
/// paths to try. An unauthenticated peer could otherwise make webpki spend its full budget of
/// 200,000 steps in every handshake; these limits allow about a thousand.
fn check_chain_limits(intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
    let too_many = |what: &str| Err(Error::with_detail(ErrorKind::BadCertificate, what));
    if intermediates.len() >= CHAIN_CERTIFICATES_MAX {
        return too_many("its chain has more than 16 certificates");
    }
    let parsed = intermediates.iter().map(|der| Certificate::parse(der));
    let mut names: Vec<_> = parsed.flatten().map(|ca| ca.subject_der()).collect();
    names.sort_unstable();
    let most = names.chunk_by(|left, right| left == right).map(<[_]>::len);
    match most.max() {
        Some(count) if count > CHAIN_NAMESAKES_MAX => {
            too_many("its chain has more than 3 certificates for one name")
        }
        _ => Ok(()),
    }
}

fn untrusted(leaf: &Certificate) -> Error {
    Error::with_detail(
        ErrorKind::UntrustedIssuer,
        format!("issued by {}", leaf.issuer()),
    )
}

fn public_client(ca: &Certificate) -> Error {
    let detail = format!("{} is a public CA, and no names are granted", ca.subject());
    Error::with_detail(ErrorKind::UntrustedIssuer, detail).with_remedy(
        "name the clients in the listener's allowed_identities (--allowed-identity), or give them \
         certificates of a private CA",
    )
}

/// The error for the first presented CA that cannot be parsed for a known reason.
fn unreadable_issuer(presented: &Presented<'_>) -> Option<Error> {
    let mut numbered = presented.intermediates.iter().zip(2..);
    let (defect, number) = numbered.find_map(|(der, at)| Some((unreadable::defect(der)?, at)))?;
    let detail = format!("certificate {number} of the chain: {defect}");
    let error = Error::with_detail(ErrorKind::BadCertificate, detail);
    Some(error.about_ca().with_remedy(defect.remedy()))
}

/// The error for a leaf whose issuer is neither trusted nor presented. Either side could be
/// misconfigured, so the remedy names both.
fn missing_issuer(leaf: &Certificate) -> Error {
    let issuer = leaf.issuer();
    let detail = format!("issued by {issuer}, which is neither trusted nor in the chain");
    Error::with_detail(ErrorKind::UntrustedIssuer, detail).with_remedy(
        "add the issuing CA to the verifier's trust, and keep its entries (by default, chain); or, \
         if a trusted CA issued it, add it to the chain of the certificate's owner",
    )
}

/// Maps a webpki error to ours. A wrong signature under a trusted CA's name, and an issuer that may
/// not issue certificates, both count as an untrusted issuer.
fn describe(error: &PathError, leaf: &Certificate) -> Error {
    let dated = |kind| Error::with_detail(kind, format!("issued for {}", leaf.subject()));
    match error {
        PathError::UnknownIssuer
        | PathError::InvalidSignatureForPublicKey
        | PathError::EndEntityUsedAsCa
        | PathError::PathLenConstraintViolated => untrusted(leaf),
        PathError::CertExpired { .. } => dated(ErrorKind::CertificateExpired),
        PathError::CertNotValidYet { .. } => dated(ErrorKind::CertificateNotYetValid),
        PathError::RequiredEkuNotFoundContext(_) => Error::with_detail(
            ErrorKind::WrongKeyUsage,
            "its extended key usage lacks the role",
        ),
        PathError::CaUsedAsEndEntity => {
            Error::with_detail(ErrorKind::WrongKeyUsage, "it is a CA certificate (CA:TRUE)")
        }
        PathError::NameConstraintViolation => {
            let detail = "its names are outside the name constraints of a CA above it";
            Error::with_detail(ErrorKind::BadCertificate, detail)
                .with_remedy("issue it for names that its CAs may sign for")
        }
        PathError::MaximumPathDepthExceeded => {
            let detail = "more than 6 intermediate CAs lead from it to a trusted one";
            Error::with_detail(ErrorKind::BadCertificate, detail)
                .with_remedy("put one of them into the verifiers' trust, in place of its root")
        }
        PathError::UnsupportedCertVersion => ErrorKind::CertificateVersion.into(),
        PathError::UnsupportedSignatureAlgorithmContext(_)
        | PathError::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            let detail = "a signature in its chain has an unsupported algorithm";
            Error::with_detail(ErrorKind::BadCertificate, detail).with_remedy(SIGN_AGAIN)
        }
        PathError::BadDer | PathError::BadDerTime | PathError::TrailingData(_) => malformed(),
        other => Error::with_detail(ErrorKind::BadCertificate, in_words(other)),
    }
}
