//! The limits of the protocol, fixed and configurable.

use std::fmt;

/// The length of the ZT/1 preface.
pub const PREFACE_BYTES: usize = 8;
/// The length of a frame header.
pub const HEADER_BYTES: usize = 16;
/// The maximum payload of one frame.
pub const FRAGMENT_BYTES_MAX: usize = 64 * 1024;
/// The payload size of the fragments that this side sends, except a message's last.
///
/// With its header, such a fragment fits into four TLS records and one of the kernel's 64 KiB
/// segments. A fragment of the full 64 KiB would need a fifth record and a second segment.
pub const FRAGMENT_BYTES_SENT: usize = 63 * 1024;
/// The minimum payload of every fragment but the last, so that a peer cannot split a message into a
/// flood of tiny frames.
pub const FRAGMENT_BYTES_MIN: usize = 4 * 1024;
/// The maximum length of a metadata block.
pub const METADATA_BYTES_MAX: usize = 4 * 1024;
/// The space that a frame may use for the fields before metadata and payload: deadline, total
/// length and metadata length.
pub const FRAME_FIELDS_BYTES_MAX: usize = 64;
/// The maximum length of a frame body.
pub const FRAME_BODY_BYTES_MAX: usize =
    FRAGMENT_BYTES_MAX + METADATA_BYTES_MAX + FRAME_FIELDS_BYTES_MAX;
/// The maximum length of a HELLO body.
pub const HELLO_BYTES_MAX: usize = 4 * 1024;
/// The maximum length of a cluster name, node id or advertised address.
pub const NAME_BYTES_MAX: usize = 255;
/// The maximum number of roles of a node.
pub const ROLES_MAX: usize = 16;
/// The maximum length of a role name.
pub const ROLE_BYTES_MAX: usize = 64;
/// The maximum length of a subject name.
pub const SUBJECT_NAME_BYTES_MAX: usize = 255;
/// The maximum length of the text in FAULT, STREAM_RESET or GOAWAY. Senders truncate longer text.
pub const TEXT_BYTES_MAX: usize = 1024;
/// The maximum input that one call of `handle_input` examines, so that offsets into it fit a `u32`.
pub const INPUT_BYTES_MAX: usize = u32::MAX as usize;

/// The minimum of `message_bytes_max`, which also applies until the peer's HELLO arrives.
pub const MESSAGE_BYTES_INITIAL: u32 = FRAGMENT_BYTES_MAX as u32;
/// The largest value allowed for `message_bytes_max`.
pub const MESSAGE_BYTES_CEILING: u32 = 1 << 30;
/// The minimum of `request_window_count`, which also applies until the peer's HELLO arrives.
pub const REQUEST_WINDOW_COUNT_INITIAL: u32 = 64;
/// The most requests that can be outstanding, per subject and in total, because a request's slot
/// number has 16 bits.
pub const REQUEST_WINDOW_COUNT_CEILING: u32 = 1 << 16;
/// The minimum of `subjects_max`, which also applies until the peer's HELLO arrives.
pub const SUBJECTS_INITIAL: u32 = 16;
/// The largest value allowed for `subjects_max`: subject numbers have 16 bits, and 0 means none.
pub const SUBJECTS_CEILING: u32 = u16::MAX as u32;
/// The largest `subjects_max` that HELLO advertises.
///
/// Events identify the peer's subjects by 16-bit local keys. When the peer reassigns a subject
/// number, the old name keeps its key for a while, so half of the keys are kept spare.
pub const SUBJECTS_ADVERTISED_MAX: u32 = 1 << 15;
/// The minimum of `subject_window_count`, which also applies until the peer's HELLO arrives.
pub const SUBJECT_WINDOW_COUNT_INITIAL: u32 = 256;
/// The minimum of `streams_max`, which also applies until the peer's HELLO arrives.
pub const STREAMS_INITIAL: u32 = 4;
/// The largest value allowed for `streams_max`, because a stream's slot number has 15 bits.
pub const STREAMS_CEILING: u32 = 1 << 15;
/// The minimum of `stream_window_count`, which also applies until the peer's HELLO arrives.
pub const STREAM_WINDOW_COUNT_INITIAL: u32 = 64;
/// The minimum of `connection_bytes_max`, which also applies until the peer's HELLO arrives.
pub const CONNECTION_BYTES_INITIAL: u64 = 4 << 20;
/// `connection_bytes_max` must be at least this multiple of `message_bytes_max`.
pub const MESSAGES_PER_CONNECTION_MIN: u64 = 4;
/// The minimum of `metadata_bytes_max`, which also applies until the peer's HELLO arrives.
pub const METADATA_BYTES_INITIAL: u32 = 1024;
/// The largest value allowed for `connection_bytes_max`.
pub const CONNECTION_BYTES_CEILING: u64 = 1 << 40;
/// The minimum of `liveness_timeout_ms`.
pub const LIVENESS_TIMEOUT_MS_MIN: u32 = 100;
/// The largest value allowed for any timeout or interval: 24 hours.
pub const TIMEOUT_MS_CEILING: u32 = 24 * 60 * 60 * 1_000;
/// The minimum of `overhead_burst`, so that a sender can rely on any peer tolerating a burst of
/// this many frames that carry no message, such as PING.
pub const OVERHEAD_BURST_MIN: u32 = 1_000;
/// The minimum of `overhead_per_second`, so that a sender can rely on any peer tolerating this rate
/// of frames that carry no message, such as PING.
pub const OVERHEAD_PER_SECOND_MIN: u32 = 100;
/// The maximum number of fragmented messages that a sender has in progress at once.
pub const SEND_QUEUES_STARTED_MAX: usize = 16;
/// The maximum number of requests delivered to the application in one batch.
///
/// Requests are held back while the peer does not read its replies, but that shows only once those
/// replies are queued. Small batches limit how many large replies can pile up first (W-59).
pub const REQUEST_BATCH_MAX: usize = 32;
/// If a timer fires more than this late, the local event loop was stalled, and the delay does not
/// count against the peer's timeouts (W-49).
pub const LOCAL_STALL_MS: u32 = 100;
/// The least time between two reports or checks of a transfer's progress.
pub const PROGRESS_INTERVAL_MS: u64 = 250;
/// The least growth of a count of received bytes that is reported, and that counts as progress. An
/// idle connection thus needs a report only every few minutes.
pub const PROGRESS_BYTES_MIN: u64 = 1_024;

/// The default time for which a gRPC peer may stay silent, or not read, before it is disconnected.
///
/// It is long because a proxy stops reading from us while its own client does not read, and our
/// keepalive PING then waits behind the unread data.
pub const GRPC_TIMEOUT_MS_DEFAULT: u32 = 120_000;

/// The length of a Zeebe handshake: a 4-byte hash of the cluster name and a 2-byte version.
pub const ZEEBE_HANDSHAKE_BYTES: usize = 6;
/// The maximum length of a Zeebe subject on the wire, where the length is a signed 16-bit integer.
pub const ZEEBE_SUBJECT_BYTES_MAX: usize = i16::MAX as usize;
/// An incomplete Zeebe payload longer than this is collected in a buffer of its own. A shorter one
/// stays in the input until its frame is complete.
pub const ZEEBE_GATHER_BYTES: usize = 16 * 1024;
/// The maximum bytes of a compressed Zeebe stream that are decompressed before they are parsed.
pub const ZEEBE_DECOMPRESS_BYTES: usize = 64 * 1024;
/// The maximum ratio of decompressed to compressed bytes on a Zeebe connection, which stops
/// decompression bombs. One message of the maximum size is allowed on top of it.
pub const ZEEBE_DECOMPRESS_RATIO_MAX: u64 = 100;
/// The maximum number of our outstanding Zeebe requests. A Zeebe peer advertises no limit, so this
/// side chooses its own.
pub const ZEEBE_OUTSTANDING_COUNT_MAX: usize = 1 << 16;

/// Queued fragments are moved into the send buffer until it holds this many bytes.
pub const OUTPUT_CHUNK_BYTES: usize = FRAGMENT_BYTES_SENT;
/// The maximum bytes that one `poll_output` returns, unless a single frame is longer. It is large
/// enough for the output of one loop iteration to go out in one write.
pub const OUTPUT_POLL_BYTES_MAX: usize = 160 * 1024;
/// While the send buffer holds this many bytes, stream messages wait in their send queues, where
/// requests, replies and other streams can overtake them. A socket that keeps up is given its
/// output before that.
pub const OUTPUT_BACKLOG_BYTES: usize = 128 * 1024;
/// The approximate distance between the frame boundaries that the send buffer remembers.
/// `poll_output` splits long output only at these boundaries.
pub const OUTPUT_MARK_BYTES: usize = 32 * 1024;
/// Requests are refused when the send buffer reaches this multiple of `output_bytes_high`.
pub const REQUEST_OUTPUT_FACTOR: usize = 4;

const _: () = {
    assert!(FRAGMENT_BYTES_MIN < FRAGMENT_BYTES_SENT && FRAGMENT_BYTES_SENT < FRAGMENT_BYTES_MAX);
    assert!(HELLO_BYTES_MAX < FRAME_BODY_BYTES_MAX);
    assert!(METADATA_BYTES_MAX <= u16::MAX as usize);
    assert!(4 + 4 + 2 <= FRAME_FIELDS_BYTES_MAX);
    assert!(2 + 1 + TEXT_BYTES_MAX < FRAME_BODY_BYTES_MAX);
    assert!(
        3 * (4 + NAME_BYTES_MAX) + 4 + ROLES_MAX * (1 + ROLE_BYTES_MAX) + 256 <= HELLO_BYTES_MAX
    );
    assert!(MESSAGE_BYTES_CEILING as u64 <= CONNECTION_BYTES_CEILING / MESSAGES_PER_CONNECTION_MIN);
    assert!(OUTPUT_MARK_BYTES <= OUTPUT_POLL_BYTES_MAX);
};

/// One connection's limits and timeouts. The windows are advertised in HELLO and constrain what the
/// peer sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size of an incoming message: 64 KiB to 1 GiB.
    pub message_bytes_max: u32,
    /// The maximum bytes that this side buffers for the peer: unconsumed messages, requests that
    /// await a reply, and partially received messages. At least 4 MiB and four times
    /// `message_bytes_max`.
    pub connection_bytes_max: u64,
    /// The unacknowledged bytes that running stream handlers may hold before the handlers of new
    /// streams have to wait.
    pub handler_bytes_max: u64,
    /// The maximum number of incoming requests per subject that await a reply: 64 to 65,536.
    pub request_window_count: u32,
    /// The maximum number of subjects that the peer may use at a time: 16 to 65,535. ZT/1
    /// advertises at most [`SUBJECTS_ADVERTISED_MAX`].
    pub subjects_max: u32,
    /// The maximum number of unconsumed one-way messages per subject: at least 256.
    pub subject_window_count: u32,
    /// The maximum number of concurrent streams that the peer may open: 4 to 32,768.
    pub streams_max: u32,
    /// The maximum number of unconsumed messages per stream: at least 64.
    pub stream_window_count: u32,
    /// The time after which an incomplete frame or message must have averaged
    /// `assembly_bytes_per_second_min`.
    pub assembly_grace_ms: u32,
    /// The minimum average rate of a frame or message that is incomplete after `assembly_grace_ms`:
    /// at least 1.
    pub assembly_bytes_per_second_min: u32,
    /// The maximum size of an incoming message's metadata: 1,024 to 4,096.
    pub metadata_bytes_max: u32,
    /// The send buffer's high-water mark, at which one-way and stream messages are refused.
    pub output_bytes_high: usize,
    /// The send buffer's low-water mark, at which blocked senders resume: below
    /// `output_bytes_high`.
    pub output_bytes_low: usize,
    /// The time allowed from the start of the connection until the peer's HELLO is complete.
    pub hello_timeout_ms: u32,
    /// The interval between keepalive pings.
    pub ping_interval_ms: u32,
    /// The connection is closed if nothing arrives for this long: at least twice
    /// `ping_interval_ms`.
    pub liveness_timeout_ms: u32,
    /// The burst of frames without content, such as PING, that the peer may send: at least 1,000.
    pub overhead_burst: u32,
    /// The sustained rate of frames that carry no message, such as PING, that the peer may send: at
    /// least 100 per second.
    pub overhead_per_second: u32,
    /// The connection is closed after more than this many frames for unknown requests or streams.
    pub unknown_ids_max: u32,
    /// The maximum size of a Zeebe message: 64 KiB to 1 GiB. It applies in both directions, because
    /// Zeebe's protocol advertises no limits.
    pub zeebe_message_bytes_max: u32,
    /// The interval between a Zeebe dialer's heartbeats, or 0 for none. A third of
    /// `liveness_timeout_ms` is used instead if that is shorter.
    pub zeebe_heartbeat_interval_ms: u32,
    /// The largest HTTP/2 stream window of a gRPC connection: 1 KiB to 1 GiB.
    pub grpc_stream_window_bytes: u32,
    /// The maximum size of a message to a gRPC client; 0 for `message_bytes_max`.
    pub grpc_response_bytes_max: u32,
    /// The maximum number of concurrent calls on a gRPC connection; 0 for the limits on requests
    /// and streams together.
    pub grpc_calls_max: u32,
    /// The interval between keepalive pings on gRPC connections; 0 for the default of
    /// [`Limits::grpc_ping_interval`].
    pub grpc_ping_interval_ms: u32,
    /// The silence after which a gRPC connection is closed; 0 for the default of
    /// [`Limits::grpc_liveness_timeout`].
    pub grpc_liveness_timeout_ms: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            message_bytes_max: 4 << 20,
            connection_bytes_max: 32 << 20,
            handler_bytes_max: 256 << 20,
            request_window_count: 1_024,
            subjects_max: 8_192,
            subject_window_count: 65_536,
            streams_max: 1_024,
            stream_window_count: 65_536,
            assembly_grace_ms: 10_000,
            assembly_bytes_per_second_min: 4_096,
            metadata_bytes_max: METADATA_BYTES_MAX as u32,
            output_bytes_high: 1 << 20,
            output_bytes_low: 256 << 10,
            hello_timeout_ms: 2_000,
            ping_interval_ms: 5_000,
            liveness_timeout_ms: 15_000,
            overhead_burst: OVERHEAD_BURST_MIN,
            overhead_per_second: OVERHEAD_PER_SECOND_MIN,
            unknown_ids_max: 1_000,
            zeebe_message_bytes_max: 4 << 20,
            zeebe_heartbeat_interval_ms: 5_000,
            grpc_stream_window_bytes: 2 << 20,
            grpc_response_bytes_max: 0,
            grpc_calls_max: 0,
            grpc_ping_interval_ms: 0,
            grpc_liveness_timeout_ms: 0,
        }
    }
}

/// A limit that is out of its range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitOutOfRange {
    /// The name of the field of [`Limits`].
    pub name: &'static str,
    /// The rejected value.
    pub value: u64,
    /// The smallest value that this limit may have, given the other limits.
    pub min: u64,
    /// The largest value that this limit may have, given the other limits.
    pub max: u64,
    /// The name of another limit that could be raised to make the rejected value valid, and the
    /// value that it would need.
    pub alternative: Option<(&'static str, u64)>,
}

impl fmt::Display for LimitOutOfRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            name,
            value,
            min,
            max,
            alternative,
        } = self;
        write!(f, "{name} is {value}: choose {min} to {max}")?;
        match alternative {
            Some((other, minimum)) => write!(f, ", or raise {other} to at least {minimum}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for LimitOutOfRange {}

fn in_range(
    name: &'static str,
    value: impl Into<u64>,
    min: impl Into<u64>,
    max: impl Into<u64>,
) -> Result<(), LimitOutOfRange> {
    let (value, min, max) = (value.into(), min.into(), max.into());
    let fits = min <= value && value <= max;
    fits.then_some(()).ok_or(LimitOutOfRange {
        name,
        value,
        min,
        max,
        alternative: None,
    })
}

impl Limits {
    /// The value of `subjects_max` that HELLO advertises.
    #[must_use]
    pub fn subjects_advertised(&self) -> u32 {
        self.subjects_max.min(SUBJECTS_ADVERTISED_MAX)
    }

    /// The effective liveness timeout of gRPC connections in milliseconds:
    /// `grpc_liveness_timeout_ms` if set, else `liveness_timeout_ms` if it differs from its
    /// default, else [`GRPC_TIMEOUT_MS_DEFAULT`].
    #[must_use]
    pub fn grpc_liveness_timeout(&self) -> u32 {
        match (self.grpc_liveness_timeout_ms, self.liveness_timeout_ms) {
            (0, general) if general == Self::default().liveness_timeout_ms => {
                GRPC_TIMEOUT_MS_DEFAULT
            }
            (0, general) => general,
            (own, _) => own,
        }
    }

    /// The effective ping interval of gRPC connections in milliseconds: `grpc_ping_interval_ms` if
    /// set, else half the liveness timeout, or `ping_interval_ms` if that was changed and is
    /// shorter.
    #[must_use]
    pub fn grpc_ping_interval(&self) -> u32 {
        let half = self.grpc_liveness_timeout() / 2;
        match (self.grpc_ping_interval_ms, self.ping_interval_ms) {
            (0, general) if general == Self::default().ping_interval_ms => half,
            (0, general) => general.min(half),
            (own, _) => own,
        }
    }

    /// Checks each limit's range and the relations between limits, and returns the first violation.
    pub fn validate(&self) -> Result<(), LimitOutOfRange> {
        self.validate_windows()?;
        self.validate_output()?;
        self.validate_times()?;
        self.validate_grpc()?;
        self.validate_tolerance()
    }

    #[rustfmt::skip]
    fn validate_windows(&self) -> Result<(), LimitOutOfRange> {
        in_range("message_bytes_max", self.message_bytes_max, MESSAGE_BYTES_INITIAL, MESSAGE_BYTES_CEILING)?;
        in_range("zeebe_message_bytes_max", self.zeebe_message_bytes_max, MESSAGE_BYTES_INITIAL, MESSAGE_BYTES_CEILING)?;
        in_range("connection_bytes_max", self.connection_bytes_max, CONNECTION_BYTES_INITIAL, CONNECTION_BYTES_CEILING)?;
        self.validate_message()?;
        in_range("request_window_count", self.request_window_count, REQUEST_WINDOW_COUNT_INITIAL, REQUEST_WINDOW_COUNT_CEILING)?;
        in_range("subjects_max", self.subjects_max, SUBJECTS_INITIAL, SUBJECTS_CEILING)?;
        in_range("subject_window_count", self.subject_window_count, SUBJECT_WINDOW_COUNT_INITIAL, u32::MAX)?;
        in_range("streams_max", self.streams_max, STREAMS_INITIAL, STREAMS_CEILING)?;
        in_range("stream_window_count", self.stream_window_count, STREAM_WINDOW_COUNT_INITIAL, u32::MAX)?;
        in_range("metadata_bytes_max", self.metadata_bytes_max, METADATA_BYTES_INITIAL, METADATA_BYTES_MAX as u64)
    }

    /// Checks that a message of the maximum size fits into a quarter of the connection budget.
    fn validate_message(&self) -> Result<(), LimitOutOfRange> {
        let (name, value) = ("message_bytes_max", u64::from(self.message_bytes_max));
        let max = self.connection_bytes_max / MESSAGES_PER_CONNECTION_MIN;
        let alternative = Some(("connection_bytes_max", value * MESSAGES_PER_CONNECTION_MIN));
        let out = LimitOutOfRange {
            name,
            value,
            min: MESSAGE_BYTES_INITIAL.into(),
            max,
            alternative,
        };
        if value <= max { Ok(()) } else { Err(out) }
    }

    fn validate_output(&self) -> Result<(), LimitOutOfRange> {
        let (high, low) = (self.output_bytes_high as u64, self.output_bytes_low as u64);
        in_range("output_bytes_high", high, 1_u64, CONNECTION_BYTES_CEILING)?;
        in_range("output_bytes_low", low, 0_u64, high - 1)
    }

    #[rustfmt::skip]
    fn validate_times(&self) -> Result<(), LimitOutOfRange> {
        let liveness = self.liveness_timeout_ms;
        in_range("hello_timeout_ms", self.hello_timeout_ms, 1_u32, TIMEOUT_MS_CEILING)?;
        in_range("liveness_timeout_ms", liveness, LIVENESS_TIMEOUT_MS_MIN, TIMEOUT_MS_CEILING)?;
        in_range("ping_interval_ms", self.ping_interval_ms, LIVENESS_TIMEOUT_MS_MIN / 4, liveness / 2)?;
        in_range("zeebe_heartbeat_interval_ms", self.zeebe_heartbeat_interval_ms, 0_u32, TIMEOUT_MS_CEILING)?;
        in_range("assembly_grace_ms", self.assembly_grace_ms, 1_u32, TIMEOUT_MS_CEILING)
    }

    #[rustfmt::skip]
    fn validate_grpc(&self) -> Result<(), LimitOutOfRange> {
        let liveness = self.grpc_liveness_timeout();
        in_range("grpc_stream_window_bytes", self.grpc_stream_window_bytes, 1_024_u32, MESSAGE_BYTES_CEILING)?;
        in_range("grpc_response_bytes_max", self.grpc_response_bytes_max, 0_u32, MESSAGE_BYTES_CEILING)?;
        in_range("grpc_calls_max", self.grpc_calls_max, 0_u32, REQUEST_WINDOW_COUNT_CEILING)?;
        in_range("grpc_liveness_timeout_ms", liveness, LIVENESS_TIMEOUT_MS_MIN, TIMEOUT_MS_CEILING)?;
        in_range("grpc_ping_interval_ms", self.grpc_ping_interval(), LIVENESS_TIMEOUT_MS_MIN / 4, liveness - 1)
    }

    #[rustfmt::skip]
    fn validate_tolerance(&self) -> Result<(), LimitOutOfRange> {
        in_range("assembly_bytes_per_second_min", self.assembly_bytes_per_second_min, 1_u32, u32::MAX)?;
        in_range("overhead_burst", self.overhead_burst, OVERHEAD_BURST_MIN, u32::MAX)?;
        in_range("overhead_per_second", self.overhead_per_second, OVERHEAD_PER_SECOND_MIN, u32::MAX)?;
        in_range("unknown_ids_max", self.unknown_ids_max, 1_u32, u32::MAX)
    }
}
