//! Flow control: all of its arithmetic and thresholds. docs/reference/limits.md is the user's view.
//!
//! ZT/1 multiplexes many subjects and streams over one socket. If a receiver stopped reading the
//! socket whenever one consumer was slow, it would stall all the others. So it always reads, and
//! bounds its memory with credit instead: it advertises limits in HELLO, the sender stays within
//! them, and a sender that exceeds them is disconnected.
//!
//! A *flow* is a subject's one-way messages, or one direction of a stream. Each flow has a *window*
//! that limits its unconsumed messages by count and by bytes. The byte window starts at 256 KiB and
//! doubles whenever the reader has consumed a whole window, so a flow that is never read ties up
//! little memory. Both ends compute this growth from the same CREDIT frames, so it needs no
//! negotiation. Requests need no CREDIT: each occupies a slot in the request window until its reply
//! arrives.
//!
//! Windows alone would let thousands of flows add up to too much, so all flows and requests also
//! share the connection *budget*, `connection_bytes_max`. The receiver checks only the total. The
//! sender divides it, so that no flow can take everything and unread flows cannot block those that
//! are read.
//!
//! A message that does not fit is refused, and its flow waits for an event. As the application
//! consumes messages, the receiver sends CREDIT with the cumulative totals. To save frames, it does
//! so only after about half a window. That could deadlock a sender which is blocked with less in
//! flight, by the shared budget or by a large next message. Such a sender sends BLOCKED, and the
//! receiver then reports whatever has been consumed.
//!
//! - `window`: the credit of one flow, at both ends (W-30 to W-32).
//! - `budget`: the connection budget (W-54), and the sender's rules for dividing it.
//! - `callers`: the division of the budget among the clients of a gateway.
//! - `waiters`: the order in which blocked flows resume.
//! - `reader`: when the application's reads become credit or acknowledgements.

mod budget;
mod callers;
mod reader;
mod waiters;
mod window;

pub(crate) use budget::{Claim, Held, Priority, cost, is_fair};
pub use budget::{Shares, request_slots};
pub(crate) use callers::{Bounds, Callers, NO_CALLER};
pub use reader::{Credit, HandlerQueue, Progress, StreamLedger, SubscriptionLedger};
pub(crate) use waiters::{Flow, Need, Waiters};
pub use window::Window;
pub(crate) use window::{Receiver, Sender, Total};

/// The bytes that a subject or stream may have in flight before its window has grown (W-30).
const WINDOW_BYTES_INITIAL: u64 = 256 * 1024;
/// The bytes that each message counts in the connection budget beyond its payload and metadata
/// (W-54).
const MESSAGE_OVERHEAD_BYTES: u64 = 256;
/// A subject or stream with at most this many bytes in flight has priority over bulk transfers in
/// the connection's byte budget.
const SMALL_FLOW_BYTES_MAX: u64 = 8 * 1024;
/// The longest time for which a stream acknowledgement is delayed, in order to batch it with later
/// ones (W-38).
pub(crate) const ACKNOWLEDGEMENT_DELAY_MS: u64 = 25;
/// The same for a stream whose sender permits lazy acknowledgements. W-96 allows 200 ms, so the
/// timer may be a little late.
pub(crate) const LAZY_DELAY_MS: u64 = 180;
/// A sender that is blocked for at least this long is logged and counted.
pub const LONG_WAIT_MS: u64 = 2_000;

/// The limit that blocks a sender or a stream handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, strum::VariantArray)]
pub enum Limit {
    /// The limit on the bytes in flight on the connection, or one flow's share of it.
    ConnectionBytes,
    /// The byte window of a subject or stream, which no setting enlarges: it grows as it is read.
    Window,
    /// The number of outstanding requests.
    RequestCount,
    /// The number of unread one-way messages on a subject.
    SubjectCount,
    /// The number of unacknowledged messages on a stream.
    StreamCount,
    /// The number of subjects with unread messages.
    Subjects,
    /// The limit on the bytes that running stream handlers have read but not acknowledged.
    HandlerBytes,
    /// The number of concurrent calls at a gRPC server.
    Calls,
    /// The number of open streams, of which one was reset and ends when the peer responds.
    Streams,
    /// The part of the connection's bytes that the opening payloads of open streams may hold.
    Openings,
    /// The size of the send buffer, which fills when the peer does not read.
    SendBuffer,
    /// There is no connection on which a new call or message may start.
    #[default]
    Connection,
}

impl Limit {
    /// The limit's label in statistics: the name of its setting, if it has one.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            // Alerts select this label for every wait for bytes.
            Self::ConnectionBytes | Self::Window | Self::Openings => "connection_bytes_max",
            Self::RequestCount => "request_window_count",
            Self::SubjectCount => "subject_window_count",
            Self::StreamCount => "stream_window_count",
            Self::Subjects => "subjects_max",
            Self::HandlerBytes => "handler_bytes_max",
            Self::Calls => "grpc_calls_max",
            Self::Streams => "streams_max",
            Self::SendBuffer => "send_buffer",
            Self::Connection => "connection",
        }
    }
}

/// Describes the limit in words that complete the sentence "waiting for …".
impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.name();
        match self {
            Self::Connection => f.write_str("a connection"),
            Self::Calls => f.write_str(
                "another call to end (the server's limit on concurrent streams, or this node's \
                 Limits.request_window_count or streams_max)",
            ),
            Self::SendBuffer => {
                f.write_str("space in the send buffer (the peer or the network is slow)")
            }
            Self::Window => f.write_str(
                "the peer to consume earlier messages (the window of this subject or stream is \
                 full, and no limit enlarges it; if the peer's handler waits for one here, send \
                 from another task)",
            ),
            Self::HandlerBytes => write!(f, "running handlers to acknowledge (Limits.{name})"),
            _ => write!(f, "flow-control credit (the peer's Limits.{name})"),
        }
    }
}

/// The reason for which flow control refused a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Blocked {
    /// The limit that was reached.
    pub limit: Limit,
    /// The subject number of the `Event::SubjectCredit` that will signal when to retry, if that
    /// number is known.
    pub subject: Option<u16>,
}
