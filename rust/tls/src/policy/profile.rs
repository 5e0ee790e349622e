//! The checks that each certificate profile adds to the verification of the certification path.

use crate::config::Profile;
use crate::error::{Error, ErrorKind};
use crate::policy::identity::spiffe_domain;
use crate::x509::certificate::{Certificate, Presented};
use crate::x509::defect::{Defect, OTHER_CA};
use crate::x509::purpose::Purpose;
use crate::x509::weakness;

/// Whether `profile` refuses a certificate with this defect in both TLS roles.
pub(crate) fn refuses(profile: Profile, defect: &Defect) -> bool {
    match defect {
        Defect::OldVersion => !matches!(profile, Profile::Zeebe | Profile::Grpcio),
        Defect::WeakKey(_) | Defect::WeakSignature => profile != Profile::Zeebe,
        Defect::NoExtendedKeyUsage => profile == Profile::Strict,
        Defect::LeafIsCa | Defect::NoKeyUsage | Defect::LacksDigitalSignature => {
            matches!(profile, Profile::Strict | Profile::Spiffe)
        }
        // X.509-SVID specification, section 4.
        Defect::LacksRole(_) | Defect::LeafMayIssue => profile == Profile::Spiffe,
        Defect::Malformed
        | Defect::Pkcs7
        | Defect::Before1970
        | Defect::LongSerial
        | Defect::NotYetValid(_)
        | Defect::Expired(_)
        | Defect::IssuerIsNoCa
        | Defect::IssuerHasOwnKey => true,
    }
}

/// The defects of a certificate's X.509 version, key and signature algorithm.
pub(crate) fn weaknesses(certificate: &Certificate) -> impl Iterator<Item = Defect> {
    let is_weakly_signed = weakness::is_old_signature(certificate.signature_algorithm());
    let found = [
        (!certificate.is_version_3()).then_some(Defect::OldVersion),
        weakness::of_key(certificate.key()).map(Defect::WeakKey),
        is_weakly_signed.then_some(Defect::WeakSignature),
    ];
    found.into_iter().flatten()
}

/// The defects of the extensions that say what a leaf may be used for.
pub(crate) fn usage_defects(leaf: &Certificate) -> impl Iterator<Item = Defect> {
    let usage = leaf.key_usage();
    let may_issue = usage.is_some_and(|usage| usage.key_cert_sign() || usage.crl_sign());
    let may_not_sign = usage.is_some_and(|usage| !usage.digital_signature());
    let found = [
        leaf.allows(Purpose::Server)
            .is_none()
            .then_some(Defect::NoExtendedKeyUsage),
        leaf.has_ca_flag().then_some(Defect::LeafIsCa),
        role_defect(leaf, Purpose::Server),
        role_defect(leaf, Purpose::Client),
        may_issue.then_some(Defect::LeafMayIssue),
        usage.is_none().then_some(Defect::NoKeyUsage),
        may_not_sign.then_some(Defect::LacksDigitalSignature),
    ];
    found.into_iter().flatten()
}

pub(crate) fn role_defect(certificate: &Certificate, purpose: Purpose) -> Option<Defect> {
    (certificate.allows(purpose) == Some(false)).then_some(Defect::LacksRole(purpose))
}

/// Checks that a leaf certificate meets the rules of `profile` for the TLS role `purpose`.
pub(crate) fn check_leaf(
    profile: Profile,
    leaf: &Certificate,
    purpose: Purpose,
) -> Result<(), Error> {
    let mut defects = weaknesses(leaf).chain(usage_defects(leaf));
    let refused = || defects.find(|defect| refuses(profile, defect));
    match role_defect(leaf, purpose).or_else(refused) {
        Some(defect) => Err(defect.into()),
        None if profile == Profile::Spiffe => spiffe_domain(leaf.names()).map(drop),
        None => Ok(()),
    }
}

/// Checks what webpki omits for an intermediate CA: its key usage, key strength and signature.
pub(crate) fn check_intermediate(profile: Profile, ca: &Certificate) -> Result<(), Error> {
    check_issuer(ca)?;
    match weaknesses(ca).find(|defect| refuses(profile, defect)) {
        Some(defect) => Err(defective_ca(defect.kind(), ca, &defect)),
        None => Ok(()),
    }
}

/// The error for a chain whose CA has `defect`.
pub(crate) fn defective_ca(kind: ErrorKind, ca: &Certificate, defect: &Defect) -> Error {
    unfit_ca(kind, ca, &format!("cannot be used: {defect}")).with_remedy(defect.remedy_for_ca())
}

/// Checks that an issuer's key usage allows signing certificates. webpki checks only CA:TRUE.
pub(crate) fn check_issuer(issuer: &Certificate) -> Result<(), Error> {
    if issuer.may_sign_certificates() {
        return Ok(());
    }
    let detail = format!("the key usage of {} lacks keyCertSign", issuer.subject());
    let error = Error::with_detail(ErrorKind::UntrustedIssuer, detail);
    Err(error.about_ca().with_remedy(OTHER_CA))
}

/// The error for a chain whose CA is at fault. `why` follows the CA's name.
pub(crate) fn unfit_ca(kind: ErrorKind, ca: &Certificate, why: &str) -> Error {
    let error = Error::with_detail(kind, format!("{} {why}", ca.subject()));
    error.about_ca().with_remedy(OTHER_CA)
}

/// Checks this node's own leaf, which must be valid for at least one of `purposes`.
pub(crate) fn check_own(
    profile: Profile,
    leaf: &Certificate,
    purposes: &[Purpose],
) -> Result<(), Error> {
    let results = purposes
        .iter()
        .map(|purpose| check_leaf(profile, leaf, *purpose));
    let best = results.reduce(|first, next| first.or_else(|error| next.map_err(|_| error)));
    best.unwrap_or(Ok(()))
}

/// Checks the trust anchor's key usage, validity period, path length and extended key usage, all of
/// which webpki ignores for anchors.
pub(crate) fn check_ca(
    profile: Profile,
    ca: &Certificate,
    intermediates: &[Certificate],
    presented: &Presented<'_>,
) -> Result<(), Error> {
    if profile == Profile::Zeebe {
        return Ok(());
    }
    check_issuer(ca)?;
    ca.check_validity(presented.now)?;
    let below = intermediates.iter().filter(|ca| !ca.is_self_issued());
    check_anchor(profile, ca, below.count(), presented.purpose)
}

/// Checks a trust anchor with `depth` intermediates below it, except for its validity period.
pub(crate) fn check_anchor(
    profile: Profile,
    ca: &Certificate,
    depth: usize,
    purpose: Purpose,
) -> Result<(), Error> {
    if profile == Profile::Zeebe {
        return Ok(());
    }
    check_issuer(ca)?;
    check_path_length(ca, depth)?;
    check_role(ErrorKind::UntrustedIssuer, ca, purpose)
}

pub(crate) fn check_path_length(ca: &Certificate, depth: usize) -> Result<(), Error> {
    match ca.path_length().is_some_and(|most| depth > most) {
        true => Err(unfit_ca(
            ErrorKind::UntrustedIssuer,
            ca,
            "allows fewer CAs below it",
        )),
        false => Ok(()),
    }
}

/// Checks that a CA's extended key usage leaves `purpose` to the certificates below it.
pub(crate) fn check_role(kind: ErrorKind, ca: &Certificate, purpose: Purpose) -> Result<(), Error> {
    if ca.allows(purpose) != Some(false) {
        return Ok(());
    }
    let usage = purpose.usage_name();
    let why =
        format!("may not issue for this role, by its extended key usage, which lacks {usage}");
    Err(unfit_ca(kind, ca, &why))
}
