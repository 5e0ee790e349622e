//! The events that the connections of all protocols produce, and the errors of attempts to send.

use std::fmt;

use crate::fault::{Defect, FaultCode, Retry};
pub use crate::payload::{Body, DeferredBytes, Metadata, Payload};
use crate::time::Time;

/// An event of a connection. Events are delivered in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The handshake is complete: the peer's HELLO, or its equivalent in another protocol, was
    /// accepted.
    HandshakeComplete,
    /// The peer has started to use a new subject, the name that selects a handler. The connection's
    /// method `peer_subject` returns that name.
    SubjectAnnounced {
        /// The number by which later events refer to the subject.
        subject: u16,
    },
    /// A request has arrived. The application must call `reply` or `fault` for it exactly once.
    Request {
        /// The id to pass to `reply` or `fault`.
        id: u64,
        /// The number of the request's subject, as introduced by a `SubjectAnnounced` event.
        subject: u16,
        /// The time at which the caller stops waiting for the reply.
        deadline: Option<Time>,
        /// The metadata sent with the request.
        metadata: Option<Metadata>,
        /// The request's payload.
        payload: Payload,
    },
    /// The peer cancelled its request, or the request's deadline passed. The application should
    /// stop the work, but must still call `reply` or `fault`, because the request counts against
    /// flow control until then. The caller never sees that reply.
    Cancelled {
        /// The id from the `Request` event.
        id: u64,
    },
    /// A gRPC server has sent the response headers for our request ahead of its status. The later
    /// `ReplyMetadata` event repeats these headers.
    ReplyHeaders {
        /// The opaque value that the caller passed to `request` to identify this request.
        token: u64,
        /// The response headers.
        metadata: Option<Metadata>,
    },
    /// The headers and trailers of a gRPC server's response, if it has any. The request's `Reply`
    /// or `Fault` event comes next.
    ReplyMetadata {
        /// The opaque value that the caller passed to `request` to identify this request.
        token: u64,
        /// The gRPC response headers, which precede the response message.
        headers: Option<Metadata>,
        /// The gRPC trailers, which come with the call's status.
        trailers: Option<Metadata>,
    },
    /// The reply to our request has arrived.
    Reply {
        /// The opaque value that the caller passed to `request` to identify this request.
        token: u64,
        /// The reply's payload.
        payload: Payload,
    },
    /// Our request failed.
    Fault {
        /// The opaque value that the caller passed to `request` to identify this request.
        token: u64,
        /// The cause of the failure.
        code: FaultCode,
        /// Whether it is safe to retry the request.
        retry: Retry,
        /// The error message, in UTF-8.
        text: Payload,
        /// What was wrong with a gRPC server's response, if callers act on that.
        defect: Option<Defect>,
    },
    /// The deadline of our request passed. The codec cancels it at the peer, if the protocol
    /// allows.
    Expired {
        /// The opaque value that the caller passed to `request` to identify this request.
        token: u64,
    },
    /// A one-way message arrived.
    Send {
        /// The number of the message's subject, as introduced by a `SubjectAnnounced` event.
        subject: u16,
        /// The metadata sent with the message.
        metadata: Option<Metadata>,
        /// The message's payload.
        payload: Payload,
    },
    /// The peer opened a stream.
    StreamOpened {
        /// The id by which method calls and later events refer to the stream.
        id: u64,
        /// The number of the stream's subject, as introduced by a `SubjectAnnounced` event.
        subject: u16,
        /// The time at which the caller stops waiting. Only gRPC streams have a deadline.
        deadline: Option<Time>,
        /// The metadata sent when the stream was opened.
        metadata: Option<Metadata>,
        /// The payload sent when the stream was opened. It does not count against the stream's
        /// flow-control window.
        payload: Payload,
    },
    /// A message arrived on a stream.
    StreamData {
        /// The stream's id.
        id: u64,
        /// The message's payload.
        payload: Payload,
    },
    /// The peer has finished sending on a stream. Our direction is not affected.
    StreamEnd {
        /// The stream's id.
        id: u64,
    },
    /// The peer aborted a stream in both directions. The stream has no further events.
    StreamReset {
        /// The stream's id.
        id: u64,
        /// The cause of the reset.
        code: FaultCode,
        /// `NotStarted` if the peer has refused our stream before any work, and else `Unknown`.
        retry: Retry,
        /// The peer's error message, in UTF-8.
        text: Payload,
    },
    /// A gRPC server has begun its response to our stream, so it has accepted the call.
    StreamHeaders {
        /// The stream's id.
        id: u64,
        /// The response headers.
        metadata: Option<Metadata>,
    },
    /// The metadata that came with a gRPC server's status. `StreamEnd` or `StreamFailed` comes next.
    StreamTrailers {
        /// The stream's id.
        id: u64,
        /// The response trailers.
        metadata: Metadata,
    },
    /// Our stream to a gRPC server has failed. It has no further events.
    StreamFailed {
        /// The stream's id.
        id: u64,
        /// The cause of the failure.
        code: FaultCode,
        /// Whether a retry is safe: `NotStarted` if the gRPC server has not processed the call.
        retry: Retry,
        /// The status message, UTF-8.
        text: Payload,
        /// What was wrong with a gRPC server's response, if callers act on that.
        defect: Option<Defect>,
    },
    /// The peer's application has consumed the first `count` of our messages on a stream.
    StreamAcknowledged {
        /// The stream's id.
        id: u64,
        /// The number of messages consumed since the stream was opened.
        count: u64,
    },
    /// Credit or buffer space is available again for a stream on which a message was refused.
    StreamCredit {
        /// The stream's id.
        id: u64,
    },
    /// A stream's sender has permitted lazy acknowledgements, which implies a queue of at least
    /// this size (W-96). With zeros, the permission has ended.
    StreamLazy {
        /// The stream's id.
        id: u64,
        /// The messages that the queue holds.
        count_max: u64,
        /// The bytes that the queue holds.
        bytes_max: u64,
    },
    /// What `watch_source` or `watch_sink` waited for has happened (W-104). This may also follow
    /// the stream's end.
    RelayChanged {
        /// The stream's id.
        id: u64,
    },
    /// The peer waits for acknowledgements, and asks whether the streams that this side forwards
    /// make progress on their later hops (W-103).
    ProgressInquiry,
    /// The peer has finished a stream, and acknowledges no more of its messages (W-101).
    StreamLeft {
        /// The stream's id.
        id: u64,
    },
    /// Both sides have finished a stream, and each has consumed all its messages or has left it. It
    /// has no further events.
    StreamClosed {
        /// The stream's id.
        id: u64,
    },
    /// Credit or buffer space is available again for a subject on which a one-way message or the
    /// opening of a stream was refused.
    SubjectCredit {
        /// The number that the connection's method `subject` returned for the subject's name.
        subject: u16,
    },
    /// Flow-control credit or buffer space is available again, so refused requests may be retried.
    RequestCredit,
    /// The peer sent GOAWAY: it finishes running calls, but no new ones may start on this
    /// connection.
    GoAway {
        /// The reason for which the peer is closing the connection.
        code: FaultCode,
        /// The peer's explanation, in UTF-8.
        text: Payload,
    },
}

/// The caller that waits for a request's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// An opaque value that is returned in the request's `Reply`, `Fault` or `Expired` event.
    pub token: u64,
    /// Identifies the client on whose behalf a gateway forwards the request, so that the peer's
    /// window is shared fairly among clients. 0 means that the request is this node's own.
    pub caller: u64,
}

impl From<u64> for Caller {
    fn from(token: u64) -> Self {
        Self { token, caller: 0 }
    }
}

/// The reason for which a connection refused to send something. Nothing was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendError {
    /// The peer's flow-control window is full for this subject or stream, or a request must not
    /// overtake one that is partly sent. A credit event follows when it is worth retrying.
    NoCredit,
    /// The client for which the request is forwarded has used its fair share of the peer's window.
    /// A credit event follows when it is worth retrying.
    NoShare,
    /// The send buffer is full, or the peer's limit on requests over all subjects is reached. A
    /// credit event follows when it is worth retrying.
    WouldBlock,
    /// The request, stream or subject does not exist, or is already finished.
    Unknown,
    /// The message exceeds the maximum size that the peer accepts.
    Oversize {
        /// The maximum size in bytes.
        limit: u32,
    },
    /// The peer's limit on subjects or streams is reached, or a subject's name is empty or longer
    /// than [`crate::limits::SUBJECT_NAME_BYTES_MAX`]. The text is the name of the limit.
    Limit(&'static str),
    /// The metadata is not a well-formed list of pairs or is too long.
    BadMetadata,
    /// The connection is closed or closing.
    Closed,
    /// The peer has sent GOAWAY, so no new request, one-way message or stream may start.
    GoingAway,
    /// The connection's protocol does not support this operation. The text explains what is
    /// missing.
    Unsupported(&'static str),
}

impl fmt::Display for SendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCredit => f.write_str("the peer's window is full"),
            Self::NoShare => f.write_str("the caller's share of the peer's window is full"),
            Self::WouldBlock => f.write_str("the output is full"),
            Self::Unknown => f.write_str("no such request, stream or subject"),
            Self::Oversize { limit } => write!(f, "longer than the {limit} bytes the peer accepts"),
            Self::Limit(name) => write!(f, "the peer's limit {name} is reached"),
            Self::BadMetadata => f.write_str("the metadata is not a short list of pairs"),
            Self::Closed => f.write_str("the connection is closed"),
            Self::GoingAway => f.write_str("the peer is shutting down"),
            Self::Unsupported(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for SendError {}

const _: () = assert!(size_of::<Event>() <= 56);
