//! Warns of CRLs that load, but will refuse peers that the operator probably means to admit.

use rustls::pki_types::UnixTime;

use crate::crl::revocation::CRLS_OPTION;
use crate::keys::Credentials;
use crate::verify::path::Trust;
use crate::x509::certificate::{Certificate, Presented};

/// The most CAs that a warning names, since a trust file may be a bundle of hundreds.
const NAMED_CAS_MAX: usize = 4;

/// The warnings about the CRLs of `trust`, for a node with the certificates `own`.
pub(crate) fn of(trust: &Trust, own: &[Credentials], now: UnixTime) -> Vec<String> {
    let lacks_crl =
        |ca: &&Certificate| trust.crls.is_mandatory && trust.crls.by(ca).next().is_none();
    let lacking: Vec<_> = trust.anchors.chosen_cas().filter(lacks_crl).collect();
    let is_reported = |own: &&Credentials| {
        let mut chain = own.chain().iter().filter_map(|der| Certificate::parse(der));
        chain.any(|certificate| lacking.iter().any(|ca| certificate.names_issuer(ca)))
    };
    let unreported = own.iter().filter(|own| !is_reported(own));
    let lockouts = unreported.filter_map(|own| lockout(trust, own, now));
    let mut warnings: Vec<_> = without_crl(&lacking).into_iter().chain(lockouts).collect();
    warnings.dedup();
    warnings
}

/// A warning about the trusted CAs that lack a mandatory CRL. A CRL of an untrusted CA gets none,
/// because that CA may be an intermediate that peers present.
fn without_crl(cas: &[&Certificate]) -> Option<String> {
    let mut names: Vec<_> = cas.iter().map(|ca| ca.subject()).collect();
    names.sort_unstable();
    names.dedup();
    if names.len() > NAMED_CAS_MAX {
        let others = names.split_off(NAMED_CAS_MAX).len();
        names.push(format!("{others} more"));
    }
    (!names.is_empty()).then(|| {
        format!(
            "{CRLS_OPTION}: has no revocation list of the trusted CA {}, so all certificates \
             below it are refused; add its list (--crl), or trust only CAs that have one, such \
             as an issuing CA without its root",
            names.join(" or ")
        )
    })
}

/// A warning if only the CRLs keep this node from accepting its own chain. That chain is the one
/// sample of what peers present that is known at load time.
fn lockout(trust: &Trust, own: &Credentials, now: UnixTime) -> Option<String> {
    trust.crls.iter().next()?;
    let without_crls = Trust {
        anchors: trust.anchors.clone(),
        crls: trust.crls.emptied(),
        transition: None,
        ..*trust
    };
    let (der, intermediates) = own.chain().split_first()?;
    let error = own.purposes.iter().find_map(|&purpose| {
        let presented = Presented {
            der,
            leaf: Certificate::parse(der)?,
            intermediates,
            purpose,
            now,
        };
        let error = trust.check_unpinned(&presented).err()?;
        without_crls.check_unpinned(&presented).ok().map(|_| error)
    })?;
    Some(format!(
        "{CRLS_OPTION}: refuses this node's own chain: {}, so it may refuse the peers of that CA \
         too; {}",
        error.cause(),
        error.remedy()
    ))
}
