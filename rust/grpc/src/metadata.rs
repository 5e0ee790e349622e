//! Converts between a server's HTTP headers and call metadata, and parses `grpc-timeout`.

use std::borrow::Cow;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use ztransport_proto::event::Metadata;
use ztransport_proto::metadata;
use ztransport_proto::time::Time;

use crate::content_type;
use crate::status::{INTERNAL, Status};

/// Request headers that belong to HTTP and gRPC; the application gets all others.
const RESERVED: [&str; 6] = [
    "accept-encoding",
    "content-type",
    "grpc-accept-encoding",
    "grpc-encoding",
    "grpc-timeout",
    "te",
];

/// Headers that the application may not send, in addition to `RESERVED`: the codec writes them, or
/// HTTP/2 forbids them.
const FORBIDDEN: [&str; 8] = [
    "connection",
    "content-length",
    "grpc-message",
    "grpc-status",
    "keep-alive",
    "proxy-connection",
    "transfer-encoding",
    "upgrade",
];

const BINARY: &[u8] = b"-bin";

/// The base64 of `-bin` headers: written without padding, and read with or without.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Encodes the request headers that do not belong to HTTP or gRPC as a metadata block; `None` if
/// there are none. The values of one name are adjacent and in order. `-bin` values are split at
/// commas and decoded from base64. A given `content_type` is included.
pub(crate) fn read(headers: &HeaderMap, content_type: Option<&HeaderValue>) -> Option<Metadata> {
    let mut block = Vec::new();
    if let Some(value) = content_type {
        metadata::append(&mut block, b"content-type", value.as_bytes());
    }
    for (name, value) in headers {
        if RESERVED.contains(&name.as_str()) {
            continue;
        }
        let (key, value) = (name.as_str().as_bytes(), value.as_bytes());
        block.reserve((3 + key.len() + value.len()).max(128));
        if !key.ends_with(BINARY) {
            metadata::append(&mut block, key, value);
            continue;
        }
        for part in value.split(|byte| *byte == b',') {
            // A value that is not base64 is delivered unchanged.
            let decoded = BASE64.decode(part.trim_ascii());
            metadata::append(&mut block, key, decoded.as_deref().unwrap_or(part));
        }
    }
    (!block.is_empty()).then(|| Metadata::from(&block[..]))
}

/// Merges repeated names in a metadata block into one pair each, for consumers that allow a name
/// only once, such as dictionaries and other nodes. Values are joined with commas (RFC 9110 section
/// 5.3), binary ones in base64.
#[must_use]
pub fn joined(block: &[u8]) -> Cow<'_, [u8]> {
    let keys = || metadata::pairs(block).map(|(key, _)| key);
    if keys().zip(keys().skip(1)).all(|(key, next)| key != next) {
        return Cow::Borrowed(block);
    }
    let (pairs, mut joined) = (metadata::pairs(block).collect::<Vec<_>>(), Vec::new());
    for group in pairs.chunk_by(|one, next| one.0 == next.0) {
        let key = group[0].0;
        let encode = |(_, value): &(_, &[u8])| match group.len() > 1 && key.ends_with(BINARY) {
            true => BASE64.encode(value).into_bytes(),
            false => value.to_vec(),
        };
        let values: Vec<_> = group.iter().map(encode).collect();
        metadata::append(&mut joined, key, &values.join(&b','));
    }
    Cow::Owned(joined)
}

/// Converts a metadata block to headers; `None` if any pair is reserved or invalid.
pub(crate) fn write(block: &[u8]) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (key, value) in metadata::pairs(block) {
        if key == content_type::KEY {
            let value = content_type::parse(value);
            headers.try_insert(CONTENT_TYPE, value).ok()?;
            continue;
        }
        let name = HeaderName::from_bytes(key).ok().filter(is_allowed)?;
        let value = match name.as_str().as_bytes().ends_with(BINARY) {
            true => encode(value)?,
            false => HeaderValue::from_bytes(value.trim_ascii()).ok()?,
        };
        headers.try_append(name, value).ok()?;
    }
    Some(headers)
}

/// Decodes the value of a `-bin` header.
pub(crate) fn decode(value: &HeaderValue) -> Option<Vec<u8>> {
    BASE64.decode(value).ok()
}

/// Encodes `bytes` as the value of a `-bin` header.
pub(crate) fn encode(bytes: &[u8]) -> Option<HeaderValue> {
    HeaderValue::try_from(BASE64.encode(bytes)).ok()
}

fn is_allowed(name: &HeaderName) -> bool {
    let name = name.as_str();
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    name.bytes().all(is_legal) && !RESERVED.contains(&name) && !FORBIDDEN.contains(&name)
}

/// The size of headers as HTTP/2 counts it (RFC 9113 section 6.5.2).
pub(crate) fn list_bytes(headers: &HeaderMap) -> usize {
    let bytes = |(name, value): (&HeaderName, &HeaderValue)| name.as_str().len() + value.len() + 32;
    headers.iter().map(bytes).sum()
}

/// The call's deadline, from its `grpc-timeout` header.
pub(crate) fn deadline(headers: &HeaderMap, now: Time) -> Result<Option<Time>, Status> {
    let Some(value) = headers.get("grpc-timeout") else {
        return Ok(None);
    };
    let rule = "grpc-timeout must have at most 8 digits and a unit";
    let bad = || Status::new(INTERNAL, rule);
    let nanos = nanos(value.as_bytes()).ok_or_else(bad)?;
    Ok(Some(now.after_nanos(nanos)))
}

fn nanos(timeout: &[u8]) -> Option<u64> {
    let (unit, digits) = timeout.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let add = |sum: u64, digit: &u8| sum * 10 + u64::from(digit - b'0');
    let unit = match unit {
        b'H' => 3_600_000_000_000,
        b'M' => 60_000_000_000,
        b'S' => 1_000_000_000,
        b'm' => 1_000_000,
        b'u' => 1_000,
        b'n' => 1,
        _ => return None,
    };
    Some(digits.iter().fold(0, add).saturating_mul(unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn reserved_headers_are_not_delivered_as_metadata() {
        let headers = headers(&[("te", "trailers"), ("tenant", "a"), ("trace-bin", "AAEC")]);
        let block = read(&headers, None).unwrap();
        let pairs: Vec<_> = metadata::pairs(&block).collect();
        assert_eq!(
            pairs,
            [(&b"tenant"[..], &b"a"[..]), (b"trace-bin", &[0, 1, 2])]
        );
        let written = write(&block).unwrap();
        assert_eq!(written["tenant"], headers["tenant"]);
        assert_eq!(written["trace-bin"], headers["trace-bin"]);
    }

    #[test]
    fn repeated_headers_keep_all_their_values() {
        let mut headers = headers(&[("k", "1"), ("trace-bin", "AAEC")]);
        headers.append("k", HeaderValue::from_static("2"));
        headers.append("trace-bin", HeaderValue::from_static("Ag"));
        headers.append("trace-bin", HeaderValue::from_static("Aw==, BA"));
        let block = read(&headers, None).unwrap();
        let values: Vec<_> = metadata::pairs(&block).map(|(_, value)| value).collect();
        assert_eq!(values, [&b"1"[..], b"2", &[0, 1, 2], &[2], &[3], &[4]]);
        let block = joined(&block);
        let pairs: Vec<_> = metadata::pairs(&block).collect();
        assert_eq!(
            pairs,
            [(&b"k"[..], &b"1,2"[..]), (b"trace-bin", b"AAEC,Ag,Aw,BA")]
        );
    }

    #[test]
    fn invalid_or_reserved_metadata_is_refused() {
        for (name, value) in [
            ("Bad Name", "x"),
            ("grpc-status", "0"),
            ("te", "x"),
            ("connection", "close"),
            ("a!b", "x"),
            ("line", "a\nb"),
        ] {
            let mut block = Vec::new();
            metadata::append(&mut block, name.as_bytes(), value.as_bytes());
            assert!(write(&block).is_none(), "{name}");
        }
    }

    #[test]
    fn grpc_timeout_needs_one_to_eight_digits_and_a_unit() {
        let parsed = |text| deadline(&headers(&[("grpc-timeout", text)]), Time::ZERO);
        for (text, nanos) in [
            ("1n", 1),
            ("20u", 20_000),
            ("3m", 3_000_000),
            ("2S", 2_000_000_000),
        ] {
            assert_eq!(parsed(text), Ok(Some(Time::from_nanos(nanos))), "{text}");
        }
        assert_eq!(parsed("1M"), parsed("60S"));
        assert!(parsed("99999999H").unwrap() > parsed("99999999M").unwrap());
        for bad in ["", "S", "123456789S", "1x", "-1S", "1.5S"] {
            assert!(parsed(bad).is_err(), "{bad:?}");
        }
        assert_eq!(deadline(&HeaderMap::new(), Time::ZERO), Ok(None));
    }
}
