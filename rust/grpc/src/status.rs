//! gRPC's status codes, and which one each fault maps to.

use http::HeaderValue;
use ztransport_proto::fault::{FaultCode, Retry};

/// The end of a call: a status code (<https://grpc.io/docs/guides/status-codes/>) and a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    /// The status code, 0 to 16.
    pub(crate) code: u8,
    /// The status message.
    pub(crate) text: String,
}

/// Begins the text of a fault that a handler has not chosen, because it has escaped from a nested
/// call. Only the text can mark that across ZT/1 hops. `ztransport/_errors.py` writes it.
pub const NESTED_FAILURE: &str = "a call that the handler made has failed";

pub(crate) const OK: u8 = 0;
pub(crate) const CANCELLED: u8 = 1;
pub(crate) const UNKNOWN: u8 = 2;
pub(crate) const DEADLINE_EXCEEDED: u8 = 4;
pub(crate) const PERMISSION_DENIED: u8 = 7;
pub(crate) const RESOURCE_EXHAUSTED: u8 = 8;
pub(crate) const FAILED_PRECONDITION: u8 = 9;
pub(crate) const ABORTED: u8 = 10;
pub(crate) const UNIMPLEMENTED: u8 = 12;
pub(crate) const INTERNAL: u8 = 13;
pub(crate) const UNAVAILABLE: u8 = 14;
pub(crate) const UNAUTHENTICATED: u8 = 16;
const CODES: std::ops::RangeInclusive<u16> = 1..=16;
const TRUNCATED: &str = "...";

/// The names of the status codes, by number.
pub const STATUS_NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

impl Status {
    pub(crate) fn new(code: u8, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { code, text }
    }

    /// The status of a successful call.
    pub(crate) const fn ok() -> Self {
        Self {
            code: OK,
            text: String::new(),
        }
    }

    /// Maps a failed call's fault code to a gRPC status.
    ///
    /// Clients retry UNAVAILABLE, so it is used only for calls that did not start. An application
    /// selects a status itself by rejecting the call with a code from 1 to 16.
    #[must_use]
    pub(crate) fn of_fault(code: FaultCode, retry: Retry, text: &str) -> Self {
        let is_rejection = matches!(code, FaultCode::Rejected(_));
        let number = match code {
            // A client would act on the code as on the handler's own, and might repeat its work.
            _ if !is_rejection && text.starts_with(NESTED_FAILURE) => UNKNOWN,
            FaultCode::HandlerFailure | FaultCode::Other(_) => UNKNOWN,
            FaultCode::NoHandler => UNIMPLEMENTED,
            FaultCode::NotAuthorized => PERMISSION_DENIED,
            FaultCode::DeadlineExceeded => DEADLINE_EXCEEDED,
            FaultCode::Overloaded | FaultCode::Limit => RESOURCE_EXHAUSTED,
            FaultCode::Protocol | FaultCode::VersionRefused => INTERNAL,
            FaultCode::Cancelled | FaultCode::Aborted => CANCELLED,
            FaultCode::WrongCluster => FAILED_PRECONDITION,
            FaultCode::ShuttingDown | FaultCode::Unavailable => match retry {
                Retry::NotStarted => UNAVAILABLE,
                Retry::Unknown | Retry::Failed => ABORTED,
            },
            FaultCode::Rejected(_) => match code.to_wire() - FaultCode::REJECTED_MIN {
                own if CODES.contains(&own) => own as u8,
                _ => UNKNOWN,
            },
        };
        let text = match text.is_empty() && !is_rejection {
            true => code.to_string(),
            false => text.to_owned(),
        };
        Self::new(number, text)
    }

    /// Encodes the text as a `grpc-message` of at most `max` bytes; `None` if it is empty. It is
    /// percent-encoded, including leading and trailing spaces, and truncated at a character
    /// boundary.
    pub(crate) fn message(&self, max: usize) -> Option<HeaderValue> {
        let mut escaped = String::new();
        for (at, character) in self.text.char_indices() {
            let before = escaped.len();
            let is_outer = at == 0 || at + 1 == self.text.len();
            match character {
                '!'..='~' if character != '%' => escaped.push(character),
                ' ' if !is_outer => escaped.push(character),
                _ => (character.encode_utf8(&mut [0; 4]).bytes())
                    .for_each(|byte| escaped.push_str(&format!("%{byte:02X}"))),
            }
            if escaped.len() + TRUNCATED.len() > max {
                escaped.truncate(before);
                escaped.push_str(TRUNCATED);
                break;
            }
        }
        let is_empty = escaped.is_empty();
        HeaderValue::try_from(escaped).ok().filter(|_| !is_empty)
    }

    /// Truncates the status message so that `grpc-message` and `grpc-status-details-bin` together
    /// fit `max` bytes.
    ///
    /// `details` is the encoded `google.rpc.Status`, which repeats the message and is truncated
    /// too. Returns `None` if it does not begin with this code and message, or if its other fields
    /// leave no space.
    pub(crate) fn fit_with(&self, details: &[u8], max: usize) -> Option<(Self, Vec<u8>)> {
        let rest = details.strip_prefix(&self.protobuf()[..])?;
        let whole = |status: &Self| [&status.protobuf()[..], rest].concat();
        let fits = |status: &Self| {
            let message = status.message(usize::MAX).map_or(0, |value| value.len());
            message + (4 * (status.protobuf().len() + rest.len())).div_ceil(3) <= max
        };
        if self.text.len() <= max && fits(self) {
            return Some((self.clone(), details.to_vec()));
        }
        let truncated = |end: usize| Self::new(self.code, [&self.text[..end], TRUNCATED].concat());
        let ends: Vec<_> = self
            .text
            .char_indices()
            .map(|(at, _)| at)
            .take(max)
            .collect();
        let count = ends.partition_point(|end| fits(&truncated(*end)));
        let short = truncated(ends[count.checked_sub(1)?]);
        let details = whole(&short);
        Some((short, details))
    }

    /// Encodes the fields `code` and `message` of a `google.rpc.Status`.
    fn protobuf(&self) -> Vec<u8> {
        let (mut bytes, mut length) = (vec![0x08, self.code, 0x12], self.text.len());
        while length >= 0x80 {
            bytes.push(length as u8 | 0x80);
            length >>= 7;
        }
        bytes.push(length as u8);
        bytes.extend_from_slice(self.text.as_bytes());
        bytes
    }
}

/// The status code that a gRPC client gets for a fault.
#[must_use]
pub fn status_code(code: FaultCode, retry: Retry, text: &str) -> u8 {
    Status::of_fault(code, retry, text).code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unstarted_calls_get_the_status_unavailable() {
        for code in [FaultCode::ShuttingDown, FaultCode::Unavailable] {
            let status = |retry| Status::of_fault(code, retry, "").code;
            assert_eq!(status(Retry::NotStarted), UNAVAILABLE);
            assert_eq!(
                (status(Retry::Unknown), status(Retry::Failed)),
                (ABORTED, ABORTED)
            );
        }
    }

    #[test]
    fn a_handlers_rejection_codes_1_to_16_become_the_grpc_status_of_the_same_number() {
        let status = |code| {
            let code = FaultCode::from_wire(FaultCode::REJECTED_MIN + code);
            Status::of_fault(code, Retry::Failed, "x").code
        };
        assert_eq!((status(0), status(1), status(5)), (UNKNOWN, 1, 5));
        assert_eq!(
            (status(16), status(17), status(900)),
            (16, UNKNOWN, UNKNOWN)
        );
    }

    #[test]
    fn a_rejection_code_without_the_wire_offset_gets_the_same_status_as_with_it() {
        let status = |code| status_code(FaultCode::Rejected(code), Retry::Failed, "");
        assert_eq!((status(0), status(5), status(900)), (UNKNOWN, 5, UNKNOWN));
    }

    #[test]
    fn a_long_status_message_is_also_truncated_inside_the_google_rpc_status_details() {
        let (status, details) = (
            Status::new(3, "abcdé fghi"),
            b"\x08\x03\x12\x0babcd\xc3\xa9 fghi\x1a\0",
        );
        let whole = Some((status.clone(), details.to_vec()));
        assert_eq!(status.fit_with(details, 38), whole);
        let short = (
            Status::new(3, "abcd..."),
            b"\x08\x03\x12\x07abcd...\x1a\0".to_vec(),
        );
        assert_eq!(status.fit_with(details, 32), Some(short));
        assert_eq!(status.fit_with(details, 14), None);
        assert_eq!(Status::new(3, "other").fit_with(details, 100), None);
    }

    #[test]
    fn status_message_is_percent_encoded_and_truncated() {
        let status = Status::new(5, "no café\n50%");
        let message = status.message(100).unwrap();
        assert_eq!(message.to_str().unwrap(), "no caf%C3%A9%0A50%25");
        assert_eq!(Status::ok().message(100), None);
        assert_eq!(Status::new(5, " a b ").message(100).unwrap(), "%20a b%20");
        assert_eq!(status.message(14).unwrap(), "no caf...");
    }
}
