//! One ZT/1 connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::assembly::{Assembly, MinimumRate};
use crate::error::{Error, Reason};
use crate::event::{Event, SendError};
use crate::fault::Retry;
use crate::flow_control::Held;
use crate::frame::{Header, Kind, PREFACE, fault_body};
use crate::hello::{self, Hello, Settings};
use crate::liveness::Liveness;
use crate::output::Output;
use crate::overhead::Overhead;
use crate::request::{Incoming, Outgoing, Status};
use crate::spares::Spares;
use crate::statistics::Statistics;
use crate::stream::Streams;
use crate::subjects;
use crate::table::{Phase, Role, State};
use crate::time::Time;

use blocking::Blocking;
use credit::Reports;
use deliver::CompleteMessage;
use drain::Confirmations;
pub use relay::SenderWait;

mod admit;
mod blocking;
mod command;
mod control;
mod credit;
mod deliver;
mod drain;
mod input;
mod lazy;
mod leave;
mod message;
mod postpone;
mod progress;
mod relay;
mod request;
mod stream;
mod subject;
mod timeout;
mod transmit;

/// One ZT/1 connection: bytes, send calls and the time go in; bytes, events and the next deadline
/// come out.
///
/// The code that drives it repeats three steps. It calls the `handle_*` and sending methods, writes
/// everything that [`poll_output`](Self::poll_output) returns, and only then waits for input or for
/// [`poll_timeout`](Self::poll_timeout). An error from `handle_*` is fatal, but the output may hold
/// one last frame that reports it to the peer.
#[derive(Debug)]
pub struct Connection {
    role: Role,
    settings: Arc<Settings>,
    /// The current time, as last passed in by the caller. The connection never reads a clock.
    now: Time,
    phase: Phase,
    /// Whether the magic bytes with which a dialer starts the connection have yet to arrive.
    preface_due: bool,
    /// The peer's identity and limits. Until its HELLO arrives, these are the protocol's minimums.
    peer: Box<Hello>,
    hello_received: bool,
    /// Whether the peer has half-closed the connection.
    input_ended: bool,
    goaway_received: bool,
    /// The body of a GOAWAY that is deferred until the peer's HELLO has arrived.
    deferred_goaway: Option<Vec<u8>>,
    /// The error for new requests, one-way messages and streams, if the connection's state forbids
    /// them.
    refusal: Option<SendError>,
    output: Output,
    outgoing: Outgoing,
    incoming: Incoming,
    /// Incoming requests that are held back until the peer reads its replies, by id (W-59).
    postponed: BTreeMap<u64, CompleteMessage>,
    subjects: subjects::Outgoing,
    peer_subjects: subjects::Incoming,
    streams: Streams,
    assembly: Assembly,
    /// The engine's spare buffers while it lends them; see `Codec::swap_spares`.
    pub(crate) spares: Spares,
    /// The rate limit against floods of incoming frames that carry no message, such as PING.
    overhead: Overhead,
    /// The bytes that our requests and messages occupy in the peer's connection budget.
    held_by_peer: Held,
    /// The bytes that the peer's requests and messages occupy in our connection budget.
    held_locally: Held,
    reports: Reports,
    /// `None` until a stream is forwarded, which keeps most connections small.
    relays: Option<Box<relay::Relays>>,
    /// The rate limit for streams that the peer resets before the application could serve them.
    resets: Overhead,
    liveness: Liveness,
    progress: progress::Progress,
    blocking: Blocking,
    /// Events caused by the application's own calls rather than by input. The next `handle_*` or
    /// `poll_events` call returns them.
    pending: Vec<Event>,
    statistics: Statistics,
    confirmations: Confirmations,
    /// The number of STREAM_RESET and CREDIT frames that arrived after their stream had closed.
    late_frames: u64,
}

impl Connection {
    /// Creates the state of a connection that was established at `now`. A dialer queues its preface
    /// and HELLO immediately. Before the peer's HELLO arrives, it may already send within the
    /// minimum limits that every peer supports.
    #[must_use]
    pub fn new(role: Role, settings: Arc<Settings>, now: Time) -> Self {
        Self::marked(role, settings, now, 0)
    }

    /// Like [`new`](Self::new), with `marks` such as [`hello::GOSSIP_ONLY`] in a dialer's HELLO.
    #[must_use]
    pub fn marked(role: Role, settings: Arc<Settings>, now: Time, marks: u64) -> Self {
        let limits = &settings.limits;
        let min_rate = MinimumRate {
            grace_ms: limits.assembly_grace_ms,
            bytes_per_second_min: limits.assembly_bytes_per_second_min,
        };
        let is_dialer = role == Role::Dialer;
        let mut connection = Self {
            role,
            now,
            phase: if is_dialer {
                Phase::DialerHandshake
            } else {
                Phase::AcceptorHandshake
            },
            preface_due: !is_dialer,
            peer: Box::new(Hello::initial()),
            hello_received: false,
            input_ended: false,
            goaway_received: false,
            deferred_goaway: None,
            refusal: (!is_dialer).then_some(SendError::Closed),
            output: Output::default(),
            outgoing: Outgoing::default(),
            incoming: Incoming::default(),
            postponed: BTreeMap::new(),
            subjects: subjects::Outgoing::default(),
            peer_subjects: subjects::Incoming::default(),
            streams: Streams::new(role),
            progress: progress::Progress::default(),
            assembly: Assembly::new(limits.shares().replies(), min_rate),
            spares: Spares::default(),
            held_by_peer: Held::default(),
            held_locally: Held::default(),
            reports: Reports::default(),
            relays: None,
            overhead: Overhead::new(limits.overhead_burst, limits.overhead_per_second, now),
            resets: Overhead::new(
                limits.overhead_burst.saturating_add(limits.streams_max),
                limits.overhead_per_second,
                now,
            ),
            liveness: Liveness::new(role, limits, min_rate, now),
            blocking: Blocking::default(),
            pending: Vec::new(),
            statistics: Statistics::default(),
            confirmations: Confirmations::default(),
            late_frames: 0,
            settings,
        };
        if is_dialer {
            connection.output.put_preface(&PREFACE);
            connection.put_hello(marks);
        }
        connection
    }

    fn put_hello(&mut self, marks: u64) {
        let body = hello::encode_marked(&self.settings, marks);
        self.output
            .put_control(Header::new(Kind::Hello, 0, 0, 0), &body);
    }

    /// The connection's lifecycle state.
    #[must_use]
    pub fn state(&self) -> State {
        match self.phase {
            Phase::Closed => State::Closed,
            _ if !self.hello_received => State::Handshaking,
            Phase::GoAwaySent => State::Draining,
            _ if self.goaway_received || self.input_ended => State::Draining,
            _ => State::Open,
        }
    }

    fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Whether this side dialled or accepted the connection.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.role
    }

    /// The identity and limits that the peer advertised, once its HELLO is accepted.
    #[must_use]
    pub fn peer(&self) -> Option<&Hello> {
        self.hello_received.then_some(&self.peer)
    }

    /// The name of the subject that an event refers to by number, or an empty string if there is
    /// none. A later [`Event::SubjectAnnounced`] may give the number to another name.
    #[must_use]
    pub fn peer_subject(&self, subject: u16) -> &str {
        self.peer_subjects.name_of(subject)
    }

    /// The number of our requests whose callers still await a reply.
    #[must_use]
    pub const fn outstanding(&self) -> usize {
        self.outgoing.waiting() as usize
    }

    /// Whether the peer has sent GOAWAY.
    #[must_use]
    pub const fn has_received_goaway(&self) -> bool {
        self.goaway_received
    }

    /// Whether the peer is still waiting for the reply to a request that the application is
    /// handling.
    #[must_use]
    pub fn is_awaited(&self, id: u64) -> bool {
        self.incoming.status(id) == Status::Running
    }

    /// Whether the peer's request or stream `id` is still open, even if it was cancelled.
    #[must_use]
    pub fn is_open(&self, id: u64, is_stream: bool) -> bool {
        match is_stream {
            true => self.streams.contains(id),
            false => self.incoming.status(id) != Status::Free,
        }
    }

    /// After the connection is lost, removes the requests that await a reply. Returns the token of
    /// each and whether it is safe to retry, which it is if no byte of the request was sent.
    pub fn take_outstanding(&mut self) -> Vec<(u64, Retry)> {
        self.outgoing.take_waiting(self.output.sent())
    }

    /// The allocated capacity of the send buffer, in bytes.
    #[must_use]
    pub fn output_capacity(&self) -> usize {
        self.output.capacity()
    }

    /// The connection's traffic counters.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        let window = u64::from(self.peer.request_window_count);
        let mut statistics = self.statistics;
        statistics.sent.wire_bytes = self.output.sent_total();
        statistics.unconfirmed = self.unconfirmed();
        statistics.requests_in_flight = self.outgoing.in_flight().into();
        statistics.requests_running = self.incoming.running().into();
        statistics.request_credit = window.saturating_sub(self.outgoing.in_flight().into());
        statistics.request_credit_bytes =
            (self.peer.shares().all() / 2).saturating_sub(self.held_by_peer.all());
        statistics.streams_open = self.streams.open_count().into();
        statistics.assembly_bytes = self.assembly.announced();
        statistics.held_bytes = self.held_locally.all() + self.assembly.reply_bytes();
        statistics.output_bytes = self.output.bytes() as u64;
        statistics.rtt_ns = self.liveness.rtt_ns();
        statistics
    }

    /// Fails the connection with an error found outside the codec, such as a rejected identity. The
    /// peer gets a FAULT frame. An acceptor that has sent nothing yet withholds its HELLO.
    pub fn refuse(&mut self, error: &Error) {
        if self.phase != Phase::Closed {
            if self.role == Role::Acceptor && self.output.sent_total() == 0 {
                self.output.drop_all();
            }
            self.fail(error);
        }
    }

    /// Closes the connection and discards unsent messages. Queues a FAULT, unless the error came
    /// from the peer.
    #[cold]
    fn fail(&mut self, error: &Error) {
        if self.hello_received || self.role == Role::Dialer {
            self.output.drop_messages();
        } else {
            self.output.drop_all();
        }
        if error.kind() != Reason::PeerFault && !error.is_from_peer() {
            let body = fault_body(error.code(), Retry::Unknown, error.detail());
            self.output
                .put_control(Header::new(Kind::Fault, 0, 0, 0), &body);
        }
        self.phase = Phase::Closed;
        self.refusal = Some(SendError::Closed);
        self.pending.clear();
        self.postponed.clear();
        self.blocking = Blocking::default();
    }

    /// Counts a dropped frame whose request or stream id is unknown or finished. Fails after
    /// `unknown_ids_max` of them.
    #[cold]
    fn drop_unknown_id(&mut self) -> Result<(), Error> {
        self.statistics.ignored_ids += 1;
        if self.statistics.ignored_ids > self.settings.limits.unknown_ids_max.into() {
            return Err(Error::new(
                Reason::UnknownIds,
                "too many frames for unknown ids",
            ));
        }
        Ok(())
    }

    /// Counts a frame that carries no message, such as PING, against the rate limit for such
    /// frames. Fails if the peer has exceeded that limit.
    fn charge_overhead(&mut self) -> Result<(), Error> {
        if self.overhead.spend(self.now, self.messages_received()) {
            return Ok(());
        }
        Err(Error::new(Reason::Flood, "too many frames without content"))
    }

    fn charge_reset(&mut self) -> Result<(), Error> {
        if self.resets.spend(self.now, self.messages_received()) {
            return Ok(());
        }
        Err(Error::new(Reason::Flood, "too many streams are reset"))
    }

    fn messages_received(&self) -> u64 {
        let received = &self.statistics.received;
        received.requests.messages
            + received.replies.messages
            + received.sends.messages
            + received.streams.messages
    }
}
