//! The address of a gRPC server, and the URIs of its methods.

use http::Uri;
use http::uri::{Authority, Scheme};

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
    pub(super) fn uri(&self, method: &str) -> Option<Uri> {
        let path = format!("/{}", method.strip_prefix('/').unwrap_or(method));
        let uri = Uri::builder()
            .scheme(self.scheme.clone())
            .authority(self.authority.clone())
            .path_and_query(&path);
        uri.build().ok().filter(|uri| uri.path() == path)
    }
}
