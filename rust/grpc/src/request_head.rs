//! Validates the headers of an incoming request.

use bytes::Bytes;
use h2::server::SendResponse;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use ztransport_proto::limits::SUBJECT_NAME_BYTES_MAX;
use ztransport_proto::time::Time;

use crate::message::Reader;
use crate::metadata;
use crate::policy::Policy;
use crate::response::GRPC_ENCODING;
use crate::status::{Status, UNIMPLEMENTED};

/// Refuses a non-gRPC request with an explanation in the body, which REST clients show to their
/// users.
pub(crate) fn refuse_with_remedy(respond: &mut SendResponse<Bytes>, status: StatusCode) {
    const REMEDY: &[u8] = b"This port serves only gRPC, not REST: switch the client to gRPC. \
        In Camunda's Java client, that is preferRestOverGrpc(false).\n";
    let mut response = http::Response::new(());
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    if let Ok(mut body) = respond.send_response(response, false) {
        let _ = body.send_data(Bytes::from_static(REMEDY), true);
    }
}

/// Checks that the request is a gRPC POST. `application/grpc-web` is rejected.
pub(crate) fn check_http(head: &Parts) -> Result<(), StatusCode> {
    let content = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let suffix = content.and_then(|content| content.strip_prefix(b"application/grpc"));
    match suffix {
        _ if head.method != http::Method::POST => Err(StatusCode::METHOD_NOT_ALLOWED),
        Some([] | [b'+' | b';', ..]) => Ok(()),
        _ => Err(StatusCode::UNSUPPORTED_MEDIA_TYPE),
    }
}

/// The method that a request calls: its path without the leading slash. `None` if the path is not
/// canonical, or is under `zt/`, which is reserved for cluster nodes.
pub(crate) fn method_of(head: &Parts) -> Option<&str> {
    let method = head.uri.path().strip_prefix('/')?;
    let is_valid = (1..=SUBJECT_NAME_BYTES_MAX).contains(&method.len())
        && head.uri.query().is_none()
        && !method.starts_with('/')
        && !method.starts_with("zt/");
    is_valid.then_some(method)
}

/// Validates the gRPC request headers. Returns the call's message reader and deadline.
pub(crate) fn read_head(
    head: &Parts,
    method: Option<&str>,
    policy: &Policy,
    now: Time,
) -> Result<(Reader, Option<Time>), Status> {
    if method.is_none() {
        return Err(Status::new(UNIMPLEMENTED, "no method has this path"));
    }
    policy.check_metadata(&head.headers)?;
    let encoding = head.headers.get(GRPC_ENCODING).map(HeaderValue::as_bytes);
    policy.check_encoding(encoding)?;
    let reader = Reader::new(encoding)?;
    Ok((reader, metadata::deadline(&head.headers, now)?))
}
