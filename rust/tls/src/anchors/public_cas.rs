//! Recognizes public CAs, which issue certificates to anybody.
//!
//! The system's store cannot tell them apart: companies add their own CAs to it, and a container
//! may have none. So they are recognized by bundled lists of roots.

use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::TrustAnchor;
use x509_cert::der::Tag;
use x509_cert::der::asn1::AnyRef;
use x509_cert::spki::SubjectPublicKeyInfoOwned as Key;

use crate::anchors::ca::Ca;
use crate::anchors::listed_roots;
use crate::x509::certificate::Certificate;
use crate::x509::signed::{content, is_signed_by};

/// The public roots, and the trusted CAs that belong to them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublicCas {
    roots: &'static [TrustAnchor<'static>],
    trusted: Vec<Arc<Ca>>,
}

impl PublicCas {
    /// Finds the `cas` that signatures connect to one of `roots`, or to a listed root. That also
    /// holds upwards: chain files often end with an old root that has cross-signed a listed one.
    pub(crate) fn among(
        cas: &[Arc<Ca>],
        roots: &'static [TrustAnchor<'static>],
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Self {
        let issued = |by: &Ca, ca: &Ca| by.issued(&ca.der, &ca.certificate, algorithms);
        // The hash of a listed key verifies no signature. So a CA whose issuer is not in the trust
        // store counts as public if it names a listed root as its issuer.
        let is_below_listed = |ca: &Ca| {
            listed_roots::has_name(&ca.certificate.issuer_content())
                && !cas.iter().any(|issuer| issued(issuer, ca))
        };
        let is_known = |ca: &Arc<Ca>| {
            leads_to(ca, roots, algorithms)
                || has_listed_key(&ca.certificate)
                || is_below_listed(ca)
        };
        let (mut trusted, mut rest): (Vec<_>, Vec<_>) = cas.iter().cloned().partition(is_known);
        let mut next = 0;
        while let Some(public) = trusted.get(next).cloned() {
            let is_related = |ca: &mut Arc<Ca>| issued(&public, ca) || issued(ca, &public);
            trusted.extend(rest.extract_if(.., is_related));
            next += 1;
        }
        Self { roots, trusted }
    }

    /// Whether `certificate` has the key of a public CA.
    pub(crate) fn contains(&self, certificate: &Certificate) -> bool {
        let mut keys = self.trusted.iter().map(|ca| ca.certificate.key());
        keys.any(|key| key == certificate.key())
            || has_key_of(certificate, self.roots)
            || has_listed_key(certificate)
    }

    /// One of the public CAs in the trust store.
    pub(crate) fn first(&self) -> Option<&Certificate> {
        self.trusted.first().map(|ca| &ca.certificate)
    }
}

/// Whether `ca` has the key of one of `roots`, or was issued by one.
pub(crate) fn leads_to(
    ca: &Ca,
    roots: &[TrustAnchor<'_>],
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let issuer = ca.certificate.issuer_content();
    let named = roots.iter().filter(|root| *root.subject == *issuer);
    let mut keys = named.filter_map(key_of);
    has_key_of(&ca.certificate, roots) || keys.any(|key| is_signed_by(&ca.der, &key, algorithms))
}

fn has_key_of(certificate: &Certificate, roots: &[TrustAnchor<'_>]) -> bool {
    let mut keys = roots.iter().map(|root| &root.subject_public_key_info);
    content(certificate.key()).is_some_and(|own| keys.any(|key| **key == *own))
}

fn has_listed_key(certificate: &Certificate) -> bool {
    content(certificate.key()).is_some_and(|key| listed_roots::has_key(&key))
}

fn key_of(root: &TrustAnchor<'_>) -> Option<Key> {
    let key = AnyRef::new(Tag::Sequence, &root.subject_public_key_info).ok()?;
    key.decode_as().ok()
}
