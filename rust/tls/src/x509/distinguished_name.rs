//! Compares distinguished names by their text (RFC 5280 section 7.1).
//!
//! The tool that writes a CA's revocation lists may encode the CA's name differently from the one
//! that wrote its certificate.

use x509_cert::attr::AttributeTypeAndValue as Attribute;
use x509_cert::der::{Tag, Tagged};
use x509_cert::name::{Name, RelativeDistinguishedName};

/// Whether two names differ at most in string types, letter case and insignificant spaces.
pub(crate) fn is_same(left: &Name, right: &Name) -> bool {
    let mut parts = left.iter_rdn().zip(right.iter_rdn());
    left.len() == right.len() && parts.all(|(left, right)| is_same_part(left, right))
}

fn is_same_part(left: &RelativeDistinguishedName, right: &RelativeDistinguishedName) -> bool {
    // The order of a part's attributes depends on their encodings.
    let is_in_other = |own| right.iter().any(|its| is_same_attribute(own, its));
    left.len() == right.len() && left.iter().all(is_in_other)
}

fn is_same_attribute(left: &Attribute, right: &Attribute) -> bool {
    let has_same_text = || folded(left).is_some_and(|text| Some(text) == folded(right));
    left == right || left.oid == right.oid && has_same_text()
}

/// An attribute's text in lower case, with single spaces between words; `None` if it is not text.
fn folded(attribute: &Attribute) -> Option<String> {
    let bytes = attribute.value.value();
    let text = match attribute.value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => {
            String::from_utf8(bytes.to_vec()).ok()?
        }
        // In practice a TeletexString holds Latin-1.
        Tag::TeletexString => bytes.iter().copied().map(char::from).collect(),
        Tag::BmpString => {
            let unit = |pair: &[u8]| Some(u16::from_be_bytes(pair.try_into().ok()?));
            String::from_utf16(&bytes.chunks(2).map(unit).collect::<Option<Vec<_>>>()?).ok()?
        }
        _ => return None,
    };
    let words: Vec<_> = text.split_whitespace().collect();
    Some(words.join(" ").to_lowercase())
}
