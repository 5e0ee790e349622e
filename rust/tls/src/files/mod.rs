//! Reads certificates, keys and CRLs in the formats that tools write.

pub(crate) mod certificates;
pub(crate) mod crl_file;
pub(crate) mod key_store;
pub(crate) mod pem;
pub(crate) mod private_key;
pub(crate) mod source;
pub(crate) mod store_entries;
