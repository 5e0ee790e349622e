//! In-memory tests of the TLS filter, against another filter or a plain rustls connection.

// Helpers outside `#[test]` functions may unwrap too.
#![allow(clippy::unwrap_used)]

mod craft;
mod pair;
mod peer;
mod pki;
mod random;

mod alpn;
mod chains;
mod client_auth;
mod closing;
mod differential;
mod extensions;
mod flood;
mod foreign_protocols;
mod handshake;
mod material;
mod misbehaviour;
mod names;
mod paths;
mod profiles;
mod public_cas;
mod rekey;
mod removed_trust;
mod resumption;
mod revocation;
mod revocation_differential;
mod splits;
mod trust;
mod weak;
