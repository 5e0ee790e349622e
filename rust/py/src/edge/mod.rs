//! TLS for the edge's HTTP endpoint that issues access tokens. Python drives that server's sockets,
//! without the engine.

mod tls;

pub(crate) use tls::TlsFilter;
