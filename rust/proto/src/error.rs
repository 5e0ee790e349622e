//! The reasons for which a connection closes, and the side at fault.

use std::borrow::Cow;
use std::fmt;

use crate::fault::FaultCode;

// The receiver of a FAULT reads these three texts, so they are part of the protocol (W-45).
pub(crate) const SLOW_FRAME: &str = "a frame comes too slowly";
pub(crate) const SLOW_MESSAGE: &str = "a message in fragments comes too slowly";
pub(crate) const TRUNCATED: &str = "the input ends inside a message";

/// The text with which a peer is refused whose certificate is on a revocation list.
pub const REVOKED: &str = "the certificate was revoked";
/// The text with which an unauthenticated peer loses its node id to an authenticated one.
pub const DISPLACED: &str = "another peer has authenticated with this node id";

/// The cause of a connection error, by category.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blame {
    /// The peer violated the protocol, or reported that we did.
    Peer,
    /// The local application misused the connection.
    Local,
    /// The peer exceeded a limit.
    Limit,
    /// The connection ended or timed out.
    Closed,
}

/// The reason for which a connection closes. Statistics count closed connections by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::VariantArray)]
pub enum Reason {
    /// The first bytes are not the ZT/1 preface.
    BadPreface,
    /// HELLO is malformed or has values out of range.
    BadHello,
    /// The two sides have no protocol version in common.
    BadVersion,
    /// The two nodes belong to different clusters.
    WrongCluster,
    /// The node id or a role in HELLO does not match the sender's certificate.
    IdentityNotAllowed,
    /// The peer's HELLO or Zeebe handshake did not arrive in time, or the input ended before it.
    NoHello,
    /// A frame has an undefined type that may not be skipped.
    UnknownFrame,
    /// A frame has a flag that is reserved or not allowed on its type.
    BadFlags,
    /// A frame whose fields contradict its type.
    BadFrame,
    /// A frame that is not allowed in this state.
    WrongState,
    /// A frame or a message that is longer than allowed.
    Oversize,
    /// The peer sent more requests, messages or bytes than flow control allows.
    OverWindow,
    /// A cumulative count in the peer's CREDIT or CONFIRM frame decreases, or exceeds what we sent.
    BadCredit,
    /// The peer used a subject number that it had not announced, or announced one out of order.
    BadSubject,
    /// Too many frames for requests and streams that do not exist.
    UnknownIds,
    /// Too many frames without content, such as PING, or too many stream resets.
    Flood,
    /// A frame or a message that arrives too slowly.
    SlowFrame,
    /// The announced lengths of all partially received replies exceed the memory allowed for them.
    AssemblyFull,
    /// The input ends inside a frame or a fragmented message.
    Truncated,
    /// No byte arrived from the peer within the liveness timeout.
    Silent,
    /// The peer ended the connection with a fault.
    PeerFault,
    /// A server that was dialled with gRPC does not speak HTTP/2, or violates it.
    NotGrpc,
    /// A gRPC server sent GOAWAY together with its HTTP/2 preface.
    ShuttingDown,
}

impl Reason {
    /// The label under which statistics count this reason.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::BadPreface => "bad_preface",
            Self::BadHello => "bad_hello",
            Self::BadVersion => "bad_version",
            Self::WrongCluster => "wrong_cluster",
            Self::IdentityNotAllowed => "identity_not_allowed",
            Self::NoHello => "no_hello",
            Self::UnknownFrame => "unknown_frame",
            Self::BadFlags => "bad_flags",
            Self::BadFrame => "bad_frame",
            Self::WrongState => "wrong_state",
            Self::Oversize => "oversize",
            Self::OverWindow => "over_window",
            Self::BadCredit => "bad_credit",
            Self::BadSubject => "bad_subject",
            Self::UnknownIds => "unknown_ids",
            Self::Flood => "flood",
            Self::SlowFrame => "slow_frame",
            Self::AssemblyFull => "assembly_full",
            Self::Truncated => "truncated",
            Self::Silent => "silent",
            Self::PeerFault => "peer_fault",
            Self::NotGrpc => "not_grpc",
            Self::ShuttingDown => "shutting_down",
        }
    }

    /// The category of this reason: a protocol violation, an exceeded limit, or a connection that
    /// ended or timed out.
    #[must_use]
    pub const fn blame(self) -> Blame {
        match self {
            Self::Oversize
            | Self::OverWindow
            | Self::UnknownIds
            | Self::Flood
            | Self::SlowFrame
            | Self::AssemblyFull => Blame::Limit,
            Self::NoHello | Self::Truncated | Self::Silent | Self::ShuttingDown => Blame::Closed,
            _ => Blame::Peer,
        }
    }

    /// The fault code that reports this reason to the peer.
    #[must_use]
    pub const fn code(self) -> FaultCode {
        match self {
            Self::WrongCluster => FaultCode::WrongCluster,
            Self::IdentityNotAllowed => FaultCode::NotAuthorized,
            Self::BadVersion => FaultCode::VersionRefused,
            Self::NoHello | Self::Silent => FaultCode::DeadlineExceeded,
            _ => match self.blame() {
                Blame::Limit => FaultCode::Limit,
                _ => FaultCode::Protocol,
            },
        }
    }

    /// The advice for this reason's usual cause.
    const fn remedy(self) -> &'static str {
        match self {
            Self::BadPreface => "check that the peer speaks ZT/1 and that both sides agree on TLS",
            Self::BadHello | Self::BadVersion => "check the versions and limits of both nodes",
            Self::WrongCluster => "give both nodes the same cluster name",
            Self::IdentityNotAllowed => {
                "give the node a certificate with the names it must have, or another node id"
            }
            Self::Silent => {
                "check that the peer runs and that the network carries its bytes; if its event loop \
                 is blocked for that long, raise Limits.liveness_timeout_ms"
            }
            Self::NoHello | Self::SlowFrame => {
                "check that the peer runs and that the network carries its bytes"
            }
            Self::Truncated => {
                "the connection was cut: look for a crash or a middlebox at the peer"
            }
            Self::NotGrpc => "check that a gRPC server listens there",
            Self::ShuttingDown => "wait until it has restarted",
            Self::PeerFault => "check the peer's log for the reason",
            _ => match self.blame() {
                Blame::Limit => "raise the limit on this node or make the peer send less",
                _ => "the peer violates docs/protocol/zt1.md: check its version",
            },
        }
    }
}

/// A fatal connection error. After it is returned, the output may still hold one FAULT frame that
/// reports it to the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    reason: Reason,
    code: FaultCode,
    detail: Cow<'static, str>,
    from_peer: bool,
}

impl Error {
    /// Creates an error that this side has detected.
    #[cold]
    #[must_use]
    pub fn new(reason: Reason, detail: impl Into<Cow<'static, str>>) -> Self {
        Self {
            reason,
            code: reason.code(),
            detail: detail.into(),
            from_peer: false,
        }
    }

    /// Creates an error from the FAULT with which the peer closed the connection. `hello_received`
    /// is whether the peer's HELLO had arrived before it.
    #[cold]
    #[must_use]
    pub fn from_peer(code: FaultCode, hello_received: bool, detail: String) -> Self {
        let reason = match code {
            FaultCode::WrongCluster => Reason::WrongCluster,
            FaultCode::NotAuthorized => Reason::IdentityNotAllowed,
            FaultCode::VersionRefused => Reason::BadVersion,
            // Before the handshake completes, the only deadline that can pass is the HELLO timeout.
            FaultCode::DeadlineExceeded if !hello_received => Reason::NoHello,
            _ => Reason::PeerFault,
        };
        Self {
            reason,
            code,
            detail: detail.into(),
            from_peer: true,
        }
    }

    /// The label under which statistics count this error, such as `flood` or `bad_preface`.
    #[must_use]
    pub const fn reason(&self) -> &'static str {
        self.reason.name()
    }

    /// The reason as an enum, for matching.
    #[must_use]
    pub const fn kind(&self) -> Reason {
        self.reason
    }

    /// The category of this error: a protocol violation, an exceeded limit, or a connection that
    /// ended or timed out.
    #[must_use]
    pub const fn blame(&self) -> Blame {
        self.reason.blame()
    }

    /// The fault code that is sent to the peer, or that the peer sent.
    #[must_use]
    pub const fn code(&self) -> FaultCode {
        self.code
    }

    /// Whether the peer reported this error, in which case no FAULT is sent back.
    #[must_use]
    pub const fn is_from_peer(&self) -> bool {
        self.from_peer
    }

    /// Whether a message stopped arriving, on either side. An outage does that, so it is no evidence
    /// that the sender has violated the protocol.
    #[must_use]
    pub fn is_inside_message(&self) -> bool {
        match self.reason {
            Reason::PeerFault => [SLOW_FRAME, SLOW_MESSAGE, TRUNCATED].contains(&&*self.detail),
            reason => matches!(reason, Reason::SlowFrame | Reason::Truncated),
        }
    }

    /// The reason and the escaped detail on one line, without the remedy.
    #[must_use]
    pub fn cause(&self) -> String {
        // The peer's detail of a wrong cluster says "this node" and means the peer.
        let is_quoted = self.from_peer && self.reason == Reason::WrongCluster;
        let source = if is_quoted { "the peer reports: " } else { "" };
        format!("{}: {source}{}", self.reason(), printable(&self.detail))
    }

    /// Advice to the user on how to fix the problem, appended to the error message.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match (self.reason, &*self.detail) {
            (Reason::IdentityNotAllowed, REVOKED) if self.from_peer => {
                "the peer's revocation list has this node's certificate: give this node a new one"
            }
            (Reason::IdentityNotAllowed, DISPLACED) => {
                "give this node a certificate, or a node id of its own"
            }
            (reason, _) => reason.remedy(),
        }
    }

    /// The description of the problem, without the remedy. It may contain unescaped text from the
    /// peer.
    #[must_use]
    pub fn detail(&self) -> &str {
        &self.detail
    }
}

/// Escapes unprintable characters in text from the peer, so that it cannot forge log lines. Quotes
/// are left unescaped.
fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '"' | '\'' => shown.push(letter),
            _ => shown.extend(letter.escape_debug()),
        }
    }
    shown
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause(), self.remedy())
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_message_gives_the_reason_and_the_remedy() {
        let error = Error::new(Reason::WrongCluster, "the peer is in cluster \"b\"");
        let text = error.to_string();
        assert!(text.starts_with("wrong_cluster: ") && text.contains("same cluster name"));
        assert_eq!(
            (error.blame(), error.code()),
            (Blame::Peer, FaultCode::WrongCluster)
        );
    }

    #[test]
    fn the_remedy_for_a_refused_identity_follows_the_cause() {
        let remedy =
            |text: &str| Error::from_peer(FaultCode::NotAuthorized, true, text.to_owned()).remedy();
        assert!(remedy(REVOKED).contains("revocation list"));
        assert!(remedy(DISPLACED).contains("node id of its own"));
        assert!(remedy("the node id does not match").contains("the names it must have"));
    }

    #[test]
    fn w_45_both_sides_recognise_a_message_that_stopped_arriving() {
        assert!(Error::new(Reason::SlowFrame, SLOW_FRAME).is_inside_message());
        let reported = |text: &str| Error::from_peer(FaultCode::Limit, true, text.to_owned());
        for text in [SLOW_FRAME, SLOW_MESSAGE, TRUNCATED] {
            assert!(reported(text).is_inside_message());
        }
        assert!(!reported("too many frames").is_inside_message());
    }

    #[test]
    fn control_characters_from_the_peer_are_escaped_in_errors() {
        let error = Error::from_peer(FaultCode::Protocol, true, "a\nb\u{202e}".to_owned());
        assert!(!error.to_string().contains(['\n', '\u{202e}']));
        assert_eq!(error.reason(), "peer_fault");
    }
}
