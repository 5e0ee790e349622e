//! The client side of a gRPC connection. The engine's requests map to unary calls, and its streams
//! to all other kinds.

// Import order: settings, liveness, backoff, outcome, headers, response, call, connection (codec adds methods
// to its type)
mod backoff;
mod call;
mod codec;
mod connection;
mod headers;
mod liveness;
mod outcome;
mod response;
mod settings;

use std::sync::Arc;

use http::Uri;
use http::uri::{Authority, Scheme};
use ztransport_proto::external::{ClientFactory, ExternalCodec};
use ztransport_proto::hello::Settings;
use ztransport_proto::time::Time;

/// The scheme and authority of a gRPC server, as sent in every request.
#[derive(Clone, Debug)]
pub struct Target {
    scheme: Scheme,
    authority: Authority,
}

impl Target {
    /// Returns `None` if `authority` is not a host with an optional port.
    #[must_use]
    pub fn new(authority: &str, is_tls: bool) -> Option<Self> {
        Some(Self {
            scheme: if is_tls { Scheme::HTTPS } else { Scheme::HTTP },
            authority: authority.parse().ok()?,
        })
    }

    /// The request URI for `method`, whose leading slash is optional. `None` if it is not a plain
    /// path.
    fn uri(&self, method: &str) -> Option<Uri> {
        let path = format!("/{}", method.strip_prefix('/').unwrap_or(method));
        let uri = Uri::builder()
            .scheme(self.scheme.clone())
            .authority(self.authority.clone())
            .path_and_query(&path);
        uri.build().ok().filter(|uri| uri.path() == path)
    }
}

impl ClientFactory for Target {
    fn connect(&self, settings: Arc<Settings>, now: Time) -> Box<dyn ExternalCodec> {
        Box::new(connection::Connection::new(self.clone(), settings, now))
    }
}
