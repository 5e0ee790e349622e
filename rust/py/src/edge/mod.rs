//! Codecs for the sockets that the edge drives from Python. They do not use the engine.

mod client;
mod tls;

pub(crate) use client::GrpcClient;
pub(crate) use tls::TlsFilter;
