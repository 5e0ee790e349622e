//! Maps a call's failure to a fault code, and decides whether the server may have processed it.

use h2::Reason;
use http::StatusCode;
use ztransport_proto::fault::{Defect, FaultCode, Retry};

use crate::status::{
    CANCELLED, INTERNAL, PERMISSION_DENIED, RESOURCE_EXHAUSTED, Status, UNAUTHENTICATED,
    UNAVAILABLE, UNIMPLEMENTED, UNKNOWN,
};

/// The failure of a call.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) code: FaultCode,
    pub(super) retry: Retry,
    pub(super) text: String,
    pub(super) defect: Option<Defect>,
}

impl Fault {
    pub(super) fn new(code: FaultCode, retry: Retry, text: impl Into<String>) -> Self {
        Self {
            code,
            retry,
            text: text.into(),
            defect: None,
        }
    }

    pub(super) fn with(mut self, defect: Defect) -> Self {
        self.defect = Some(defect);
        self
    }

    /// Converts an error status that the server sent. Only such a status shows that the call
    /// definitely ran and failed, so only these faults are [`Retry::Failed`].
    pub(super) fn of_status(status: Status) -> Self {
        Self::new(rejected(status.code), Retry::Failed, status.text)
    }

    /// Creates a fault with a status code that the client generates itself, as gRPC's specification
    /// prescribes. The server may or may not have processed the call.
    pub(super) fn local(code: u8, text: impl Into<String>) -> Self {
        Self::new(rejected(code), Retry::Unknown, text)
    }

    /// Creates the fault for a malformed or oversized response that the client rejects.
    pub(super) fn of_response(status: Status) -> Self {
        let Status { code, mut text } = status;
        text.insert_str(0, "the response was refused: ");
        match code {
            RESOURCE_EXHAUSTED => Self::new(FaultCode::Limit, Retry::Unknown, text),
            _ => Self::local(INTERNAL, text),
        }
    }

    /// Maps an `h2` error to a call's fault. Returns `None` for a lost connection, which the engine
    /// reports. If the response `has_begun`, the call is never treated as unprocessed.
    pub(super) fn of_error(error: &h2::Error, has_begun: bool) -> Option<Self> {
        let may_be_unprocessed = error.is_remote() && !has_begun;
        // `h2` reports a server's GOAWAY only to the calls above the last stream id in that frame,
        // which the server has not processed (RFC 9113 section 8.7).
        if error.is_go_away() && error.is_remote() {
            let text = "the server closed the connection to new calls";
            return Some(match may_be_unprocessed {
                true => Self::new(FaultCode::ShuttingDown, Retry::NotStarted, text),
                false => Self::new(FaultCode::Unavailable, Retry::Unknown, text),
            });
        }
        let code = match error.reason().filter(|_| error.is_reset())? {
            Reason::REFUSED_STREAM if may_be_unprocessed => {
                let text = "the server refused the call without processing it";
                return Some(Self::new(FaultCode::Overloaded, Retry::NotStarted, text));
            }
            Reason::CANCEL => CANCELLED,
            Reason::ENHANCE_YOUR_CALM => RESOURCE_EXHAUSTED,
            Reason::INADEQUATE_SECURITY => PERMISSION_DENIED,
            _ => INTERNAL,
        };
        Some(Self::local(code, format!("the call was reset ({error})")))
    }

    /// Maps an HTTP response that is not gRPC. 502 to 504 are not safe to retry, because a proxy
    /// also sends them for calls that it has forwarded.
    pub(super) fn of_http(status: StatusCode) -> Self {
        let remedy = match status {
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => "send less metadata",
            StatusCode::TOO_MANY_REQUESTS => "call less often",
            _ => "check that a gRPC server is running at this address",
        };
        let text = format!("the server answered HTTP {status}, not gRPC: {remedy}");
        let code = match status.as_u16() {
            400 => INTERNAL,
            401 => UNAUTHENTICATED,
            403 => PERMISSION_DENIED,
            404 => UNIMPLEMENTED,
            429 => UNAVAILABLE,
            431 => RESOURCE_EXHAUSTED,
            502..=504 => {
                return Self::new(FaultCode::Unavailable, Retry::Unknown, text)
                    .with(Defect::BadGateway);
            }
            _ => UNKNOWN,
        };
        Self::local(code, text)
    }
}

fn rejected(status: u8) -> FaultCode {
    FaultCode::Rejected(FaultCode::REJECTED_MIN + u16::from(status))
}
