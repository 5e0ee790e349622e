//! Names the certificate extensions that path building does not support.
//!
//! webpki refuses such a path without details. An operator needs to know the certificate and the
//! extension, because a new leaf would have the same issuer.

use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::ext::pkix::name::GeneralName;

use crate::certificate::{Certificate, Name};
use crate::error::{Error, ErrorKind};

/// Extensions that webpki follows, below 2.5.29: keyUsage, subjectAltName, basicConstraints,
/// nameConstraints, cRLDistributionPoints, extKeyUsage.
const FOLLOWED: [u32; 6] = [15, 17, 19, 30, 31, 37];

const TRUST_IT: &str = "put that CA into the verifiers' trust in place of its root, or have it \
     issued without this extension, or with the extension not critical";
const LIMIT_HOSTS: &str =
    "use a CA without name constraints, or with constraints only on host names and addresses";

/// The first thing on a chain, leaf first, for which no peer of ours will take it.
pub(crate) fn of_chain(chain: &[&Certificate]) -> Option<Error> {
    let (leaf, issuers) = chain.split_first()?;
    let critical = chain.iter().find_map(|one| critical(one));
    critical.or_else(|| issuers.iter().find_map(|one| limit(one, leaf)))
}

fn critical(certificate: &Certificate) -> Option<Error> {
    let extension = certificate.critical().find(|oid| !is_followed(oid))?;
    let name = match extension.to_string().as_str() {
        "2.5.29.32" => "certificatePolicies".to_owned(),
        "2.5.29.33" => "policyMappings".to_owned(),
        "2.5.29.36" => "policyConstraints".to_owned(),
        "2.5.29.54" => "inhibitAnyPolicy".to_owned(),
        other => other.to_owned(),
    };
    let subject = certificate.subject();
    let detail = format!("{subject} has the critical extension {name}, which is not supported");
    Some(Error::with_detail(ErrorKind::BadCertificate, detail).remedied(TRUST_IT))
}

fn is_followed(extension: &ObjectIdentifier) -> bool {
    let arcs: Vec<u32> = extension.arcs().collect();
    matches!(arcs[..], [2, 5, 29, last] if FOLLOWED.contains(&last))
}

/// Name constraints of a kind that webpki does not compare. Every certificate has a subject.
pub(crate) fn limit(issuer: &Certificate, leaf: &Certificate) -> Option<Error> {
    let has_uris = leaf.names().iter().any(|name| matches!(name, Name::Uri(_)));
    let kind = issuer.limited_names().iter().find_map(|name| match name {
        GeneralName::DirectoryName(_) => Some("subjects"),
        GeneralName::UniformResourceIdentifier(_) if has_uris => Some("URIs"),
        GeneralName::Rfc822Name(_) if leaf.has_mail_address() => Some("mail addresses"),
        _ => None,
    })?;
    let subject = issuer.subject();
    let detail = format!("{subject} has name constraints for {kind}, which are not supported");
    Some(Error::with_detail(ErrorKind::BadCertificate, detail).remedied(LIMIT_HOSTS))
}
