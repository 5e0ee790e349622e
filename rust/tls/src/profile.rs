//! The checks that each certificate profile adds to the verification of the certification path.

use crate::certificate::{Certificate, Presented, Purpose};
use crate::config::Profile;
use crate::error::{Error, ErrorKind};
use crate::identity::spiffe_domain;
use crate::weakness;

/// Checks that a leaf certificate meets the rules of `profile` for the TLS role `purpose`.
pub(crate) fn check_leaf(
    profile: Profile,
    leaf: &Certificate,
    purpose: Purpose,
) -> Result<(), Error> {
    if leaf.allows(purpose) == Some(false) {
        return Err(wrong_usage(match purpose {
            Purpose::Server => "its extended key usage lacks serverAuth",
            Purpose::Client => "its extended key usage lacks clientAuth",
        }));
    }
    check_version_and_strength(profile, leaf)?;
    match profile {
        Profile::Standard | Profile::Zeebe | Profile::Grpcio => Ok(()),
        Profile::Strict => check_strict(leaf, purpose),
        Profile::Spiffe => check_svid(leaf),
    }
}

/// Checks the X.509 version, key strength and signature algorithm of a leaf or an intermediate.
pub(crate) fn check_version_and_strength(
    profile: Profile,
    certificate: &Certificate,
) -> Result<(), Error> {
    if profile == Profile::Zeebe {
        return Ok(());
    }
    if !certificate.is_version_3() && profile != Profile::Grpcio {
        return Err(ErrorKind::CertificateVersion.into());
    }
    let weakness = weakness::of_key(certificate.key());
    match weakness.or_else(|| weakness::of_signature(certificate.signature_algorithm())) {
        Some(weakness) => Err(Error::with_detail(ErrorKind::BadCertificate, weakness)),
        None => Ok(()),
    }
}

/// Checks that an issuer's key usage allows signing certificates. webpki checks only CA:TRUE.
pub(crate) fn check_issuer(issuer: &Certificate) -> Result<(), Error> {
    if issuer.may_sign_certificates() {
        return Ok(());
    }
    let detail = format!("the key usage of {} lacks keyCertSign", issuer.subject());
    Err(Error::with_detail(ErrorKind::UntrustedIssuer, detail))
}

/// Checks this node's own leaf, which must be valid for at least one of `purposes`.
pub(crate) fn check_own(
    profile: Profile,
    leaf: &Certificate,
    purposes: &[Purpose],
) -> Result<(), Error> {
    let results = purposes.iter().map(|one| check_leaf(profile, leaf, *one));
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
    let refused = |why: &str| {
        let detail = format!("{} {why}", ca.subject());
        Err(Error::with_detail(ErrorKind::UntrustedIssuer, detail))
    };
    let depth = intermediates
        .iter()
        .filter(|one| !one.is_self_issued())
        .count();
    if ca.path_length().is_some_and(|most| depth > most) {
        return refused("allows fewer CAs below it");
    }
    match ca.allows(presented.purpose) {
        Some(false) => refused("may not issue for this role, by its extended key usage"),
        _ => Ok(()),
    }
}

fn check_strict(leaf: &Certificate, purpose: Purpose) -> Result<(), Error> {
    if leaf.allows(purpose).is_none() {
        return Err(wrong_usage("it has no extended key usage"));
    }
    check_not_ca(leaf)?;
    match leaf.key_usage() {
        None => Err(wrong_usage("it has no key usage")),
        Some(usage) if usage.digital_signature() => Ok(()),
        Some(_) => Err(wrong_usage("its key usage lacks digitalSignature")),
    }
}

/// Checks a SPIFFE leaf certificate, whose key may sign handshakes but not certificates or CRLs
/// (X.509-SVID specification, section 4).
fn check_svid(leaf: &Certificate) -> Result<(), Error> {
    check_not_ca(leaf)?;
    let roles = [Purpose::Server, Purpose::Client].map(|role| leaf.allows(role));
    if roles.contains(&Some(false)) {
        return Err(wrong_usage(
            "its extended key usage lacks serverAuth or clientAuth",
        ));
    }
    match leaf.key_usage() {
        Some(usage) if usage.key_cert_sign() || usage.crl_sign() => {
            return Err(wrong_usage("its key usage holds keyCertSign or cRLSign"));
        }
        Some(usage) if usage.digital_signature() => {}
        _ => return Err(wrong_usage("its key usage lacks digitalSignature")),
    }
    spiffe_domain(leaf.names()).map(|_| ())
}

fn check_not_ca(leaf: &Certificate) -> Result<(), Error> {
    match leaf.has_ca_flag() {
        true => Err(wrong_usage("it is a CA certificate (CA:TRUE)")),
        false => Ok(()),
    }
}

fn wrong_usage(detail: &str) -> Error {
    Error::with_detail(ErrorKind::WrongKeyUsage, detail)
}
