//! The codes that give the cause of a failed call, and whether retrying that call is safe.

use std::fmt;

/// The cause of a failed request, stream or connection, as encoded on the wire (W-41).
///
/// The set is open: a code that this version does not know becomes `Other`, and is forwarded
/// unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FaultCode {
    /// The handler ran and failed.
    HandlerFailure,
    /// No handler is registered for the subject.
    NoHandler,
    /// The caller is not permitted to do this.
    NotAuthorized,
    /// The request's deadline passed at the receiver.
    DeadlineExceeded,
    /// The receiver currently has no capacity for the call.
    Overloaded,
    /// The receiver is shutting down and accepts no new calls.
    ShuttingDown,
    /// One side violated the protocol.
    Protocol,
    /// The caller cancelled the call.
    Cancelled,
    /// The two nodes belong to different clusters.
    WrongCluster,
    /// A limit was exceeded.
    Limit,
    /// The node that should handle the call is unreachable.
    Unavailable,
    /// The two sides have no protocol version in common.
    VersionRefused,
    /// The application left a stream through an error, and not because it was done with it.
    Aborted,
    /// The handler rejected the call with an application-defined code, which is at least
    /// [`FaultCode::REJECTED_MIN`].
    Rejected(u16),
    /// A code below [`FaultCode::REJECTED_MIN`] that this version does not know.
    Other(u16),
}

impl FaultCode {
    /// The lowest application-defined code.
    pub const REJECTED_MIN: u16 = 0x1000;

    /// Encodes the code. A `Rejected` code below [`FaultCode::REJECTED_MIN`] is offset by that
    /// value, so that it cannot be mistaken for a built-in code.
    #[must_use]
    pub const fn to_wire(self) -> u16 {
        match self {
            Self::HandlerFailure => 1,
            Self::NoHandler => 2,
            Self::NotAuthorized => 3,
            Self::DeadlineExceeded => 4,
            Self::Overloaded => 5,
            Self::ShuttingDown => 6,
            Self::Protocol => 7,
            Self::Cancelled => 8,
            Self::WrongCluster => 9,
            Self::Limit => 10,
            Self::Unavailable => 11,
            Self::VersionRefused => 12,
            Self::Aborted => 13,
            Self::Rejected(code) => {
                code | if code < Self::REJECTED_MIN {
                    Self::REJECTED_MIN
                } else {
                    0
                }
            }
            Self::Other(code) => code,
        }
    }

    /// Decodes a fault code from its number on the wire. Every number is valid.
    #[must_use]
    pub const fn from_wire(code: u16) -> Self {
        match code {
            1 => Self::HandlerFailure,
            2 => Self::NoHandler,
            3 => Self::NotAuthorized,
            4 => Self::DeadlineExceeded,
            5 => Self::Overloaded,
            6 => Self::ShuttingDown,
            7 => Self::Protocol,
            8 => Self::Cancelled,
            9 => Self::WrongCluster,
            10 => Self::Limit,
            11 => Self::Unavailable,
            12 => Self::VersionRefused,
            13 => Self::Aborted,
            Self::REJECTED_MIN.. => Self::Rejected(code),
            _ => Self::Other(code),
        }
    }
}

impl fmt::Display for FaultCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HandlerFailure => f.write_str("the handler failed"),
            Self::NoHandler => f.write_str("no handler"),
            Self::NotAuthorized => f.write_str("not authorized"),
            Self::DeadlineExceeded => f.write_str("deadline exceeded"),
            Self::Overloaded => f.write_str("overloaded"),
            Self::ShuttingDown => f.write_str("shutting down"),
            Self::Protocol => f.write_str("protocol violation"),
            Self::Cancelled => f.write_str("cancelled"),
            Self::WrongCluster => f.write_str("wrong cluster"),
            Self::Limit => f.write_str("limit exceeded"),
            Self::Unavailable => f.write_str("unavailable"),
            Self::VersionRefused => f.write_str("version refused"),
            Self::Aborted => f.write_str("aborted"),
            Self::Rejected(code) => write!(f, "rejected with code {code:#06x}"),
            Self::Other(code) => write!(f, "fault {code:#06x}"),
        }
    }
}

/// A defect that the gRPC client has found in a response, and that no fault code tells from others.
/// It never crosses the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A proxy has answered with HTTP 502, 503 or 504.
    BadGateway,
    /// A unary call has got no reply, or several.
    ReplyCount,
}

/// Whether it is safe to retry a failed request. Every FAULT frame carries this class (W-42).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Retry {
    /// The handler never started, so a retry is safe.
    NotStarted,
    /// The handler may or may not have run.
    Unknown,
    /// The handler started and failed.
    Failed,
}

impl Retry {
    /// The retry class of a request that was outstanding when its connection was lost. `started` is
    /// whether any byte of it was sent.
    pub(crate) const fn lost(started: bool) -> Self {
        if started {
            Self::Unknown
        } else {
            Self::NotStarted
        }
    }

    /// Encodes the retry class.
    #[must_use]
    pub const fn to_wire(self) -> u8 {
        match self {
            Self::NotStarted => 0,
            Self::Unknown => 1,
            Self::Failed => 2,
        }
    }

    /// Decodes a retry class; `None` if the number is not defined.
    #[must_use]
    pub const fn from_wire(class: u8) -> Option<Self> {
        match class {
            0 => Some(Self::NotStarted),
            1 => Some(Self::Unknown),
            2 => Some(Self::Failed),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w_41_every_fault_code_round_trips() {
        for wire in 0..=u16::MAX {
            assert_eq!(FaultCode::from_wire(wire).to_wire(), wire);
        }
        assert_eq!(FaultCode::from_wire(0x0fff), FaultCode::Other(0x0fff));
        assert_eq!(FaultCode::from_wire(0x1000), FaultCode::Rejected(0x1000));
        assert_eq!(FaultCode::Rejected(7).to_wire(), 0x1007);
    }

    #[test]
    fn w_42_only_the_wire_values_0_to_2_decode_as_a_faults_retry_class() {
        for wire in 0..=u8::MAX {
            assert_eq!(
                Retry::from_wire(wire).map(Retry::to_wire),
                (wire < 3).then_some(wire)
            );
        }
    }
}
