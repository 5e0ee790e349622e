//! Content types that name the codec of a call's messages, such as `application/grpc+json`.
//!
//! Applications neither see nor set the header `content-type`, but an edge must forward it.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};

/// The metadata key that sets the content type of a request or a response. A call that sets it also
/// finds the response's content type under this key. No HTTP peer can send a header of this name.
pub(crate) const KEY: &[u8] = b":content-type";

/// The content type of calls that name no codec, which means protobuf.
pub(crate) const DEFAULT: HeaderValue = HeaderValue::from_static("application/grpc");

const CODEC_PREFIX: &[u8] = b"application/grpc+";

/// The content type in `headers`, if it names a codec.
pub(crate) fn with_codec(headers: &HeaderMap) -> Option<&HeaderValue> {
    let value = headers.get(CONTENT_TYPE)?;
    value.as_bytes().starts_with(CODEC_PREFIX).then_some(value)
}

/// Converts the value of [`KEY`] to a header. One that names no codec gives [`DEFAULT`].
pub(crate) fn parse(value: &[u8]) -> HeaderValue {
    match HeaderValue::from_bytes(value.trim_ascii_end()) {
        Ok(header) if value.starts_with(CODEC_PREFIX) => header,
        _ => DEFAULT,
    }
}
