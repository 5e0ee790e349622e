//! The engine's limits. Each name ends in its unit.

use ztransport_proto::limits::{
    FRAGMENT_BYTES_SENT, GRPC_TIMEOUT_MS_DEFAULT, OUTPUT_BACKLOG_BYTES,
};

/// Bytes read from one socket in one turn (loop iteration). More would starve the other
/// connections.
pub const READ_BYTES_PER_TURN: usize = 256 * 1024;
/// Bytes read from all connections together before `poll` yields to the event loop.
pub const TURN_BYTES_MAX: usize = 1024 * 1024;
/// Messages delivered to the application before `poll` yields to the event loop.
pub const TURN_MESSAGES_MAX: usize = 4_096;
/// Handler tasks that the application may start before `poll` yields, so that they can reply before
/// more requests are delivered.
pub const TURN_TASKS_MAX: usize = 64;
/// Messages delivered in one batch.
pub const BATCH_MESSAGES_MAX: usize = 1_024;
/// While only one connection is active, it is read again without a call of the poller for up to
/// this long. Then the poller is checked for the other connections.
pub const READ_AHEAD_NANOS: u64 = 500_000;
/// Time after which `poll` yields to the event loop.
pub const TURN_NANOS_MAX: u64 = 2_000_000;
/// Age at which pending output is written without waiting for the end of the loop iteration, so
/// that the peer can work on the first messages while the next are produced.
pub const OUTPUT_AGE_NANOS_MAX: u64 = 80_000;
/// The same age while only gRPC connections have pending output. A gRPC call takes several times as
/// long as a ZT/1 request, so few replies would share a write otherwise.
pub const GRPC_OUTPUT_AGE_NANOS_MAX: u64 = 250_000;
/// Age at which pending gRPC requests are written without waiting for the end of the loop
/// iteration. It exceeds `OUTPUT_AGE_NANOS_MAX` because the edge (the authenticating proxy) spends
/// nearly that long on each call, and would otherwise write after every second call.
pub const GRPC_REQUEST_AGE_NANOS_MAX: u64 = 1_000_000;
/// A message that follows a pause of this length is written immediately, because its sender may go
/// on to compute without yielding.
pub const WRITE_PAUSE_NANOS: u64 = 1_000_000;
/// Once a connection has this many bytes of pending output, they are written without waiting for
/// the end of the loop iteration.
pub const OUTPUT_BYTES_MID_TURN: usize = SEAL_AHEAD_BYTES_MAX;
const _: () = assert!(OUTPUT_BYTES_MID_TURN < OUTPUT_BACKLOG_BYTES);
/// The maximum number of bytes that are encrypted before the socket has accepted them. A control
/// frame cannot overtake encrypted bytes, so this bounds its delay. The value is two fragments of a
/// large message, so that a write does not end with a small third TCP segment.
pub const SEAL_AHEAD_BYTES_MAX: usize = 2 * FRAGMENT_BYTES_SENT;
/// The allocator reuses the memory of blocks up to this size, instead of mapping each one anew.
pub const HEAP_BLOCK_BYTES_MAX: usize = 8 * 1024 * 1024;
/// `TCP_NOTSENT_LOWAT`: unsent bytes in the kernel above which a socket is not writable.
pub const NOT_SENT_LOW_WATER_BYTES: u32 = 128 * 1024;
/// The time from a reload that withdraws the trust in a peer until its connection is retired. A
/// trust file that was half written is complete by then.
pub const TRUST_REMOVAL_DELAY_MS: u64 = 10_000;
/// The time between the retirements that one reload causes, so that the new handshakes leave most
/// of a core to the calls.
pub const TRUST_REMOVAL_INTERVAL_MS: u64 = 2;
/// After the engine has not run for this long, it looks for connections whose end has arrived before
/// it starts a call.
pub const PAUSE_NANOS_MIN: u64 = 1_000_000;
/// Each connection lengthens that time by this much, so that looking costs about 1 % of a pause.
pub const PAUSE_NANOS_PER_CONNECTION: u64 = 10_000;
/// The maximum number of readiness events from one call of the poller.
pub const READY_MAX: usize = 256;
/// Connections accepted from one listener each time it is reported ready.
pub const ACCEPTS_PER_TURN: usize = 32;
/// The number of unfinished handshakes that may always process input in a loop iteration that also
/// serves established connections.
pub const HANDSHAKES_PER_BUSY_TURN: usize = 1;
/// The number of unfinished handshakes that may always process input in a loop iteration without
/// other traffic.
pub const HANDSHAKES_PER_IDLE_TURN: usize = 16;
/// Deferred handshakes get this percentage of their waiting time as extra processing time.
pub const HANDSHAKE_SHARE_PERCENT: u64 = 50;
/// The maximum extra time for which handshakes may delay established connections in one loop
/// iteration.
pub const HANDSHAKE_SHARE_NANOS_MAX: u64 = 250_000_000;
/// A handshake is stalled when its peer has not responded to our last message for this long.
pub const HANDSHAKE_STALL_NANOS: u64 = 1_000_000_000;
/// For this long after a handshake has finished, a node's handshakes count as making progress, and
/// silent ones are not evicted early.
pub const HANDSHAKE_PROGRESS_NANOS: u64 = 100_000_000;
/// At the limit of pending handshakes, and while none finishes, a peer that has sent no complete
/// message may be evicted after this time multiplied by the number of pending handshakes. A backlog
/// of silent sockets is thus cleared at 5,000 a second, whatever the limit is.
pub const SILENT_NANOS_PER_HANDSHAKE: u64 = 200_000;
/// The number of queued dials that begin after one call of the poller. While ready handshakes are
/// being deferred for lack of time, only one begins.
pub const DIALS_PER_POLL: usize = 16;
/// The same number while handshakes have extra processing time left, and the number of new dials
/// that bypass the queue. Each causes up to four readiness events, so the poller can keep up.
pub const DIALS_PER_POLL_MAX: usize = READY_MAX / 4;
/// The maximum number of sockets that are checked for unread input in one search for a stalled
/// handshake to evict.
pub const HANDSHAKE_PEEKS_MAX: usize = 8;
/// Time for which a listener pauses when its pending handshakes are at their limit.
pub const ACCEPT_RETRY_NANOS: u64 = 5_000_000;
/// The minimum time between two dials of a peer when `connect` cuts its backoff short.
pub const EARLY_REDIAL_NANOS_MIN: u64 = 250_000_000;
/// How long a draining node that has finished its handlers waits for the requests and streams that
/// it began during the drain.
pub const LATE_CALL_NANOS: u64 = 1_000_000_000;
/// With up to this many connections, every flush examines those of a draining node.
pub(crate) const DRAIN_SCAN_CONNECTIONS_FREE: usize = 256;
/// The pause between two such scans for each further connection: about ten times a scan's cost.
pub(crate) const DRAIN_SCAN_NANOS_PER_CONNECTION: u64 = 2_000;
/// How long a draining node waits for the response to its GOAWAY on a connection that has nothing
/// to finish or deliver.
pub const IDLE_GOAWAY_NANOS: u64 = 100_000_000;
/// Time for which a listener pauses after the system has run out of descriptors or memory.
pub const ACCEPT_PAUSE_NANOS: u64 = 100_000_000;
/// Bytes discarded from a refused peer before its socket is closed. Reading on avoids a TCP reset,
/// which could destroy the fault that explains the refusal.
pub const LINGER_BYTES_MAX: usize = 1024 * 1024;
/// The length of the kernel's accept queue.
pub const LISTEN_BACKLOG: i32 = 1_024;
/// `IdleStrategy::Spin` busy-polls only within this time after the last traffic.
pub const SPIN_TRAFFIC_NANOS_MAX: u64 = 1_000_000;
/// The longest busy poll that `IdleStrategy::Spin` may be configured with.
pub const SPIN_MICROS_MAX: u32 = 150;
/// The longest busy poll during ping-pong traffic (single messages that alternate between two
/// nodes). It must cover the time that the peer needs to wake from sleep, or two sleeping sides
/// could never both start polling.
pub const PING_PONG_SPIN_NANOS_MAX: u64 = 100_000;
/// A busy poll that finds work within this time counts as fast, that is, cheaper than sleeping. The
/// value is about what sleeping and waking cost both sides, cold caches included. On a slow
/// machine, a peer that runs Trio needs half of this time just to reply.
pub const PING_PONG_FAST_NANOS_MAX: u64 = 80_000;
/// The longest gap between two messages that still counts as ping-pong traffic (single messages
/// that alternate between two nodes). It is long enough for both sides to sleep in between.
pub const PING_PONG_GAP_NANOS_MAX: u64 = 250_000;
/// After this many loop iterations with one message each, traffic counts as ping-pong and busy
/// polling starts.
pub const PING_PONG_TURNS_MIN: u32 = 16;
/// After a failed busy poll, polling pauses until the connection's count of round trips is a
/// multiple of a period. This is the initial period, which doubles with each failure. With 1, only
/// the iteration of the failure goes without polling.
pub const PING_PONG_BACKOFF_TURNS_MIN: u32 = 1;
/// The period of the backoff stops doubling at this value for `PING_PONG_PLATEAU_RETRIES` failures.
/// On a busy host, a peer often wakes too late for a poll, so starting takes several attempts.
pub const PING_PONG_PLATEAU_TURNS: u32 = 64;
/// The number of extra attempts with the period `PING_PONG_PLATEAU_TURNS`.
pub const PING_PONG_PLATEAU_RETRIES: u32 = 16;
/// The maximum period of the backoff. It bounds the cost where polls never succeed, as when both
/// sides share a core.
pub const PING_PONG_BACKOFF_TURNS_MAX: u32 = 1_024;
/// The tolerance for busy polls that find work later than `PING_PONG_FAST_NANOS_MAX`. Each such
/// poll costs 2 points of this budget, and a faster one restores 1. At 0, busy polling pauses as if
/// a poll had found nothing.
pub const PING_PONG_SLOW_BUDGET_MAX: u32 = 8;
/// After this many busy polls that found work quickly, the backoff returns to its initial period.
pub const PING_PONG_FAST_TURNS: u32 = 64;
/// A connection is replaced at a random moment within this last percentage of its maximum age, so
/// that connections opened together are not replaced together.
pub const CONNECTION_AGE_SPREAD_PERCENT: u64 = 20;
/// Time that a TCP connect gets before the name's next address is dialled in parallel (RFC 8305,
/// section 8).
pub const NEXT_ADDRESS_NANOS: u64 = 250_000_000;
/// Time that a connected socket gets to send HELLO before the next address is dialled in parallel.
/// The kernel accepts connections even for a stalled process.
pub const NEXT_ADDRESS_CONNECTED_NANOS: u64 = 1_000_000_000;
/// The interval between connects to a Unix socket whose backlog is full.
pub const CONNECT_RETRY_NANOS: u64 = 10_000_000;
/// Event loop stalls shorter than this are ignored, since they are below any liveness timeout.
pub const STALL_NANOS_MIN: u64 = 50_000_000;
/// gRPC clients are assumed to disconnect if the event loop is blocked for this long. The value is
/// a guess, because they do not advertise their keepalive timeout.
pub const GRPC_STALL_MS: u64 = 2_000;
/// The interval at which event loop stalls are measured while gRPC clients may be connected.
pub const STALL_PROBE_NANOS: u64 = 1_000_000_000;
/// The maximum number of peers of one engine, dialled and accepted.
pub const PEERS_MAX: usize = 1 << 20;

/// The configurable limits of a node's connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Timeout from an accepted or connected socket to the end of the TLS handshake. Incoming bytes
    /// do not extend it.
    pub handshake_timeout_ms: u64,
    /// Timeout for the TCP handshake with each address tried.
    pub connect_timeout_ms: u64,
    /// Time for which a peer may leave our output unread before it is disconnected.
    pub write_stall_ms: u64,
    /// Time for which a gRPC peer may leave our output unread before it is disconnected. With 0,
    /// [`ConnectionLimits::grpc_write_stall`] derives it from `write_stall_ms`.
    pub grpc_write_stall_ms: u64,
    /// Time for which the input of a refused or closing peer is discarded, so that it can read our
    /// last bytes before a TCP reset.
    pub linger_ms: u64,
    /// Age by which a connection is replaced with a new one, without failing a call; 0 for no
    /// limit. A dialled connection that gets no successor ends instead. An accepted one stays if its
    /// protocol has no GOAWAY.
    pub connection_age_max_ms: u64,
    /// Time that running calls get to finish on a connection that is being replaced.
    pub retire_timeout_ms: u64,
    /// The initial upper bound of the random backoff before a redial.
    pub redial_base_ms: u64,
    /// The maximum to which the bound of the redial backoff doubles.
    pub redial_cap_ms: u64,
    /// The maximum number of accepted connections of one node.
    pub connections_max: usize,
    /// The maximum number of a node's accepted connections that have not finished their handshake.
    pub handshakes_max: usize,
    /// The maximum number of unfinished handshakes from one IP address.
    pub handshakes_per_source_max: usize,
    /// The maximum number of calls queued for one peer while it has no connection or credit.
    pub pending_calls_max: usize,
    /// The maximum payload bytes of the calls queued for one peer.
    pub pending_bytes_max: usize,
}

impl Default for ConnectionLimits {
    fn default() -> ConnectionLimits {
        ConnectionLimits {
            handshake_timeout_ms: 5_000,
            connect_timeout_ms: 5_000,
            write_stall_ms: 10_000,
            grpc_write_stall_ms: 0,
            linger_ms: 1_000,
            connection_age_max_ms: 0,
            retire_timeout_ms: 60_000,
            redial_base_ms: 50,
            redial_cap_ms: 2_000,
            connections_max: 10_000,
            handshakes_max: 2_048,
            handshakes_per_source_max: 1_024,
            pending_calls_max: 65_536,
            pending_bytes_max: 64 * 1024 * 1024,
        }
    }
}

impl ConnectionLimits {
    /// Returns the milliseconds for which a gRPC peer may leave our output unread:
    /// `grpc_write_stall_ms` if it is set, else `write_stall_ms` if that differs from its default,
    /// else [`GRPC_TIMEOUT_MS_DEFAULT`].
    #[must_use]
    pub fn grpc_write_stall(&self) -> u64 {
        match (self.grpc_write_stall_ms, self.write_stall_ms) {
            (0, general) if general == Self::default().write_stall_ms => {
                GRPC_TIMEOUT_MS_DEFAULT.into()
            }
            (0, general) => general,
            (own, _) => own,
        }
    }
}

const _: () = {
    assert!(READ_BYTES_PER_TURN <= TURN_BYTES_MAX);
    assert!(BATCH_MESSAGES_MAX <= TURN_MESSAGES_MAX);
    assert!(HANDSHAKES_PER_BUSY_TURN <= HANDSHAKES_PER_IDLE_TURN);
    assert!(CONNECTION_AGE_SPREAD_PERCENT < 100);
    assert!(PING_PONG_FAST_NANOS_MAX <= PING_PONG_SPIN_NANOS_MAX);
    assert!(PING_PONG_SPIN_NANOS_MAX <= PING_PONG_GAP_NANOS_MAX);
    assert!((PING_PONG_PLATEAU_TURNS / PING_PONG_BACKOFF_TURNS_MIN).is_power_of_two());
    assert!((PING_PONG_BACKOFF_TURNS_MAX / PING_PONG_PLATEAU_TURNS).is_power_of_two());
};
