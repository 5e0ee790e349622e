//! The events and messages that [`Engine::poll`](crate::Engine::poll) delivers to the application.

use ztransport_proto::event::{Event, Payload};
use ztransport_proto::fault::Retry;
use ztransport_proto::flow_control::Limit;

use crate::error::Failure;
use crate::keys::{ConnectionKey, NodeKey, PeerKey};
use crate::node::PeerInfo;
use crate::value::Value;

/// An event of a peer or node other than a message.
#[derive(Debug)]
#[non_exhaustive]
pub enum PeerEvent {
    /// An inbound connection has completed the protocol handshake and become a new peer.
    Accepted,
    /// An inbound connection for gossip may be listed as a peer while its node has no other (W-98).
    /// Any other such connection is never reported. This event may be repeated.
    StandIn,
    /// An inbound connection failed: a listener refused the dialer, or the dialer refused the
    /// listener.
    Refused {
        /// The cause of the refusal.
        error: Failure,
    },
    /// A dialled peer has completed the protocol handshake: on its first connection, after a
    /// redial, or on a replacement connection. In the last case, running calls finish on the old
    /// connection.
    Up,
    /// A connection has ended, and with it the streams and requests that arrived on it. The peer
    /// may still have another connection.
    Ended {
        /// The connection that ended.
        connection: ConnectionKey,
        /// The cause; `None` after a graceful shutdown.
        error: Option<Failure>,
        /// The user data that was attached to the connection.
        value: Value,
    },
    /// One-way messages may be retried now. They got `WouldBlock` because the peer's previous
    /// connection was still delivering earlier messages, which they must not overtake.
    SendReady,
    /// The peer refuses new calls and messages for good, and ends after those that are running.
    GoingAway,
    /// This side has given up streams whose connection is still open.
    Aborted {
        /// The connection of the streams.
        connection: ConnectionKey,
        /// The id of the stream; `None` for all.
        stream: Option<u64>,
        /// The cause.
        error: Failure,
    },
    /// A request has been queued for unusually long. The application may log a warning.
    LongWait {
        /// The request's subject.
        subject: String,
        /// The flow-control limit that keeps the request from being sent.
        limit: Limit,
    },
    /// The first dial failed. The peer is removed, and its key is no longer valid.
    ConnectFailed {
        /// The cause of the failure.
        error: Failure,
        /// The user data that was attached to the peer.
        value: Value,
    },
    /// A call has failed without a reply.
    Failed {
        /// The token that the application passed with the request.
        token: u64,
        /// Whether the request can be retried without being executed twice.
        retry: Retry,
        /// The cause of the failure.
        error: Failure,
    },
    /// The peer has no connection any more.
    Down {
        /// The cause; `None` after a graceful shutdown.
        error: Option<Failure>,
        /// The user data that was attached to the peer, if the peer is now removed; `None` if it
        /// stays and is being redialled.
        gone: Option<Value>,
        /// Milliseconds until the next dial; `None` if a dial is in progress or none will follow.
        next_ms: Option<u64>,
    },
    /// An attempt to redial a disconnected peer has failed. Redialling continues.
    RedialFailed {
        /// The cause of the failure.
        error: Failure,
        /// Milliseconds until the next attempt.
        next_ms: u64,
    },
    /// The event loop must resolve this host name and pass the result to
    /// [`Engine::resolved`](crate::Engine::resolved).
    Resolve {
        /// The host name.
        host: String,
        /// The port to combine with the addresses that the host name resolves to.
        port: u16,
    },
    /// The event loop must resolve the host name of a membership's seed and pass the result to
    /// [`Engine::resolved_seed`](crate::Engine::resolved_seed).
    ResolveSeed {
        /// The host name.
        host: String,
        /// The port to combine with the addresses that the seed's name resolves to.
        port: u16,
    },
    /// The node's membership has changed. [`Member::take_changes`](crate::Member::take_changes) returns
    /// the changes.
    Members,
    /// One-way messages that were queued for forwarding to this peer are lost: the peer closed
    /// before it granted credit, or they were refused.
    Undelivered {
        /// The subject of the lost messages.
        subject: String,
        /// The number of lost messages.
        count: u64,
        /// The cause of the loss.
        error: Failure,
    },
    /// Forwarded one-way messages need another peer of their group, because theirs has ended before
    /// they were sent. The application must call [`Engine::reroute`](crate::Engine::reroute) until
    /// none is left, or [`Engine::drop_stranded`](crate::Engine::drop_stranded).
    Stranded {
        /// The number of the group.
        group: u32,
    },
    /// One-way messages that this node has sent may be lost: their connection has broken, or a
    /// Zeebe listener has failed them.
    Unconfirmed {
        /// The number of messages.
        count: u64,
        /// The cause.
        error: Failure,
    },
    /// One-way messages of an application have arrived on a connection for gossip, and are dropped.
    Misdirected {
        /// The subject of the last of them.
        subject: String,
        /// The number of messages.
        count: u64,
        /// A description of their sender.
        sender: String,
    },
    /// Gossip is dropped, because the node is no member. This is reported once for a connection.
    GossipIgnored {
        /// A description of its sender.
        sender: String,
    },
    /// The event loop has not run for so long that the node's peers may have disconnected.
    LoopBlocked {
        /// A lower bound on the time for which the event loop did not run.
        milliseconds: u64,
    },
    /// A node's graceful shutdown is complete: it has no calls or messages in flight any more.
    Drained,
}

impl PeerEvent {
    /// Returns the user data that this event hands back, if it is the final event of a peer or
    /// connection.
    pub(crate) fn value(&mut self) -> Option<&mut Value> {
        match self {
            PeerEvent::Ended { value, .. } | PeerEvent::ConnectFailed { value, .. } => Some(value),
            PeerEvent::Down { gone, .. } => gone.as_mut(),
            _ => None,
        }
    }
}

/// The result of [`Engine::poll`](crate::Engine::poll).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Poll {
    /// No work is left: flush, then wait until the descriptor is readable.
    Idle,
    /// The batch contains events: handle them and poll again.
    Work,
    /// The budget of this loop iteration is used up: flush, let other tasks run, then poll again
    /// without waiting.
    Yield,
}

/// The events and messages of one peer, and the buffer that holds the messages.
#[derive(Debug)]
pub struct Batch {
    /// The peer that the events belong to.
    pub peer: PeerKey,
    /// The connection that the messages arrived on. Request ids, stream ids and subject numbers in
    /// `events` are valid only on that connection.
    pub connection: ConnectionKey,
    /// The node the peer belongs to.
    pub node: NodeKey,
    /// Peer events, to be handled in order and before `events`.
    pub peer_events: Vec<PeerEvent>,
    /// Messages and other protocol events, to be handled in order.
    pub events: Vec<Event>,
    /// The peer's identity, set when `peer_events` contains `Accepted` or `Up`. It is copied into
    /// the batch because the peer may have disconnected by the time the batch is handled.
    pub info: Option<Box<PeerInfo>>,
    /// The subjects that the peer has announced since its last batch: the number by which its
    /// messages refer to each subject, and the subject's name.
    pub subjects: Vec<(u16, String)>,
    /// Plaintext input. The bytes before `parsed` have been turned into events.
    pub(crate) input: Vec<u8>,
    /// The offset in `input` from which the `start` and `end` of each `Payload::Span` in `events`
    /// are counted.
    pub(crate) base: usize,
    pub(crate) parsed: usize,
    /// The connection that the unparsed rest of `input` belongs to.
    pub(crate) unparsed_from: Option<ConnectionKey>,
}

impl Batch {
    /// Creates an empty batch. One batch can be reused for every poll of an engine.
    #[must_use]
    pub fn new() -> Batch {
        Batch {
            peer: PeerKey::default(),
            connection: ConnectionKey::default(),
            node: NodeKey::default(),
            peer_events: Vec::new(),
            events: Vec::new(),
            info: None,
            subjects: Vec::new(),
            input: Vec::new(),
            base: 0,
            parsed: 0,
            unparsed_from: None,
        }
    }

    /// The bytes of an event's payload.
    #[must_use]
    pub fn bytes<'a>(&'a self, payload: &'a Payload) -> &'a [u8] {
        match payload {
            Payload::Span { start, end } => {
                &self.input[self.base + *start as usize..self.base + *end as usize]
            }
            Payload::Whole(bytes) => bytes,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.peer_events.is_empty() && self.events.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.peer_events.clear();
        self.events.clear();
        self.info = None;
        self.subjects.clear();
    }

    pub(crate) fn unparsed(&self) -> &[u8] {
        &self.input[self.parsed..]
    }
}

impl Default for Batch {
    fn default() -> Batch {
        Batch::new()
    }
}
