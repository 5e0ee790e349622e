//! Server settings that have no counterpart in a node's `Limits`. Most mirror grpcio's options.

use http::{HeaderMap, HeaderValue};

use crate::content_type;
use crate::limits::HEADER_LIST_BYTES_MAX;
use crate::message::Encoding;
use crate::metadata::list_bytes;
use crate::status::{RESOURCE_EXHAUSTED, Status, UNIMPLEMENTED};

/// gRPC-specific server settings. The default adds no restriction to the node's limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct Policy {
    /// A connection that has had no call for this long is shut down gracefully.
    pub idle_timeout_ms: Option<u32>,
    /// Maximum size of a request's headers, as HTTP/2 counts it; by default 32 KiB.
    pub metadata_bytes_max: Option<u32>,
    /// Whether gzip is turned off in both directions.
    pub refuses_gzip: bool,
    /// Whether deflate is turned off in both directions.
    pub refuses_deflate: bool,
    /// Whether the server is an edge that forwards calls to other gRPC servers.
    pub is_edge: bool,
}

impl Policy {
    /// The header size limit to give `h2`, which refuses larger requests without a gRPC status. It
    /// is higher than `metadata_bytes_max`, so that most oversized requests reach `check_metadata`
    /// and get a proper status.
    pub(crate) fn header_list_bytes_max(&self) -> u32 {
        HEADER_LIST_BYTES_MAX.saturating_add(self.metadata_bytes_max.unwrap_or(0))
    }

    pub(crate) fn check_metadata(&self, headers: &HeaderMap) -> Result<(), Status> {
        let Some(max) = self.metadata_bytes_max else {
            return Ok(());
        };
        let text = if list_bytes(headers) > max as usize {
            format!("the metadata exceeds the server's limit of {max} bytes")
        } else if headers.values().any(|value| value.len() > u16::MAX.into()) {
            "a value of the metadata exceeds 65,535 bytes: send it in the message".to_owned()
        } else {
            return Ok(());
        };
        Err(Status::new(RESOURCE_EXHAUSTED, text))
    }

    /// A request's content type, if it names a codec and the server forwards that.
    pub(crate) fn forwarded_type<'a>(&self, request: &'a HeaderMap) -> Option<&'a HeaderValue> {
        self.is_edge.then(|| content_type::with_codec(request))?
    }

    /// The status of a unary call whose client behaves like that of a stream.
    pub(crate) fn not_unary(&self, code: u8, cause: &str) -> Status {
        let remedy = match self.is_edge {
            true => "; if the method streams, remove it from the edge's --unary",
            false => "",
        };
        Status::new(code, format!("{cause}{remedy}"))
    }

    pub(crate) fn allows(&self, encoding: Encoding) -> bool {
        match encoding {
            Encoding::Gzip => !self.refuses_gzip,
            Encoding::Deflate => !self.refuses_deflate,
        }
    }

    /// Fails if a request's `grpc-encoding` is unsupported or disabled.
    pub(crate) fn check_encoding(&self, name: Option<&[u8]>) -> Result<(), Status> {
        match name.map_or(Ok(None), Encoding::parse)? {
            Some(encoding) if !self.allows(encoding) => {
                let text = format!("the compression {} is disabled", encoding.name());
                Err(Status::new(UNIMPLEMENTED, text))
            }
            _ => Ok(()),
        }
    }

    /// The value of the server's `grpc-accept-encoding` header: the compressions that are enabled.
    pub(crate) fn accept_encoding(&self) -> HeaderValue {
        match (self.refuses_deflate, self.refuses_gzip) {
            (false, false) => const { HeaderValue::from_static("identity,deflate,gzip") },
            (false, true) => const { HeaderValue::from_static("identity,deflate") },
            (true, false) => const { HeaderValue::from_static("identity,gzip") },
            (true, true) => const { HeaderValue::from_static("identity") },
        }
    }
}
