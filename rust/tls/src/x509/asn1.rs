//! Walks DER whose structure is not known in advance.

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode, SliceReader};

/// The elements inside `parent`, up to the first malformed one.
pub(crate) fn elements(parent: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
    let mut reader = SliceReader::new(parent.value()).ok();
    std::iter::from_fn(move || AnyRef::decode(reader.as_mut()?).ok())
}
