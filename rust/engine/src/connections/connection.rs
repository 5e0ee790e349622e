//! One connection: a socket, TLS or plaintext, and the protocol codec. It knows nothing of peers.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ztransport_proto::Codec;
use ztransport_proto::buffer::{append, release};
use ztransport_proto::hello::{GOSSIP_ONLY, Hello, Settings};
use ztransport_proto::protocol::{HalfClose, Protocols};
use ztransport_proto::table::Role;
use ztransport_proto::time::Time;

use super::filter::Filter;
use super::progress::SendQueue;
use super::state::{CloseReason, Gossip, Phase, ReadHalf, Shutdown, Usage, WriteHalf};
use crate::error::{Failure, FailureKind};
use crate::keys::{ConnectionKey, InboundKey, PeerKey};
use crate::limits::{
    CONNECTION_AGE_SPREAD_PERCENT, ConnectionLimits, OUTPUT_BYTES_MID_TURN, READ_BYTES_PER_TURN,
    SEAL_AHEAD_BYTES_MAX,
};
use crate::os::{Os, PeerIdentity, Socket};
use crate::value::Value;

/// Plaintext output of at least this size is written directly from the codec's buffer. Smaller
/// pieces are copied together, to save system calls.
const DIRECT_BYTES_MIN: usize = 16 * 1024;

/// The parts from which a connection is built.
pub(crate) struct Parts<O: Os> {
    pub(crate) socket: O::Socket,
    pub(crate) filter: Filter,
    /// The protocols that the connection may speak; ALPN or the first bytes select one.
    pub(crate) protocols: Protocols,
    pub(crate) role: Role,
    pub(crate) node: u32,
    /// The peer being dialled; `None` for an accepted connection, whose peer is created after its
    /// HELLO.
    pub(crate) peer: Option<PeerKey>,
    /// The dialled address as the application gave it, before name resolution.
    pub(crate) dialled: Option<Arc<str>>,
    /// The remote IP address of an accepted connection, for the limit on handshakes per address.
    pub(crate) source: Option<IpAddr>,
    pub(crate) protocol: Arc<Settings>,
    pub(crate) limits: Arc<ConnectionLimits>,
}

/// A connection and its buffers.
pub(crate) struct Connection<O: Os> {
    pub(crate) key: ConnectionKey,
    pub(super) socket: O::Socket,
    pub(crate) filter: Filter,
    /// The protocol's state machine; `None` until the TLS handshake has finished.
    pub(crate) codec: Option<Codec>,
    protocols: Protocols,
    pub(crate) role: Role,
    pub(crate) node: u32,
    pub(crate) peer: Option<PeerKey>,
    dialled: Option<Arc<str>>,
    pub(crate) source: Option<IpAddr>,
    protocol: Arc<Settings>,
    pub(super) limits: Arc<ConnectionLimits>,
    pub(super) phase: Phase,
    pub(super) read_half: ReadHalf,
    pub(super) write_half: WriteHalf,
    pub(super) shutdown: Shutdown,
    pub(super) close_reason: Option<CloseReason>,
    /// Whether the peer's HELLO has arrived and its identity has been accepted.
    pub(crate) is_established: bool,
    /// Whether the end of the input has arrived at the socket, read or not.
    pub(crate) has_hung_up: bool,
    /// During the handshake, the time since which we have been waiting for the peer's next message.
    pub(crate) waiting_since: Time,
    /// Plaintext input that is not parsed yet: an incomplete frame, or frames deferred to a later
    /// loop iteration.
    pub(super) carry: Vec<u8>,
    /// Whether the connection is on the list of connections with output to flush.
    pub(super) dirty: bool,
    /// Whether the application holds back requests until the peer has read its replies.
    pub(super) has_paused_requests: bool,
    /// The poller's interest as (readable, writable); `None` if the socket is not registered.
    pub(super) watched: Option<(bool, bool)>,
    /// The time at which the current phase (connecting, TLS handshake or lingering close), or a
    /// graceful shutdown, times out.
    pub(super) phase_deadline: Option<Time>,
    /// The time of the next attempt to connect to a Unix socket whose backlog was full.
    pub(super) connect_again_at: Option<Time>,
    /// The time at which a timeout last checked the socket for events that were not served yet.
    pub(super) caught_up_at: Time,
    /// The earliest timer that is scheduled for this connection.
    pub(super) wake_at: Option<Time>,
    /// The time at which the connection reaches its maximum age and must be replaced.
    pub(super) retire_at: Option<Time>,
    /// The time at which the peer's certificate expires; `None` unless the TLS settings end
    /// connections at that time.
    pub(super) expire_at: Option<Time>,
    /// The time at which the removal of the peer's pin or CA ends the connection.
    pub(super) distrust_at: Option<Time>,
    /// Whether one of these three times has passed.
    pub(super) has_aged: bool,
    /// Whether `distrust_at` has passed. That is then the close reason, however the connection ends.
    pub(super) has_lost_trust: bool,
    /// The latest time for a GOAWAY that is deferred while our requests run.
    pub(super) goaway_at: Option<Time>,
    pub(super) lingered_bytes: usize,
    pub(crate) gossip: Gossip,
    pub(crate) usage: Usage,
    pub(crate) bytes_received: u64,
    pub(crate) bytes_sent: u64,
    pub(super) send_queue: SendQueue,
    /// Opaque data that the application has attached to this connection.
    pub(super) value: Value,
}

/// The result of reading the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadResult {
    Nothing,
    Bytes(usize),
    End,
}

/// Whether a flush wrote everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flushed {
    All,
    Blocked,
}

impl<O: Os> Connection<O> {
    pub(super) fn new(key: ConnectionKey, parts: Parts<O>, now: Time) -> Connection<O> {
        let (phase, limit_ms) = match parts.role {
            Role::Dialer => (Phase::Connecting, parts.limits.connect_timeout_ms),
            Role::Acceptor => (Phase::Handshaking, parts.limits.handshake_timeout_ms),
        };
        let gossip = Gossip {
            is_exclusive: matches!(parts.protocols, Protocols::MarkedZt(_)),
            ..Gossip::default()
        };
        Connection {
            key,
            socket: parts.socket,
            filter: parts.filter,
            codec: None,
            protocols: parts.protocols,
            role: parts.role,
            node: parts.node,
            peer: parts.peer,
            dialled: parts.dialled,
            source: parts.source,
            protocol: parts.protocol,
            limits: parts.limits,
            phase,
            read_half: ReadHalf::Open,
            write_half: WriteHalf::Open,
            shutdown: Shutdown::None,
            close_reason: None,
            is_established: false,
            has_hung_up: false,
            waiting_since: now,
            carry: Vec::new(),
            dirty: false,
            has_paused_requests: false,
            watched: Some((true, phase == Phase::Connecting)),
            phase_deadline: Some(now.after_millis(limit_ms)),
            connect_again_at: None,
            caught_up_at: Time::ZERO,
            wake_at: None,
            retire_at: None,
            expire_at: None,
            distrust_at: None,
            has_aged: false,
            has_lost_trust: false,
            goaway_at: None,
            lingered_bytes: 0,
            gossip,
            usage: Usage::Unknown,
            bytes_received: 0,
            bytes_sent: 0,
            send_queue: SendQueue::EMPTY,
            value: Value::default(),
        }
    }

    // Reading and decrypting input.

    /// Starts the TLS or protocol handshake after the TCP connection has been established.
    pub(super) fn connected(&mut self, now: Time) {
        self.set_options();
        self.phase = Phase::Handshaking;
        self.phase_deadline = Some(now.after_millis(self.limits.handshake_timeout_ms));
        if !self.filter.is_handshaking() {
            self.open_codec(now);
        }
    }

    /// Sets the socket options. An error is ignored: it means a broken socket, which the first read
    /// detects.
    pub(super) fn set_options(&self) {
        let limits = &self.protocol.limits;
        // The kernel drops a connection whose data stays unacknowledged for `TCP_USER_TIMEOUT`,
        // even if the peer is alive and merely not reading. For gRPC, that timeout must therefore
        // be at least the time for which a peer may leave our output unread. Handshakes and ZT/1
        // have better timeouts of their own, and need it only once the peer's pings have ended.
        let dead_after = match &self.codec {
            Some(Codec::External(_)) => {
                (self.limits.grpc_write_stall()).max(limits.grpc_liveness_timeout().into())
            }
            Some(Codec::Zeebe(_)) => limits.liveness_timeout_ms.into(),
            _ if self.read_half == ReadHalf::Closed => limits.liveness_timeout_ms.into(),
            _ => 0,
        };
        let _ = self.socket.set_options(Duration::from_millis(dead_after));
    }

    /// This side's limits for the protocol.
    pub(crate) fn protocol_limits(&self) -> &ztransport_proto::limits::Limits {
        &self.protocol.limits
    }

    pub(super) fn is_grpc(&self) -> bool {
        matches!(self.codec, Some(Codec::External(_)))
    }

    /// Creates the codec once the transport is ready: after the TLS handshake, or immediately in
    /// plaintext.
    pub(super) fn open_codec(&mut self, now: Time) {
        // With TLS, the connection may speak only the protocol that ALPN selected. If ALPN selected
        // none, it may speak only Zeebe's protocol.
        let protocols = match self.identity().is_alpn_agreed() {
            Some(is_zt) => self
                .protocols
                .clone()
                .for_alpn(is_zt, self.filter.is_http2_agreed()),
            None => self.protocols.clone(),
        };
        let settings = Arc::clone(&self.protocol);
        self.codec = Some(Codec::new(self.role, protocols, settings, now));
        self.phase = Phase::Open;
        self.phase_deadline = None;
    }

    /// Moves the unparsed bytes of earlier reads into `input`, so that new bytes are appended to
    /// them.
    pub(super) fn take_carry(&mut self, input: &mut Vec<u8>) {
        input.clear();
        append(input, &self.carry);
        release(&mut self.carry);
    }

    /// Reads from the socket once, with space for `READ_BYTES_PER_TURN`, and appends the plaintext
    /// to `input`.
    pub(super) fn read(
        &mut self,
        now: Time,
        cipher: &mut Vec<u8>,
        input: &mut Vec<u8>,
    ) -> Result<ReadResult, Failure> {
        cipher.clear();
        let is_plain = self.filter.is_plain();
        let sink = if is_plain { &mut *input } else { &mut *cipher };
        let count = match self.socket.read(sink, READ_BYTES_PER_TURN) {
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Ok(ReadResult::Nothing);
            }
            Err(error) => return Err(broken("reading", &error)),
        };
        self.bytes_received += count as u64;
        if count == 0 {
            let ended = self.filter.handle_end();
            return ended
                .map(|()| ReadResult::End)
                .map_err(|error| Failure::tls(&error));
        }
        self.open(now, cipher, input)?;
        Ok(ReadResult::Bytes(count))
    }

    /// Decrypts the bytes just read into `input`, and advances the TLS handshake.
    fn open(
        &mut self,
        now: Time,
        cipher: &mut Vec<u8>,
        input: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        if let Filter::Undecided(_) = self.filter {
            // A listener that accepts both TLS and plaintext tells them apart by the first bytes.
            self.filter.decide(cipher);
            match self.filter {
                Filter::Undecided(_) => return Ok(()),
                Filter::Plain(_) => {
                    append(input, cipher);
                    self.open_codec(now);
                }
                Filter::Tls(_) => {}
            }
        }
        let is_first = self.bytes_received == input.len() as u64;
        if let Filter::Tls(tls) = &mut self.filter {
            let unsent = tls.pending_bytes();
            let opened = tls.handle_input(cipher, input);
            if self.phase == Phase::Handshaking {
                if !tls.is_handshaking() {
                    self.open_codec(now);
                } else if tls.pending_bytes() > unsent {
                    // We may have read the peer's message late, so it gets time to respond to ours.
                    let earliest = now.after_millis(self.limits.handshake_timeout_ms / 2);
                    self.phase_deadline = self.phase_deadline.max(Some(earliest));
                }
                if self.phase == Phase::Open || self.filter.pending_bytes() > 0 {
                    self.waiting_since = now;
                }
            }
            opened.map_err(|error| Failure::tls(&error))?;
        } else if is_first && let Err(failure) = check_first_bytes(self.role, input) {
            input.clear();
            return Err(failure);
        }
        Ok(())
    }

    // Encrypting and writing output.

    /// Seals (encrypts) and writes output until none is left or the socket is full.
    ///
    /// More output is sealed only after the socket has accepted all earlier output. That bounds the
    /// sealed but unwritten bytes, and lets a blocked connection combine its small messages into
    /// few TLS records.
    pub(super) fn flush(&mut self, now: Time) -> Result<Flushed, Failure> {
        debug_assert_ne!(self.write_half, WriteHalf::Closed);
        loop {
            if self.filter.pending_bytes() == 0 && !self.seal(now)? {
                self.write_half = WriteHalf::Open;
                return Ok(Flushed::All);
            }
            if self.write(now)? == Flushed::Blocked {
                return Ok(Flushed::Blocked);
            }
        }
    }

    /// Moves output from the codec into the TLS or plaintext filter, until that holds about
    /// `SEAL_AHEAD_BYTES_MAX`. Returns whether the filter has bytes to write.
    fn seal(&mut self, now: Time) -> Result<bool, Failure> {
        if self.filter.is_handshaking() {
            return Ok(false);
        }
        let Some(codec) = &mut self.codec else {
            return Ok(false);
        };
        while self.filter.pending_bytes() < SEAL_AHEAD_BYTES_MAX {
            let output = codec.poll_output(now);
            if output.is_empty() {
                break;
            }
            let is_direct = output.len() >= DIRECT_BYTES_MIN && self.filter.is_empty_plain();
            let written = match is_direct {
                true => write_some(&mut self.socket, output)?,
                false => 0,
            };
            if written > 0 {
                self.bytes_sent += written as u64;
                self.write_half = WriteHalf::Open;
            }
            let sealed = self.filter.seal(&output[written..]);
            sealed.map_err(|error| Failure::tls(&error))?;
            codec.consume_output();
        }
        Ok(self.filter.pending_bytes() > 0)
    }

    fn write(&mut self, now: Time) -> Result<Flushed, Failure> {
        let waiting = self.filter.pending_bytes();
        match self.filter.write_to(&mut self.socket) {
            Ok(count) => {
                self.bytes_sent += count as u64;
                self.write_half = WriteHalf::Open;
                Ok(if count < waiting {
                    self.block(now)
                } else {
                    Flushed::All
                })
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(self.block(now)),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(Flushed::All),
            Err(error) => Err(broken("writing", &error)),
        }
    }

    fn block(&mut self, now: Time) -> Flushed {
        if self.write_half == WriteHalf::Open {
            self.write_half = WriteHalf::Blocked(now);
        }
        Flushed::Blocked
    }

    /// Blocks the write half until the kernel has sent all output, and returns whether any is left.
    ///
    /// A closed socket responds to input with a reset, which discards its unsent bytes. On a slow
    /// link, the peer's next keepalive would thus cut off the last reply.
    #[cold]
    pub(crate) fn await_unsent(&mut self, now: Time) -> bool {
        let is_at_risk = self.write_half == WriteHalf::Open
            && self.is_established
            && !self.has_input_ended()
            && self.socket.has_unsent();
        if is_at_risk {
            self.block(now);
        }
        is_at_risk
    }

    // Half-closed connections.

    /// Closes the write half after a failed write. Input that the peer sent earlier is still read
    /// and delivered: it may contain messages, or a fault that explains more than the errno.
    pub(super) fn break_write_half(&mut self, now: Time, failure: Failure) {
        self.write_half = WriteHalf::Closed;
        self.close_reason = Some(CloseReason::Failed(failure));
        self.note_progress(now);
    }

    pub(super) fn half_close(&self) -> HalfClose {
        self.codec
            .as_ref()
            .map_or(HalfClose::Cancel, Codec::half_close)
    }

    /// Restarts the timeout of a half-closed connection, so that requests already received are
    /// handled for as long as the application makes progress (W-79 and W-80 in
    /// docs/protocol/zeebe.md).
    #[inline]
    pub(super) fn note_progress(&mut self, now: Time) {
        let timeout_ms = match (self.read_half, self.write_half) {
            (ReadHalf::Closed, _) if self.half_close() == HalfClose::Finish => {
                self.limits.retire_timeout_ms
            }
            (_, WriteHalf::Closed) => self.protocol.limits.liveness_timeout_ms.into(),
            _ => return,
        };
        self.phase_deadline = Some(now.after_millis(timeout_ms));
    }

    pub(super) fn is_closed_both_ways(&self) -> bool {
        (self.read_half, self.write_half) == (ReadHalf::Closed, WriteHalf::Closed)
    }

    /// Whether the socket is neither written nor read at present, so that only the application's
    /// handling of received messages can advance the connection.
    #[inline]
    pub(super) fn is_detached(&self) -> bool {
        self.write_half == WriteHalf::Closed && self.read_half != ReadHalf::Open
    }

    /// Drops replies that can no longer be written, so that they do not hold up the input.
    #[cold]
    pub(super) fn discard_output(&mut self, now: Time) {
        while let Some(codec) = &mut self.codec
            && !codec.poll_output(now).is_empty()
        {
            codec.consume_output();
            self.note_progress(now);
        }
    }

    /// Takes the close reason if it is a failure, and leaves any other reason in place.
    pub(super) fn take_failure(&mut self) -> Option<Failure> {
        match self.close_reason.take() {
            Some(CloseReason::Failed(failure)) => Some(failure),
            other => {
                self.close_reason = other;
                None
            }
        }
    }

    /// Whether a graceful shutdown has begun.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown != Shutdown::None
    }

    // State queries.

    /// Whether output is waiting to be sealed or written.
    #[inline]
    pub(crate) fn has_output(&self) -> bool {
        self.filter.pending_bytes() > 0
            || self
                .codec
                .as_ref()
                .is_some_and(|codec| codec.output_bytes() > 0)
    }

    /// Whether all output is written, and the connection does not wait for the kernel to send it.
    fn is_flushed(&self) -> bool {
        !self.has_output() && !matches!(self.write_half, WriteHalf::Blocked(_))
    }

    /// Whether the peer has left so many replies unread that none of its requests may start.
    #[inline]
    pub(super) fn has_unread_replies(&self) -> bool {
        self.phase == Phase::Open && self.codec.as_ref().is_some_and(Codec::has_unread_replies)
    }

    /// Whether enough output is queued to write it now, without waiting for the end of the loop
    /// iteration.
    #[inline]
    pub(super) fn has_large_output(&self) -> bool {
        let queued = self.codec.as_ref().map_or(0, Codec::output_bytes);
        queued >= OUTPUT_BYTES_MID_TURN && self.write_half == WriteHalf::Open
    }

    /// Returns the poller interest as (readable, writable). A broken socket that is not being read
    /// gets `None`, as does an unconnected one, because a level-triggered poller would report them
    /// continuously.
    pub(super) fn interest(&self) -> Option<(bool, bool)> {
        let writes =
            self.phase == Phase::Connecting || matches!(self.write_half, WriteHalf::Blocked(_));
        let is_watched = !self.is_detached() && self.connect_again_at.is_none();
        is_watched.then_some((self.read_half == ReadHalf::Open, writes))
    }

    /// Returns the earliest time at which one of the connection's timeouts expires.
    pub(super) fn deadline(&self) -> Option<Time> {
        if self.phase == Phase::Lingering {
            return self.phase_deadline;
        }
        self.deadline_with(self.codec.as_ref().and_then(Codec::poll_timeout))
    }

    /// Returns the earliest of the `codec`'s deadline and those of the connection itself.
    #[inline]
    pub(super) fn deadline_with(&self, codec: Option<Time>) -> Option<Time> {
        let ends = [self.phase_deadline, self.retire_at, self.expire_at];
        let delays = [self.connect_again_at, self.goaway_at, self.distrust_at];
        let deadlines = [codec, self.stall_at(), self.send_queue_check_at()]
            .into_iter()
            .chain(ends)
            .chain(delays);
        deadlines.flatten().min()
    }

    /// Returns the time at which a blocked write times out because the peer is not reading.
    pub(super) fn stall_at(&self) -> Option<Time> {
        let WriteHalf::Blocked(since) = self.write_half else {
            return None;
        };
        let reported = self.codec.as_ref().and_then(Codec::peer_progress_at);
        let since = reported.map_or(since, |reported| reported.max(since));
        Some(since.after_millis(match self.is_grpc() {
            true => self.limits.grpc_write_stall(),
            false => self.limits.write_stall_ms,
        }))
    }

    /// Whether new calls and messages may start on this connection. They may not before the peer's
    /// HELLO has arrived, because they would be lost if the dial then failed, nor after a graceful
    /// shutdown has reached `Shutdown::Fenced` or the peer has hung up.
    #[inline]
    pub(crate) fn accepts_new_calls(&self) -> bool {
        self.is_established && self.shutdown < Shutdown::Fenced && !self.has_hung_up
    }

    /// Whether one side's shutdown keeps new calls off this connection for good.
    pub(crate) fn is_ending(&self) -> bool {
        self.shutdown >= Shutdown::Fenced
            || self.has_input_ended()
            || self.codec.as_ref().is_some_and(Codec::has_received_goaway)
    }

    /// Whether the peer has closed its half. The connection stays for the replies to its requests.
    #[inline]
    pub(crate) fn has_input_ended(&self) -> bool {
        self.read_half == ReadHalf::Closed
    }

    /// Returns the number of the peer's unanswered requests, and that of all requests and streams.
    pub(crate) fn open_calls(&self) -> (u64, u64) {
        let counted = self
            .codec
            .as_ref()
            .map(Codec::statistics)
            .unwrap_or_default();
        let others = counted.requests_in_flight + counted.streams_open;
        (counted.requests_running, counted.requests_running + others)
    }

    /// Whether [`open_calls`](Self::open_calls) counts this request or stream of the peer.
    pub(crate) fn is_open(&self, call: &InboundKey) -> bool {
        (self.codec.as_ref()).is_some_and(|codec| codec.is_open(call.id, call.is_stream))
    }

    /// Whether replies or acknowledgements may be among the output that has not
    /// been sent yet.
    pub(crate) fn may_owe_output(&self) -> bool {
        let counted = self
            .codec
            .as_ref()
            .map(Codec::statistics)
            .unwrap_or_default();
        let has_served = counted.received.requests.messages + counted.received.streams.messages > 0;
        has_served && (!self.is_flushed() || self.socket.has_unsent())
    }

    /// Like `is_settled`, except that calls may be open.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.codec.as_ref().is_none_or(Codec::is_confirmed) && self.is_flushed()
    }

    /// Whether all calls and streams on this connection have ended, and no writable output is left.
    pub(crate) fn is_settled(&self) -> bool {
        self.codec.as_ref().is_none_or(Codec::is_drained)
            && (self.is_flushed() || self.is_closed_both_ways())
    }

    /// Whether the connection can be closed without loss: one side has begun a shutdown, and all
    /// calls and streams of both sides have ended.
    pub(super) fn is_done(&self) -> bool {
        match (self.shutdown, self.read_half) {
            (Shutdown::Flushing, _) if self.is_flushed() && self.has_delivered() => true,
            (Shutdown::None | Shutdown::ByPeer, ReadHalf::Open | ReadHalf::Paused) => {
                self.codec.as_ref().is_some_and(Codec::has_ended) && self.is_settled()
            }
            _ => self.is_settled(),
        }
    }

    /// Whether all one-way messages sent here are delivered, so that messages on another connection
    /// cannot overtake them.
    pub(crate) fn has_delivered(&self) -> bool {
        self.codec.as_ref().is_none_or(Codec::has_delivered)
    }

    /// Whether all one-way messages sent here on `subject` are delivered.
    pub(crate) fn has_delivered_on(&self, subject: &str) -> bool {
        let codec = self.codec.as_ref();
        codec.is_none_or(|codec| codec.has_delivered_on(subject))
    }

    /// Returns the bytes of unparsed input and of partly received messages.
    pub(crate) fn input_bytes(&self) -> usize {
        let codec = self.codec.as_ref();
        let arriving = codec.map_or(0, |codec| codec.statistics().assembly_bytes);
        self.carry.len() + arriving as usize
    }

    // Lifecycle.

    /// Marks the protocol handshake as complete, and sets the deadlines for maximum age and
    /// certificate expiry. `earlier` returns a random number below its argument, which shortens the
    /// age so that connections opened together are not replaced together.
    pub(super) fn establish(&mut self, now: Time, earlier: impl FnOnce(u64) -> u64) {
        self.is_established = true;
        self.gossip.is_exclusive |= self.has_dialer_marked(GOSSIP_ONLY);
        if matches!(self.codec, Some(Codec::External(_) | Codec::Zeebe(_))) {
            self.set_options();
        }
        let age_nanos = self.limits.connection_age_max_ms.saturating_mul(1_000_000);
        self.retire_at = (age_nanos > 0).then(|| {
            let spread = age_nanos / 100 * CONNECTION_AGE_SPREAD_PERCENT;
            now.after_nanos(age_nanos - earlier(spread))
        });
        let left = self.identity().expires_in();
        let left = left.map(|left| u64::try_from(left.as_nanos()).unwrap_or(u64::MAX));
        self.expire_at = left.map(|nanos| now.after_nanos(nanos));
    }

    /// Whether the TLS handshake is under way.
    pub(crate) fn is_handshaking(&self) -> bool {
        self.phase == Phase::Handshaking
    }

    /// Whether bytes have arrived that were not read yet.
    pub(crate) fn has_unread_input(&self) -> bool {
        self.socket.has_input()
    }

    // Queries for the peer's identity and address.

    /// Returns the peer's HELLO, once it has arrived.
    pub(crate) fn hello(&self) -> Option<&Hello> {
        self.codec.as_ref().and_then(Codec::peer)
    }

    /// Whether this is an accepted connection whose dialer's HELLO has `mark` (W-98).
    pub(crate) fn has_dialer_marked(&self, mark: u64) -> bool {
        let is_marked = |hello: &Hello| hello.capabilities & mark != 0;
        self.role == Role::Acceptor && self.hello().is_some_and(is_marked)
    }

    /// Returns the size of the largest message that the peer accepts; 0 if it does not tell.
    pub(crate) fn peer_message_bytes_max(&self) -> u32 {
        match &self.codec {
            Some(Codec::Zt(_)) => self.hello().map_or(0, |hello| hello.message_bytes_max),
            // Zeebe's protocol advertises no limit, so ours stands for both sides.
            Some(Codec::Zeebe(_)) => self.protocol.limits.zeebe_message_bytes_max,
            _ => 0,
        }
    }

    /// Returns the identity that the transport has verified, as opposed to the claims in the HELLO.
    pub(crate) fn identity(&self) -> &dyn PeerIdentity {
        self.socket.peer_identity(&self.filter)
    }

    /// Returns the peer's address: the dialled one, or else the socket's remote address.
    pub(crate) fn address(&self) -> String {
        if let Some(dialled) = &self.dialled {
            return dialled.to_string();
        }
        let address = self.socket.peer_ip().map(|address| address.to_string());
        // `getpeername` fails once the peer has reset the connection.
        let address = address.or_else(|| self.source.map(|ip| ip.to_string()));
        address.unwrap_or_else(|| "unix:".to_owned())
    }

    /// This side's address.
    pub(crate) fn local_address(&self) -> String {
        let address = self.socket.local_ip();
        address.map_or_else(|| "unix:".to_owned(), |address| address.to_string())
    }

    /// Returns the peer's address and claimed node id, for error messages.
    pub(crate) fn describe_peer(&self) -> String {
        match self.hello().filter(|hello| !hello.node_id.is_empty()) {
            Some(hello) => format!("{} (node {})", self.address(), hello.node_id.escape_debug()),
            None => self.address(),
        }
    }

    /// Returns the peer's IP address and port; `None` on a Unix socket.
    pub(crate) fn peer_ip(&self) -> Option<std::net::SocketAddr> {
        self.socket.peer_ip()
    }
}

/// Writes plaintext directly to the socket. Returns the bytes written, or 0 if the socket is full.
fn write_some(socket: &mut impl io::Write, output: &[u8]) -> Result<usize, Failure> {
    match socket.write(output) {
        Ok(count) => Ok(count),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(0),
        Err(error) => Err(broken("writing", &error)),
    }
}

fn broken(doing: &str, error: &io::Error) -> Failure {
    let text = format!("the connection broke while {doing}: {error}");
    Failure::new(FailureKind::ConnectionLost, text)
}

/// Fails if a plaintext connection starts with a TLS record: a ClientHello at a listener, or an
/// alert at a dialer.
fn check_first_bytes(role: Role, input: &[u8]) -> Result<(), Failure> {
    let (content, text) = match role {
        Role::Acceptor => (
            0x16,
            "the peer dials with TLS and this listener expects plaintext",
        ),
        Role::Dialer => (
            0x15,
            "the listener expects TLS and this side dialled in plaintext",
        ),
    };
    if input.len() >= 2 && input[0] == content && input[1] == 0x03 {
        let remedy =
            "give both sides TLS, or neither; during a migration, a listener can be permissive";
        return Err(Failure::new(FailureKind::TlsPeer, text).with_remedy(remedy));
    }
    Ok(())
}
