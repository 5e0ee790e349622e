//! Selects the certificates of a PKCS#12 store that serve as a chain, or as trust.
//!
//! A store is a flat list of keys and certificates. Java's often hold several keys, each with the
//! CAs above it. A node trusts its own chain by default, so a certificate that is wrongly taken for
//! part of that chain would admit all clients of another CA.

use p12_keystore::{CertificateBag, Pkcs12Archive, PrivateKeyBag};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;

use crate::files::source::Content;
use crate::x509::certificate::{Certificate, subject_of};
use crate::x509::signed::is_signed_by;

/// The certificates that a file provides for one purpose.
#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    /// A description of what was left out, to follow the file's name.
    pub(crate) warning: Option<String>,
}

impl Selection {
    /// A file's certificates, of which none was left out.
    pub(crate) fn of(certificates: Vec<CertificateDer<'static>>) -> Self {
        Self {
            certificates,
            warning: None,
        }
    }

    /// The warning about what was left out of `file`, if anything was.
    pub(crate) fn warning_for(&self, file: &Content) -> Option<String> {
        let warning = self.warning.as_ref()?;
        Some(format!("{}: {warning}", file.name))
    }
}

/// All certificates, starting with the leaf of the first key.
pub(crate) fn all(store: &Pkcs12Archive) -> Selection {
    let leaf = store.keys.first().and_then(|key| leaf_of(store, key));
    let mut bags: Vec<_> = store.certs.iter().collect();
    bags.sort_by_key(|bag| Some(*bag) != leaf);
    Selection::of(bags.into_iter().map(der_of).collect())
}

/// The leaf of the first key and its issuers. A store without a key is a plain list.
pub(crate) fn chain(store: &Pkcs12Archive) -> Selection {
    let Some(key) = store.keys.first() else {
        return all(store);
    };
    let certificates = path(store, leaf_of(store, key).or(store.certs.first()));
    let is_unused = |bag: &&CertificateBag| !certificates.contains(&der_of(bag));
    let warning = match (store.keys.len(), store.certs.iter().find(is_unused)) {
        (1, None) => None,
        (1, Some(unused)) => Some(format!(
            "holds certificates outside the chain of its key, such as {}, which are neither sent \
             nor trusted as part of it; name CAs in trust",
            subject(&der_of(unused))
        )),
        (count, _) => Some(format!(
            "holds {count} keys; only the first, {}, and its chain are used; to use another, \
             export it to a store of its own",
            describe(key, &certificates)
        )),
    };
    Selection {
        certificates,
        warning,
    }
}

/// The certificates of a store that is named as trust: all but those that are there only as the
/// chain of a further key.
pub(crate) fn trusted(store: &Pkcs12Archive) -> Selection {
    let [first, others @ ..] = &store.keys[..] else {
        return all(store);
    };
    if others.is_empty() {
        return all(store);
    }
    let own = chain(store).certificates;
    let leaves: Option<Vec<_>> = others.iter().map(|key| leaf_of(store, key)).collect();
    let foreign: Option<Vec<_>> = leaves.map(|leaves| {
        let paths = leaves.into_iter().map(|leaf| path(store, Some(leaf)));
        paths.flatten().collect()
    });
    // If a key does not identify its leaf, any certificate may belong to it.
    let is_foreign = |der| foreign.as_ref().is_none_or(|all| all.contains(&der));
    let is_kept = |bag: &&CertificateBag| {
        bag.trusted || own.contains(&der_of(bag)) || !is_foreign(der_of(bag))
    };
    Selection {
        certificates: store.certs.iter().filter(is_kept).map(der_of).collect(),
        warning: Some(format!(
            "holds {} keys; only the chain of the first, {}, is trusted; to trust the CA of \
             another, name it in a file of its own",
            store.keys.len(),
            describe(first, &own)
        )),
    }
}

/// The certificate with the same localKeyID attribute as `key`.
fn leaf_of<'a>(store: &'a Pkcs12Archive, key: &PrivateKeyBag) -> Option<&'a CertificateBag> {
    let id = &key.local_key_id.as_ref()?.0;
    let mut bags = store.certs.iter();
    bags.find(|bag| bag.local_key_id.as_ref() == Some(id))
}

/// Lists `leaf` and the issuers above it, up to a self-signed certificate. Signatures decide,
/// because different CAs may share a name. All certificates of one issuer are listed, such as its
/// renewal and its cross-signed form.
fn path(store: &Pkcs12Archive, leaf: Option<&CertificateBag>) -> Vec<CertificateDer<'static>> {
    let algorithms = default_provider().signature_verification_algorithms;
    let parsed = |bag| Some((der_of(bag), Certificate::parse(bag.cert.as_der())?));
    let issued = |by: &Certificate, (der, certificate): &(CertificateDer<'_>, Certificate)| {
        certificate.names_issuer(by) && is_signed_by(der, by.key(), &algorithms)
    };
    let mut found: Vec<_> = leaf.map(der_of).into_iter().collect();
    let mut level: Vec<_> = leaf.and_then(parsed).into_iter().collect();
    let mut rest: Vec<_> = store.certs.iter().filter_map(parsed).collect();
    while !level.is_empty() && !level.iter().any(|entry| issued(&entry.1, entry)) {
        let is_issuer = |(_, by): &(_, Certificate)| level.iter().any(|entry| issued(by, entry));
        (level, rest) = rest.into_iter().partition(is_issuer);
        for (der, _) in &level {
            if !found.contains(der) {
                found.push(der.clone());
            }
        }
    }
    found
}

fn der_of(bag: &CertificateBag) -> CertificateDer<'static> {
    bag.cert.as_der().to_vec().into()
}

fn subject(der: &CertificateDer<'_>) -> String {
    format!("{:?}", subject_of(der).unwrap_or_default())
}

/// Identifies a key by its alias, if it has one, and the subject of its leaf.
fn describe(key: &PrivateKeyBag, chain: &[CertificateDer<'_>]) -> String {
    let alias = key.friendly_name.iter().map(|name| format!("{name:?}"));
    let leaf = chain.first().map(|leaf| format!("for {}", subject(leaf)));
    alias.chain(leaf).collect::<Vec<_>>().join(" ")
}
