//! Fixed limits, and one that is derived from a node's configurable [`Limits`].

use ztransport_proto::flow_control::request_slots;
use ztransport_proto::limits::Limits;

/// Maximum size of a request's headers, counting 32 extra bytes per field (RFC 9113 section 6.5.2).
/// Tokens of identity providers need several KiB.
pub(crate) const HEADER_LIST_BYTES_MAX: u32 = 32 * 1024;
/// The size to which trailers are fitted. Clients replace the status if they exceed 8 KiB; the rest
/// is a margin for the fixed fields.
pub(crate) const TRAILER_BYTES_MAX: usize = 7 * 1024;
/// Replaces `TRAILER_BYTES_MAX` with rich error details, which repeat the message and so halve its
/// space. Such trailers are sent apart from the headers, so the margin covers only `grpc-status`
/// and the name `grpc-message`.
pub(crate) const RICH_TRAILER_BYTES_MAX: usize = 8 * 1024 - 105;
/// A status message is never truncated below this, whatever else is in the trailers.
pub(crate) const STATUS_MESSAGE_BYTES_MIN: usize = 256;
/// The maximum flow-control window of HTTP/2 (RFC 9113 section 6.9.1).
pub(crate) const WINDOW_BYTES_MAX: u64 = (1 << 31) - 1;
/// The overhead of small DATA frames that `h2` may buffer. Calls drain these frames after every
/// read.
pub(crate) const DATA_OVERHEAD_BYTES_MAX: usize = 16 << 20;
/// Maximum output buffered in the pipe for the engine; `h2` keeps the rest.
pub(crate) const READY_BYTES_MAX: usize = 128 * 1024;
/// A message up to this size is copied next to its prefix. As a unary response, it also goes to
/// `h2` without waiting for credit.
pub(crate) const SMALL_BYTES_MAX: usize = 16 * 1024;
/// Maximum unconsumed messages of a stream that are delivered to the application.
pub(crate) const UNREAD_MESSAGES_MAX: usize = 256;
/// Maximum method names with a subject number on one connection. A new one replaces the oldest.
pub(crate) const NAMES_MAX: usize = 1_024;
/// Maximum method labels in the counters, beyond which methods of prefix handlers count as "other".
pub(crate) const COUNTED_METHODS_MAX: usize = 1_024;
/// How long a graceful shutdown waits for the client to acknowledge GOAWAY.
pub(crate) const GOAWAY_TIMEOUT_MS: u64 = 1_000;
/// The interval at which a call without a handler is routed again during the start-up grace period.
pub(crate) const REROUTE_INTERVAL_MS: u64 = 10;
/// Periods of `assembly_grace_ms` for which a message may stall on a busy connection. On a slow
/// network it may just be queued behind other streams.
pub(crate) const BUSY_STALLS_MAX: u8 = 6;
/// A client's timer starts before ours: a cancellation this close to the deadline counts as a timeout.
pub(crate) const DEADLINE_SLACK_MS: u64 = 20;
/// Bytes of traffic that earn the peer one control frame, such as a WINDOW_UPDATE.
pub(crate) const BYTES_PER_OVERHEAD_FRAME: u64 = 1_024;
/// Control frames that each message earns the peer. Some clients send two WINDOW_UPDATEs per
/// message.
pub(crate) const OVERHEAD_FRAMES_PER_MESSAGE: u32 = 4;
/// Decompressed bytes beyond this multiple of the compressed size are rate-limited, against
/// decompression bombs.
pub(crate) const INFLATE_RATIO_MAX: u64 = 100;
/// Maximum metadata that a client accepts in response headers, and again in trailers, counting 32
/// extra bytes per field.
pub(crate) const RESPONSE_METADATA_BYTES_MAX: usize = 64 * 1024;
/// The client's SETTINGS_MAX_HEADER_LIST_SIZE. `h2` ends the whole connection for headers far
/// beyond it, so it is high, and `RESPONSE_METADATA_BYTES_MAX` fails just the call.
pub(crate) const RESPONSE_HEADER_LIST_BYTES_MAX: u32 = 16 << 20;
/// The part of a client's connection window that is kept free of streams, for unary calls.
pub(crate) const UNARY_WINDOW_BYTES: u64 = 64 << 20;
/// A client's stream window is not reduced below this, however many streams it allows.
pub(crate) const CLIENT_WINDOW_BYTES_MIN: u32 = 16 * 1024;
/// Maximum cancelled calls that a client remembers in order to ignore their late frames.
pub(crate) const CLIENT_CALLS_RESET_MAX: usize = 4_096;
/// The silence after which a client with an outstanding request probes the server.
pub(crate) const WAITING_PROBE_INTERVAL_MS: u64 = 1_000;
/// Size of a gRPC message's prefix: the compressed flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Maximum concurrent calls on one connection. It covers unary calls and streams together, because
/// HTTP/2 does not distinguish them.
pub(crate) fn calls_max(limits: &Limits) -> u32 {
    (request_slots(limits.request_window_count) + limits.streams_max).max(limits.grpc_calls_max)
}
