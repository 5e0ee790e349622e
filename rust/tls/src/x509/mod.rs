//! Parses one certificate, and names its defects.

pub(crate) mod asn1;
pub(crate) mod certificate;
pub(crate) mod defect;
pub(crate) mod distinguished_name;
pub(crate) mod purpose;
pub(crate) mod signed;
pub(crate) mod unreadable;
pub(crate) mod unsupported;
pub(crate) mod weakness;
