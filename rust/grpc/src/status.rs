//! gRPC's status codes, and which one each fault maps to.

use http::HeaderValue;
use ztransport_proto::fault::{FaultCode, Retry};

/// The end of a call: a status code (<https://grpc.io/docs/guides/status-codes/>) and a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    /// 0 to 16.
    pub(crate) code: u8,
    /// The status message.
    pub(crate) text: String,
}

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

    /// The end of a successful call.
    pub(crate) const fn ok() -> Self {
        Self {
            code: OK,
            text: String::new(),
        }
    }

    /// The status of a fault. Clients retry UNAVAILABLE, so it stands only for calls that did not start.
    /// An application chooses its own status by rejecting with 1 to 16.
    #[must_use]
    pub(crate) fn of_fault(code: FaultCode, retry: Retry, text: &str) -> Self {
        let number = match code {
            FaultCode::HandlerFailure | FaultCode::Other(_) => UNKNOWN,
            FaultCode::NoHandler => UNIMPLEMENTED,
            FaultCode::NotAuthorized => PERMISSION_DENIED,
            FaultCode::DeadlineExceeded => DEADLINE_EXCEEDED,
            FaultCode::Overloaded | FaultCode::Limit => RESOURCE_EXHAUSTED,
            FaultCode::Protocol | FaultCode::VersionRefused => INTERNAL,
            FaultCode::Cancelled => CANCELLED,
            FaultCode::WrongCluster => FAILED_PRECONDITION,
            FaultCode::ShuttingDown | FaultCode::Unavailable => match retry {
                Retry::NotStarted => UNAVAILABLE,
                Retry::Unknown | Retry::Failed => ABORTED,
            },
            FaultCode::Rejected(wire) => match wire - FaultCode::REJECTED_MIN {
                own if CODES.contains(&own) => own as u8,
                _ => UNKNOWN,
            },
        };
        let text = match text.is_empty() && !matches!(code, FaultCode::Rejected(_)) {
            true => code.to_string(),
            false => text.to_owned(),
        };
        Self::new(number, text)
    }

    /// The message as a header of at most `max` bytes. It is percent-encoded, outer spaces included,
    /// and truncated between characters.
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
}

/// The status code that a gRPC client gets for a fault.
#[must_use]
pub fn status_code(code: FaultCode, retry: Retry) -> u8 {
    Status::of_fault(code, retry, "").code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_did_not_start_are_unavailable() {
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
    fn an_application_chooses_a_status_by_its_number() {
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
    fn a_text_survives_its_header() {
        let status = Status::new(5, "no café\n50%");
        let message = status.message(100).unwrap();
        assert_eq!(message.to_str().unwrap(), "no caf%C3%A9%0A50%25");
        assert_eq!(Status::ok().message(100), None);
        assert_eq!(Status::new(5, " a b ").message(100).unwrap(), "%20a b%20");
        assert_eq!(status.message(14).unwrap(), "no caf...");
    }
}
