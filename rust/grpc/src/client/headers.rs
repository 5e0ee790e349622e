//! Builds request headers, and reads metadata and status from response headers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};
use ztransport_proto::event::{Metadata, SendError};
use ztransport_proto::metadata;

use crate::content_type;
use crate::limits::RESPONSE_METADATA_BYTES_MAX;
use crate::metadata::list_bytes;
use crate::status::{RESOURCE_EXHAUSTED, Status, UNKNOWN};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

const INVALID_METADATA: SendError = SendError::Unsupported(
    "gRPC metadata needs names that are valid in HTTP, and values without control characters unless \
     the name ends in -bin",
);

/// Whether a header describes the connection or message framing, and so is not call metadata.
fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "accept-encoding"
            | "connection"
            | "content-length"
            | "content-type"
            | "grpc-accept-encoding"
            | "grpc-encoding"
            | "grpc-message"
            | "grpc-status"
            | "grpc-timeout"
            | "host"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
    )
}

fn is_binary(name: &HeaderName) -> bool {
    name.as_str().ends_with("-bin")
}

pub(super) fn request(
    uri: Uri,
    block: &[u8],
    timeout_nanos: Option<u64>,
) -> Result<Request<()>, SendError> {
    let mut request = Request::new(());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    headers.insert(TE, const { HeaderValue::from_static("trailers") });
    headers.insert(CONTENT_TYPE, content_type::DEFAULT);
    if let Some(Ok(value)) = timeout_nanos.map(|nanos| timeout_text(nanos).try_into()) {
        headers.insert(GRPC_TIMEOUT, value);
    }
    for (name, value) in metadata::pairs(block) {
        append(headers, name, value).ok_or(INVALID_METADATA)?;
    }
    Ok(request)
}

fn append(headers: &mut HeaderMap, name: &[u8], value: &[u8]) -> Option<()> {
    if name == content_type::KEY {
        let value = content_type::parse(value);
        return headers.try_insert(CONTENT_TYPE, value).ok().map(drop);
    }
    let name = HeaderName::from_bytes(name).ok()?;
    if !is_hop_by_hop(&name) {
        let value = match is_binary(&name) {
            true => HeaderValue::try_from(STANDARD_NO_PAD.encode(value)),
            false => HeaderValue::from_bytes(value.trim_ascii()),
        };
        headers.try_append(name, value.ok()?).ok()?;
    }
    Some(())
}

/// The size of a request's headers as the server counts it (RFC 9113 section 6.5.2).
pub(super) fn request_bytes(request: &Request<()>) -> usize {
    let uri = request.uri();
    let pseudo = [
        (":method", request.method().as_str()),
        (":scheme", uri.scheme_str().unwrap_or_default()),
        (":authority", uri.authority().map_or("", |it| it.as_str())),
        (":path", uri.path()),
    ];
    let pseudo = pseudo.map(|(name, value)| name.len() + value.len() + 32);
    pseudo.iter().sum::<usize>() + list_bytes(request.headers())
}

/// Formats `grpc-timeout`: at most eight digits, in the finest unit that fits. The value is rounded
/// up, so that the server does not give up before the caller.
fn timeout_text(nanos: u64) -> String {
    const DIGITS_MAX: u64 = 99_999_999;
    let micros = nanos.div_ceil(1_000).max(1);
    let units = [('u', 1), ('m', 1_000), ('S', 1_000_000)];
    let counts = units.map(|(unit, size)| (micros.div_ceil(size), unit));
    let fitting = counts.into_iter().find(|(count, _)| *count <= DIGITS_MAX);
    let (count, unit) = fitting.unwrap_or((micros.div_ceil(3_600_000_000), 'H'));
    format!("{count}{unit}")
}

/// Extracts the metadata from response headers or trailers, decoding `-bin` values. With
/// `reports_codec`, it includes a content type that names a codec.
pub(super) fn metadata(
    headers: &HeaderMap,
    reports_codec: bool,
) -> Result<Option<Metadata>, Status> {
    let (mut block, mut bytes) = (Vec::new(), 0);
    if reports_codec && let Some(value) = content_type::with_codec(headers) {
        metadata::append(&mut block, content_type::KEY, value.as_bytes());
    }
    for (name, value) in headers.iter().filter(|(name, _)| !is_hop_by_hop(name)) {
        let (key, value) = (name.as_str().as_bytes(), value.as_bytes());
        bytes += key.len() + value.len() + 32;
        if bytes > RESPONSE_METADATA_BYTES_MAX {
            let text = format!("its metadata exceeds {RESPONSE_METADATA_BYTES_MAX} bytes");
            return Err(Status::new(RESOURCE_EXHAUSTED, text));
        }
        if !is_binary(name) {
            metadata::append(&mut block, key, value);
            continue;
        }
        // Several binary values may have been joined with commas.
        for part in value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
            let unpadded = part.split(|byte| *byte == b'=').next().unwrap_or_default();
            let decoded = STANDARD_NO_PAD.decode(unpadded);
            metadata::append(&mut block, key, decoded.as_deref().unwrap_or(part));
        }
    }
    Ok((!block.is_empty()).then(|| Metadata::from(&block[..])))
}

/// Reads `grpc-status` and `grpc-message`; `None` without a status. A very long message is
/// truncated.
pub(super) fn status(headers: &HeaderMap) -> Option<Status> {
    let code = headers.get(GRPC_STATUS)?.to_str().ok();
    let code = code.and_then(|code| code.parse().ok()).unwrap_or(UNKNOWN);
    let text = headers.get(GRPC_MESSAGE).map(HeaderValue::as_bytes);
    let text = text.map(|text| &text[..text.len().min(RESPONSE_METADATA_BYTES_MAX)]);
    let text = text.map(percent_decoded).unwrap_or_default();
    Some(Status::new(code, text))
}

/// Decodes percent escapes. An invalid escape is kept literally, as gRPC requires.
fn percent_decoded(mut text: &[u8]) -> String {
    let digit = |byte: Option<&u8>| char::from(*byte?).to_digit(16);
    let mut decoded = Vec::with_capacity(text.len());
    while let [first, rest @ ..] = text {
        text = match (first, digit(rest.first()), digit(rest.get(1))) {
            (b'%', Some(high), Some(low)) => {
                decoded.push((high * 16 + low) as u8);
                &rest[2..]
            }
            _ => {
                decoded.push(*first);
                rest
            }
        };
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grpc_timeout_header_has_at_most_eight_digits_and_is_rounded_up() {
        for (nanos, text) in [
            (0, "1u"),
            (1_001, "2u"),
            (100_000_000_000, "100000m"),
            (100_000_000_000_000, "100000S"),
            (u64::MAX, "5124096H"),
        ] {
            assert_eq!(timeout_text(nanos), text);
        }
    }

    #[test]
    fn invalid_percent_escapes_in_a_status_message_are_kept_literally() {
        assert_eq!(percent_decoded(b"caf%C3%a9 50% %zz %4"), "café 50% %zz %4");
    }

    #[test]
    fn comma_joined_values_of_a_binary_header_are_decoded_separately() {
        let mut headers = HeaderMap::new();
        headers.insert("a-bin", HeaderValue::from_static("AAE=, Ag"));
        headers.insert("grpc-status", HeaderValue::from_static("0"));
        let block = metadata(&headers, false).unwrap().unwrap();
        let values: Vec<_> = metadata::pairs(&block).map(|pair| pair.1).collect();
        assert_eq!(values, [&[0, 1][..], &[2]]);
    }
}
