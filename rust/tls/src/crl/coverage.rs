//! Requires a current CRL for each certificate on a path.
//!
//! webpki can do this too, but verifies the signature of each CRL in every handshake, and confuses
//! the CRLs of CAs that share a name.

use rustls::pki_types::UnixTime;
use x509_cert::der::Decode;
use x509_cert::der::oid::AssociatedOid;
use x509_cert::ext::pkix::CrlDistributionPoints;

use crate::crl::Crl;
use crate::crl::revocation::Crls;
use crate::error::{Error, ErrorKind};
use crate::x509::certificate::Certificate;

/// Fails if the CRL for a certificate is out of date, or is mandatory and missing. `path` leads
/// from the leaf to a trust anchor.
pub(crate) fn check(crls: &Crls, path: &[&Certificate], now: UnixTime) -> Result<(), Error> {
    for (depth, pair) in path.windows(2).enumerate() {
        if let Err(error) = check_one(crls, pair[0], pair[1], depth, now) {
            // A revoked CA stops publishing CRLs, so its revocation is the real cause.
            for above in path[depth + 1..].windows(2) {
                crls.check(above[0], Some(above[1]))?;
            }
            return Err(error);
        }
    }
    Ok(())
}

fn check_one(
    crls: &Crls,
    certificate: &Certificate,
    ca: &Certificate,
    depth: usize,
    now: UnixTime,
) -> Result<(), Error> {
    match crls.covering(certificate, ca) {
        Some(crl) if crl.has_expired(now) => Err(out_of_date(crl)),
        Some(_) if !ca.may_sign_crls() => Err(not_a_signer(ca)),
        None if crls.is_mandatory => Err(match crls.by(ca).next() {
            Some(_) if has_malformed_points(certificate) => malformed_points(certificate),
            Some(_) => out_of_scope(ca),
            None => missing(crls, ca, depth),
        }),
        _ => Ok(()),
    }
}

fn not_a_signer(ca: &Certificate) -> Error {
    let detail = format!("the key usage of {} lacks cRLSign", ca.subject());
    Error::with_detail(ErrorKind::BadCertificate, detail)
        .with_remedy("issue that CA's certificate with it, so that its revocation list is valid")
}

/// The error for a CA without a CRL. `depth` CAs, which have theirs, lie between it and the leaf.
fn missing(crls: &Crls, ca: &Certificate, depth: usize) -> Error {
    let mut detail = format!("no revocation list covers what {} issued", ca.subject());
    if let Some(crl) = crls.iter().find(|crl| ca.is_named(&crl.header.issuer)) {
        detail = format!("{detail}: there is only {}", crl.unverified());
    }
    Error::with_detail(ErrorKind::BadCertificate, detail).with_remedy(match depth {
        0 => "add that CA's list to the verifier's crl_paths (--crl)",
        _ => {
            "add that CA's list to the verifier's crl_paths (--crl), or trust only the CA below it"
        }
    })
}

fn has_malformed_points(certificate: &Certificate) -> bool {
    let points = certificate.extension(CrlDistributionPoints::OID);
    points.is_some_and(|der| CrlDistributionPoints::from_der(der).is_err())
}

fn malformed_points(certificate: &Certificate) -> Error {
    let subject = certificate.subject();
    let detail = format!("the CRL distribution points of {subject} are malformed");
    Error::with_detail(ErrorKind::BadCertificate, detail)
        .with_remedy("reissue it, or add its CA's full list to the verifier's crl_paths (--crl)")
}

fn out_of_scope(ca: &Certificate) -> Error {
    let ca = ca.subject();
    let detail = format!("the revocation lists of {ca} cover only other certificates");
    Error::with_detail(ErrorKind::BadCertificate, detail).with_remedy(
        "add the list from each CRL distribution point in the chain to the verifier's crl_paths \
         (--crl)",
    )
}

fn out_of_date(crl: &Crl) -> Error {
    let detail = format!(
        "the revocation list of {} is out of date",
        crl.header.issuer
    );
    Error::with_detail(ErrorKind::BadCertificate, detail)
        .with_remedy("fetch that CA's next list into the verifier's crl_paths (--crl)")
}
