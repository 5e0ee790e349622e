//! Fixed limits, and one that is derived from a node's configurable [`Limits`].

use ztransport_proto::flow_control::request_slots;
use ztransport_proto::limits::Limits;

/// The maximum size of a request's headers, counting 32 extra bytes per field (RFC 9113 section
/// 6.5.2). It is generous because bearer tokens from identity providers need several KiB.
pub(crate) const HEADER_LIST_BYTES_MAX: u32 = 32 * 1024;
/// The size to which a response's trailers are cut, by truncating the status message. Clients
/// report their own error instead of our status if trailers exceed 8 KiB; the remaining KiB is a
/// margin for the fixed fields.
pub(crate) const TRAILER_BYTES_MAX: usize = 7 * 1024;
/// The limit used instead of `TRAILER_BYTES_MAX` for trailers with `grpc-status-details-bin`.
///
/// That field repeats the status message and so halves its space, so the margin below 8 KiB is
/// minimal. Such trailers are sent apart from the headers, so it need cover only `grpc-status` and
/// the name `grpc-message`.
pub(crate) const RICH_TRAILER_BYTES_MAX: usize = 8 * 1024 - 105;
/// A status message is never truncated below this, whatever else is in the trailers.
pub(crate) const STATUS_MESSAGE_BYTES_MIN: usize = 256;
/// The maximum flow-control window of HTTP/2 (RFC 9113 section 6.9.1).
pub(crate) const WINDOW_BYTES_MAX: u64 = (1 << 31) - 1;
/// The bookkeeping overhead of small DATA frames that `h2` may buffer before it ends the
/// connection. Each call takes its frames out of `h2` after every socket read, so they do not
/// accumulate.
pub(crate) const DATA_OVERHEAD_BYTES_MAX: usize = 16 << 20;
/// The maximum output that `h2` may write to its in-memory socket before the engine collects it.
/// `h2` keeps the rest queued.
pub(crate) const READY_BYTES_MAX: usize = 128 * 1024;
/// A message up to this size is copied into one buffer with its length prefix. If it is a unary
/// response, it is also passed to `h2` without waiting for flow-control credit.
pub(crate) const SMALL_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of a stream's messages that are delivered to the application but not yet
/// consumed.
pub(crate) const UNREAD_MESSAGES_MAX: usize = 256;
/// The maximum number of method names that one connection keeps numbered for use in events. A new
/// name replaces the oldest.
pub(crate) const NAMES_MAX: usize = 1_024;
/// The maximum number of method names with their own counters. Beyond it, methods that match only a
/// prefix handler are counted under the label "other".
pub(crate) const COUNTED_METHODS_MAX: usize = 1_024;
/// How long a graceful shutdown waits for the client to acknowledge GOAWAY.
pub(crate) const GOAWAY_TIMEOUT_MS: u64 = 1_000;
/// The interval at which a waiting call looks for its missing handler again, during the node's
/// start-up grace period.
pub(crate) const REROUTE_INTERVAL_MS: u64 = 10;
/// The number of consecutive `assembly_grace_ms` periods for which a request message may stall
/// while its connection carries other data. On a slow network, the message may just be queued
/// behind other streams.
pub(crate) const BUSY_STALLS_MAX: u8 = 6;
/// A client's cancellation this close to the call's deadline is counted as a timeout. The client's
/// timer starts before ours, so it also fires slightly earlier.
pub(crate) const DEADLINE_SLACK_MS: u64 = 20;
/// Each time this many bytes of traffic pass, the flood protection allows the peer one more control
/// frame, such as a WINDOW_UPDATE.
pub(crate) const BYTES_PER_OVERHEAD_FRAME: u64 = 1_024;
/// The number of control frames that the flood protection allows the peer for each message. Some
/// clients send two WINDOW_UPDATEs per message.
pub(crate) const OVERHEAD_FRAMES_PER_MESSAGE: u32 = 4;
/// Decompressed bytes beyond this multiple of the compressed size are rate-limited, against
/// decompression bombs.
pub(crate) const INFLATE_RATIO_MAX: u64 = 100;
/// Maximum metadata that a client accepts in response headers, and again in trailers, counting 32
/// extra bytes per field.
pub(crate) const RESPONSE_METADATA_BYTES_MAX: usize = 64 * 1024;
/// The SETTINGS_MAX_HEADER_LIST_SIZE that our client advertises. It is high because `h2` ends the
/// whole connection for headers far beyond it. The effective limit is
/// `RESPONSE_METADATA_BYTES_MAX`, which fails only the one call.
pub(crate) const RESPONSE_HEADER_LIST_BYTES_MAX: u32 = 16 << 20;
/// The part of a client's HTTP/2 connection window that streaming calls cannot fill, so that unary
/// calls always have credit.
pub(crate) const UNARY_WINDOW_BYTES: u64 = 64 << 20;
/// A client's stream window is not reduced below this, however many streams it allows.
pub(crate) const CLIENT_WINDOW_BYTES_MIN: u32 = 16 * 1024;
/// Maximum cancelled calls that a client remembers in order to ignore their late frames.
pub(crate) const CLIENT_CALLS_RESET_MAX: usize = 4_096;
/// The time without input from the server after which a client with an outstanding request sends its
/// first keepalive probe.
pub(crate) const WAITING_PROBE_INTERVAL_MS: u64 = 1_000;
/// The limit of a client's backoff between keepalive probes. It is the interval that gRPC servers
/// permit by default (gRFC A8).
pub(crate) const PROBE_INTERVAL_MS_MAX: u64 = 300_000;
/// The largest DATA frame of a client. gRPC's C core permits 4 MiB, but on a slow link such a frame
/// would hold up other calls, health checks and the replies to the server's pings for minutes.
pub(crate) const CLIENT_FRAME_BYTES_MAX: usize = 64 * 1024;
/// The bytes of a server's GOAWAY that are kept for error messages.
pub(crate) const GOAWAY_BYTES_MAX: usize = 256;
/// Size of a gRPC message's prefix: the compressed flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Maximum concurrent calls on one connection. It covers unary calls and streams together, because
/// HTTP/2 does not distinguish them.
pub(crate) fn calls_max(limits: &Limits) -> u32 {
    (request_slots(limits.request_window_count) + limits.streams_max).max(limits.grpc_calls_max)
}
