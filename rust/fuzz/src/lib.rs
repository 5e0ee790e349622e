//! What the TLS targets share: a fixed PKI, and rustls connections that play the peer.

pub mod peer;
pub mod pki;
