//! Finds the certificate extensions that webpki does not support, to name them in errors.
//!
//! webpki refuses a chain with such an extension without details. An operator needs to know which
//! certificate has which extension: if it is a CA's, issuing a new leaf would not help.

use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::ext::pkix::name::GeneralName;

use crate::error::{Error, ErrorKind};
use crate::x509::certificate::{Certificate, Name};

/// The extensions that webpki supports, by their last arc under 2.5.29: keyUsage, subjectAltName,
/// basicConstraints, nameConstraints, cRLDistributionPoints, extKeyUsage.
const SUPPORTED: [u32; 6] = [15, 17, 19, 30, 31, 37];

const CRITICAL_REMEDY: &str = "put that CA into the verifiers' trust in place of its root, or have it \
     issued without this extension, or with the extension not critical";
const CONSTRAINT_REMEDY: &str =
    "use a CA without name constraints, or with constraints only on host names and addresses";

/// The error for the first unsupported extension in `chain` (leaf first), if any.
pub(crate) fn of_chain(chain: &[&Certificate]) -> Option<Error> {
    let (leaf, issuers) = chain.split_first()?;
    let critical = chain.iter().find_map(|certificate| critical(certificate));
    critical.or_else(|| issuers.iter().find_map(|ca| name_constraint(ca, leaf)))
}

fn critical(certificate: &Certificate) -> Option<Error> {
    let extension = certificate.critical().find(|oid| !is_supported(oid))?;
    let name = match extension.to_string().as_str() {
        "2.5.29.32" => "certificatePolicies".to_owned(),
        "2.5.29.33" => "policyMappings".to_owned(),
        "2.5.29.36" => "policyConstraints".to_owned(),
        "2.5.29.54" => "inhibitAnyPolicy".to_owned(),
        other => other.to_owned(),
    };
    let subject = certificate.subject();
    let detail = format!("{subject} has the critical extension {name}, which is not supported");
    Some(Error::with_detail(ErrorKind::BadCertificate, detail).with_remedy(CRITICAL_REMEDY))
}

fn is_supported(extension: &ObjectIdentifier) -> bool {
    let arcs: Vec<u32> = extension.arcs().collect();
    matches!(arcs[..], [2, 5, 29, last] if SUPPORTED.contains(&last))
}

/// The error for a name constraint of `issuer` that applies to `leaf` but that webpki cannot check.
/// Constraints on directory names always apply, since every certificate has a subject.
pub(crate) fn name_constraint(issuer: &Certificate, leaf: &Certificate) -> Option<Error> {
    let has_uris = leaf.names().iter().any(|name| matches!(name, Name::Uri(_)));
    let kind = issuer
        .constrained_names()
        .iter()
        .find_map(|name| match name {
            GeneralName::DirectoryName(_) => Some("subjects"),
            GeneralName::UniformResourceIdentifier(_) if has_uris => Some("URIs"),
            GeneralName::Rfc822Name(_) if leaf.has_email_address() => Some("mail addresses"),
            _ => None,
        })?;
    let subject = issuer.subject();
    let detail = format!("{subject} has name constraints for {kind}, which are not supported");
    Some(Error::with_detail(ErrorKind::BadCertificate, detail).with_remedy(CONSTRAINT_REMEDY))
}
