//! Finds out why a certificate cannot be parsed. It may be sound, and only unsupported.

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc5911::ID_SIGNED_DATA;
use x509_cert::der::{Decode, Tag, Tagged};

use crate::x509::asn1::elements;
use crate::x509::defect::Defect;

/// The longest serial number that the parser takes: RFC 5280's 20 bytes, and a sign byte.
const SERIAL_BYTES_MAX: usize = 21;

/// The reason for which `der` cannot be parsed; `None` if it is simply malformed.
pub(crate) fn defect(der: &[u8]) -> Option<Defect> {
    if is_pkcs7(der) {
        return Some(Defect::Pkcs7);
    }
    let signed = elements(AnyRef::from_der(der).ok()?).next()?;
    let is_long =
        |field: AnyRef<'_>| field.tag() == Tag::Integer && field.value().len() > SERIAL_BYTES_MAX;
    if elements(signed).any(is_long) {
        return Some(Defect::LongSerial);
    }
    let mut nested = elements(signed).flat_map(elements);
    nested.any(is_before_1970).then_some(Defect::Before1970)
}

pub(crate) fn is_pkcs7(der: &[u8]) -> bool {
    let kind = AnyRef::from_der(der).into_iter().flat_map(elements).next();
    kind.is_some_and(|kind| kind.decode_as() == Ok(ID_SIGNED_DATA))
}

/// Two digits stand for the years from 1950 to 2049 (RFC 5280 section 4.1.2.5).
fn is_before_1970(time: AnyRef<'_>) -> bool {
    match time.tag() {
        Tag::UtcTime => matches!(time.value(), [b'5' | b'6', ..]),
        Tag::GeneralizedTime => time.value() < b"1970".as_slice(),
        _ => false,
    }
}
