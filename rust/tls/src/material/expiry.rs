//! Finds the certificates on which peers' acceptance of this node depends.

use crate::config::Profile;
use crate::keys::Credentials;
use crate::verify::path::Trust;
use crate::x509::certificate::Certificate;
use crate::x509::signed::is_signed_by;

/// The period in which a certificate is valid, in seconds since 1970.
#[derive(Clone, Debug)]
pub struct CertificatePeriod {
    /// The certificate's subject.
    pub subject: String,
    /// The first second.
    pub start: u64,
    /// The last second.
    pub end: u64,
}

/// A certificate and its encoding.
type Link<'a> = (&'a [u8], &'a Certificate);

/// The periods on the certification path of `own` that stays valid longest, leaf first.
pub(crate) fn periods(own: &Credentials, trust: &Trust) -> Vec<CertificatePeriod> {
    let issuers = own.chain()[1..].iter();
    let issuers = issuers.filter_map(|der| Some((der.as_ref(), Certificate::parse(der)?)));
    let issuers: Vec<_> = issuers.collect();
    let presented = issuers.iter().map(|(der, parsed)| (*der, parsed));
    let trusted = trust.anchors.cas().map(|ca| (&*ca.der, &ca.certificate));
    let leaf = (own.chain()[0].as_ref(), &own.leaf);
    let cas: Vec<_> = presented
        .chain(trusted)
        .filter(|ca| ca.0 != leaf.0)
        .collect();
    let period = |(_, certificate): Link<'_>| CertificatePeriod {
        subject: certificate.subject(),
        start: certificate.not_before().as_secs(),
        end: certificate.not_after().as_secs(),
    };
    longest_lived_path(leaf, &cas, trust)
        .into_iter()
        .map(period)
        .collect()
}

/// Searches best first, by the earliest expiry among a path's CAs.
///
/// Peers are assumed to trust what this node does, so a path to a trust anchor is preferred. If
/// there is none, they trust another CA, and the path ends where the chain does.
fn longest_lived_path<'a>(leaf: Link<'a>, cas: &[Link<'a>], trust: &Trust) -> Vec<Link<'a>> {
    let (mut open, mut seen, mut unanchored) = (vec![(vec![], leaf)], Vec::new(), None);
    while let Some((mut path, (der, top))) = open.pop() {
        let is_anchor = trust.anchors.is_anchor(der);
        // The profile `Zeebe` ignores the dates of a trust anchor.
        if !is_anchor || trust.profile != Profile::Zeebe {
            path.push((der, top));
        }
        if is_anchor {
            return path;
        }
        let issued = |(_, ca): &&Link<'_>| {
            top.names_issuer(ca) && is_signed_by(der, ca.key(), &trust.algorithms)
        };
        let issuers: Vec<_> = cas.iter().filter(issued).collect();
        if issuers.is_empty() || top.is_self_issued() {
            unanchored.get_or_insert_with(|| path.clone());
        }
        for ca in issuers {
            if !seen.contains(&ca.0) {
                seen.push(ca.0);
                open.push((path.clone(), *ca));
            }
        }
        open.sort_by_key(|(path, top)| {
            path[1..]
                .iter()
                .chain([top])
                .map(|ca| ca.1.not_after())
                .min()
        });
    }
    unanchored.unwrap_or_else(|| vec![leaf])
}
