//! The certificates that a CRL with an issuing distribution point covers (RFC 5280 section 6.3.3).

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS;
use x509_cert::der::{Decode, SliceReader, Tagged};

use crate::certificate::Certificate;

// Context-specific tags, from RFC 5280 sections 4.2.1.6, 4.2.1.13 and 5.2.5.
const POINT_NAME: u32 = 0;
const FULL_NAME: u32 = 0;
const URI: u32 = 6;
const ONLY_LEAVES: u32 = 1;
const ONLY_CAS: u32 = 2;

/// Whether a CRL with the issuing distribution point `scope` covers a certificate of its CA. One
/// that names no distribution point is covered by each of them.
pub(crate) fn covers(scope: &[u8], certificate: &Certificate, is_leaf: bool) -> bool {
    let Ok(scope) = AnyRef::from_der(scope) else {
        return false;
    };
    let only_others = if is_leaf { ONLY_CAS } else { ONLY_LEAVES };
    if tagged(scope, only_others).any(|flag| flag.value() != [0]) {
        return false;
    }
    let Some(points) = certificate.extension(ID_CE_CRL_DISTRIBUTION_POINTS) else {
        return true;
    };
    let points = AnyRef::from_der(points).into_iter().flat_map(elements);
    // A point with more than a name is limited to some reasons, or has another CA's CRL.
    let complete = points.filter(|point| elements(*point).count() == 1);
    (complete.flat_map(uris)).any(|uri| uris(scope).any(|own| own == uri))
}

fn uris(point: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
    let names = tagged(point, POINT_NAME).flat_map(|name| tagged(name, FULL_NAME));
    names.flat_map(|names| tagged(names, URI))
}

fn tagged(parent: AnyRef<'_>, number: u32) -> impl Iterator<Item = AnyRef<'_>> {
    elements(parent)
        .filter(move |one| one.tag().is_context_specific() && one.tag().number().value() == number)
}

/// The elements of a constructed DER value, up to the first malformed one.
pub(crate) fn elements(parent: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
    let mut reader = SliceReader::new(parent.value()).ok();
    std::iter::from_fn(move || AnyRef::decode(reader.as_mut()?).ok())
}
