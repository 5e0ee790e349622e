//! The checks that each certificate profile adds to the verification of the certification path.

use crate::certificate::{Certificate, Presented, Purpose};
use crate::config::Profile;
use crate::error::{Error, ErrorKind};
use crate::identity::spiffe_domain;
use crate::weakness;

const NEW_KEY: &str = "make a new key, such as ECDSA P-256, and issue a certificate for it";
const OTHER_CA: &str = "get a certificate from another CA, or have this CA's certificate corrected";
pub(crate) const OTHER_CA_KEY: &str = "get a certificate from a CA with an RSA key of 2048 bits or \
     more, an ECDSA key on the named curve P-256, P-384 or P-521, or an Ed25519 key";
pub(crate) const SIGN_AGAIN: &str = "have it signed again with SHA-256, SHA-384 or SHA-512, and for \
     RSA-PSS with -sigopt rsa_pss_saltlen:digest";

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
fn check_version_and_strength(profile: Profile, certificate: &Certificate) -> Result<(), Error> {
    if profile == Profile::Zeebe {
        return Ok(());
    }
    if !certificate.is_version_3() && profile != Profile::Grpcio {
        return Err(ErrorKind::CertificateVersion.into());
    }
    let key = weakness::of_key(certificate.key()).map(|weakness| (weakness, NEW_KEY));
    let signature = weakness::of_signature(certificate.signature_algorithm());
    match key.or(signature.map(|weakness| (weakness, SIGN_AGAIN))) {
        Some((weakness, remedy)) => {
            Err(Error::with_detail(ErrorKind::BadCertificate, weakness).with_remedy(remedy))
        }
        None => Ok(()),
    }
}

/// Checks what webpki omits for an intermediate CA: its key usage, key strength and signature.
pub(crate) fn check_intermediate(profile: Profile, ca: &Certificate) -> Result<(), Error> {
    check_issuer(ca)?;
    check_version_and_strength(profile, ca).map_err(|error| {
        let why = match error.detail() {
            "" => "is not of X.509 version 3".to_owned(),
            weakness => format!("cannot be used: {weakness}"),
        };
        let unfit = unfit_ca(error.kind().clone(), ca, &why);
        match error.remedy() {
            SIGN_AGAIN => unfit.with_remedy(SIGN_AGAIN),
            _ => unfit,
        }
    })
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
    let below = intermediates.iter().filter(|one| !one.is_self_issued());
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
