//! The codec for Zeebe 8's cluster messaging, in both roles and both versions.
//!
//! Only the dialer sends requests. The protocol has no windows, limits or cancellation, so all
//! bounds are local. docs/protocol/zeebe.md has the clauses.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::event::SendError;
use crate::fault::Retry;
use crate::hello::{Hello, Settings};
use crate::limits::ZEEBE_HANDSHAKE_BYTES;
use crate::statistics::Statistics;
use crate::table::{Role, State};
use crate::time::Time;

mod command;
mod compression;
mod deliver;
mod heartbeat;
mod incoming;
mod input;
mod liveness;
mod names;
mod outgoing;
mod output;
mod sends;
mod timeout;
mod wire;

pub use compression::Compression;
pub use wire::{Version, preamble};

use compression::Decompressor;
use heartbeat::Heartbeat;
use incoming::Incoming;
use input::Partial;
use liveness::Liveness;
use names::Names;
use outgoing::Outgoing;
use output::Output;
use sends::Sends;

/// The protocol stage of a Zeebe connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The peer's handshake has not arrived yet.
    Handshaking,
    /// The handshake is complete, so requests and replies may be sent.
    Open,
    /// The connection has failed.
    Closed,
}

/// One Zeebe connection, driven like [`crate::Connection`].
#[derive(Debug)]
pub struct Connection {
    role: Role,
    settings: Arc<Settings>,
    /// The current time, as last passed in by the caller. The connection never reads a clock.
    now: Time,
    stage: Stage,
    version: Version,
    /// The peer's details, in the form of the HELLO frame that ZT/1 has and Zeebe's protocol lacks.
    /// Only the advertised address comes from the peer; the rest are placeholders.
    peer: Hello,
    /// Whether the peer's advertised address, which precedes its first frame, has yet to arrive.
    address_due: bool,
    /// Whether we have written our advertised address, which precedes our first frame.
    address_sent: bool,
    /// Whether the peer has half-closed the connection.
    input_ended: bool,
    /// Whether a graceful shutdown has started, so that new requests are declined.
    draining: bool,
    /// Whether parsing is paused because the next request would exceed the limit on pending
    /// requests or one-way messages.
    full: bool,
    decompressor: Option<Decompressor>,
    /// Decompressed bytes that are not parsed yet.
    decompressed: Vec<u8>,
    partial: Option<Partial>,
    /// A counter that advances with each frame, so that the minimum-rate check can distinguish one
    /// slow frame from a series of frames.
    frames: u64,
    output: Output,
    outgoing: Outgoing,
    incoming: Incoming,
    names: Names,
    peer_names: Names,
    heartbeat: Heartbeat,
    liveness: Liveness,
    /// The numbers of the subjects whose senders wait for the send buffer to drain. `None` means
    /// that requests are waiting, on any subject.
    blocked: BTreeSet<Option<u16>>,
    /// Whether a request was refused because too many are outstanding.
    awaits_replies: bool,
    statistics: Statistics,
    sends: Sends,
    /// Whether the connection has ended other than by an orderly close.
    is_broken: bool,
    /// During a graceful shutdown, the id of the request whose reply will prove that the peer has
    /// read all our one-way messages (W-79).
    barrier: Option<u64>,
    /// The peer's heartbeat setup requests ("barriers") whose replies await
    /// [`confirm`](Self::confirm): local id, wire id and reply. Such a reply proves that we have
    /// read the peer's earlier messages.
    held_barriers: Vec<(u64, u64, Vec<u8>)>,
    /// The local id of the last barrier that has a reply. The dialer may be gone before it reads
    /// the reply to a one-way message with a lower id.
    confirmed_id: u64,
    /// The last time at which a backlog in the socket was seen to move.
    peer_progress_at: Option<Time>,
}

impl Connection {
    /// Creates the state of a connection that was established at `now`. A dialer queues its
    /// handshake immediately, and may send requests once the reply has arrived.
    #[must_use]
    pub fn new(role: Role, settings: Arc<Settings>, compression: Compression, now: Time) -> Self {
        let limits = &settings.limits;
        let mut connection = Self {
            role,
            now,
            stage: Stage::Handshaking,
            version: Version::LATEST,
            peer: Hello::initial(),
            address_due: true,
            address_sent: false,
            input_ended: false,
            draining: false,
            full: false,
            decompressor: Decompressor::new(compression, limits.zeebe_message_bytes_max.into()),
            decompressed: Vec::new(),
            partial: None,
            frames: 0,
            output: Output::new(compression, ZEEBE_HANDSHAKE_BYTES),
            outgoing: Outgoing::default(),
            incoming: Incoming::default(),
            names: Names::default(),
            peer_names: Names::default(),
            heartbeat: Heartbeat::default(),
            liveness: Liveness::new(limits, now),
            blocked: BTreeSet::new(),
            awaits_replies: false,
            statistics: Statistics::default(),
            sends: Sends::default(),
            is_broken: false,
            barrier: None,
            held_barriers: Vec::new(),
            confirmed_id: 0,
            peer_progress_at: None,
            settings,
        };
        if role == Role::Dialer {
            connection.put_handshake();
        }
        connection
    }

    fn put_handshake(&mut self) {
        let handshake = wire::handshake(&self.settings.cluster, self.version);
        self.output.end().extend_from_slice(&handshake);
    }

    /// The connection's lifecycle state.
    #[must_use]
    pub fn state(&self) -> State {
        match self.stage {
            Stage::Closed => State::Closed,
            Stage::Handshaking => State::Handshaking,
            Stage::Open if self.draining || self.input_ended => State::Draining,
            Stage::Open => State::Open,
        }
    }

    /// Whether this side dialled or accepted the connection.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.role
    }

    /// The peer's details, once the handshake is complete. Its advertised address is filled in when
    /// its first message arrives.
    #[must_use]
    pub fn peer(&self) -> Option<&Hello> {
        (self.stage == Stage::Open).then_some(&self.peer)
    }

    /// The name of the subject that an event refers to by number, or an empty string if there is
    /// none.
    #[must_use]
    pub fn peer_subject(&self, subject: u16) -> &str {
        self.peer_names.name(subject)
    }

    /// The number of our requests whose callers still await a reply.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.outgoing.len()
    }

    /// Whether the peer's request `id` has no reply yet.
    #[must_use]
    pub fn is_open(&self, id: u64) -> bool {
        self.incoming.find(id).is_some()
    }

    /// After the connection is lost, removes the requests that await a reply. Returns the token of
    /// each and whether it is safe to retry.
    pub fn take_outstanding(&mut self) -> Vec<(u64, Retry)> {
        self.outgoing.take_waiting(self.output.sent())
    }

    /// Whether nothing is in flight in either direction and the send buffer is empty.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let is_settled = self.input_ended || self.outgoing.len() == 0 && self.barrier.is_none();
        is_settled && self.incoming.running() == 0 && self.output.bytes() == 0
    }

    /// Whether the limit on pending incoming requests or one-way messages is reached. The caller
    /// must then stop reading until this is `false`, and pass in the unconsumed input again.
    #[inline]
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// The number of one-way messages that may still be in the send buffer. The protocol has no
    /// confirmations, so a message counts as confirmed once it is sent.
    #[must_use]
    pub const fn unconfirmed(&self) -> u64 {
        self.sends.unwritten()
    }

    /// Whether the peer may still have to read or handle one-way messages.
    #[must_use]
    pub const fn has_pending_sends(&self) -> bool {
        self.sends.has_unreplied()
    }

    /// Records that the connection has broken, so that messages which were sent may be lost.
    pub fn note_broken(&mut self) {
        self.is_broken = true;
    }

    /// Takes the number of one-way messages that the peer has failed since the last call, and the
    /// reason for the last one.
    #[inline]
    pub fn take_failed_sends(&mut self) -> Option<(u64, String)> {
        self.sends.take_unreported()
    }

    /// Whether all one-way messages were sent and, during a graceful shutdown, are known to have
    /// been read.
    #[must_use]
    pub const fn has_delivered(&self) -> bool {
        self.unconfirmed() == 0 && (self.input_ended || self.barrier.is_none())
    }

    /// The connection's traffic counters.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        let mut statistics = self.statistics;
        statistics.sent.wire_bytes = self.output.wire_bytes();
        // A sent message is presumed read, except while a graceful shutdown awaits the proof, and
        // after an end that may have discarded it.
        let is_in_doubt = self.barrier.is_some() || self.is_broken || self.input_ended;
        statistics.unconfirmed = self.sends.failed()
            + match is_in_doubt {
                true => self.sends.unread(),
                false => self.sends.unwritten(),
            };
        statistics.requests_in_flight = self.outgoing.len() as u64;
        statistics.requests_running = self.incoming.running() as u64;
        statistics.assembly_bytes = self.partial.as_ref().map_or(0, Partial::announced);
        statistics.output_bytes = self.output.bytes() as u64;
        statistics
    }

    /// Fails the connection because of an error found outside the codec. Zeebe's protocol has no
    /// frame to report the error to the peer.
    pub fn refuse(&mut self) {
        self.fail();
    }

    #[cold]
    fn fail(&mut self) {
        self.output.clear();
        self.held_barriers.clear();
        self.stage = Stage::Closed;
        (self.partial, self.decompressed, self.full) = (None, Vec::new(), false);
        (self.blocked, self.awaits_replies) = (BTreeSet::new(), false);
    }

    /// The error for new requests and one-way messages, if this side's role or state forbids them.
    fn refusal(&self) -> Option<SendError> {
        match self.stage {
            _ if self.role == Role::Acceptor => Some(SendError::Unsupported(
                "an inbound Zeebe peer cannot be called: dial it to send requests",
            )),
            Stage::Open if !self.input_ended => None,
            _ => Some(SendError::Closed),
        }
    }
}
