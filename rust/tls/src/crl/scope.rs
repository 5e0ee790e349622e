//! The certificates that a CRL with an issuing distribution point covers (RFC 5280 section 6.3.3).

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS;
use x509_cert::der::{Decode, Reader, SliceReader, Tag, TagNumber, Tagged};

use crate::x509::asn1::elements;
use crate::x509::certificate::Certificate;

// Context-specific tags, from RFC 5280 sections 4.2.1.6, 4.2.1.13 and 5.2.5.
const POINT_NAME: Tag = tag(0, true);
const FULL_NAME: Tag = tag(0, true);
const URI: Tag = tag(6, false);
const ONLY_LEAVES: Tag = tag(1, false);
const ONLY_CAS: Tag = tag(2, false);

const fn tag(number: u32, constructed: bool) -> Tag {
    Tag::ContextSpecific {
        constructed,
        number: TagNumber(number),
    }
}

/// Whether a CRL would list a certificate of its CA, if that were revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// The CRL is a full one, or is for a distribution point that the certificate names.
    Certain,
    /// The CRL is for one distribution point, and the certificate names none. RFC 5280 demands a
    /// full CRL then, but some CAs put a distribution point into their only CRL.
    Presumed,
    /// The CRL is for other certificates.
    Excluded,
}

/// How a CRL with the issuing distribution point `scope` covers a certificate of its CA.
pub(crate) fn coverage(scope: &[u8], certificate: &Certificate) -> Coverage {
    let scope = AnyRef::from_der(scope).into_iter().flat_map(elements);
    let scope: Vec<_> = scope.collect();
    let only_others = match certificate.is_ca() {
        true => ONLY_LEAVES,
        false => ONLY_CAS,
    };
    if (scope.iter()).any(|flag| flag.tag() == only_others && flag.value() != [0]) {
        return Coverage::Excluded;
    }
    let Some(points) = certificate.extension(ID_CE_CRL_DISTRIBUTION_POINTS) else {
        return Coverage::Presumed;
    };
    let own: Vec<_> = scope.into_iter().filter_map(uris).flatten().collect();
    let points = AnyRef::from_der(points).ok();
    let points = points.and_then(|points| fields(points, Tag::Sequence));
    // A point with more than a name is limited to some reasons, or has another CA's CRL.
    let named = |point| uris(sole_field(point, Tag::Sequence)?);
    let mut named = points.into_iter().flatten().filter_map(named).flatten();
    match named.any(|uri| own.contains(&uri)) {
        true => Coverage::Certain,
        false => Coverage::Excluded,
    }
}

/// The URIs in a distribution point's name; `None` unless that is a well-formed full name.
fn uris(name: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    let mut names = fields(sole_field(name, POINT_NAME)?, FULL_NAME)?;
    names.retain(|name| name.tag() == URI);
    Some(names)
}

fn sole_field(parent: AnyRef<'_>, tag: Tag) -> Option<AnyRef<'_>> {
    AnyRef::from_der(parent.value())
        .ok()
        .filter(|_| parent.tag() == tag)
}

/// The elements of `parent`; `None` if it has another tag, or any of them is malformed.
fn fields(parent: AnyRef<'_>, tag: Tag) -> Option<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(parent.value()).ok()?;
    let mut fields = Vec::new();
    while !reader.is_finished() {
        fields.push(AnyRef::decode(&mut reader).ok()?);
    }
    (parent.tag() == tag).then_some(fields)
}
