//! The output of one loop iteration for the binding.

use ztransport_proto::event::{Event, Payload};
use ztransport_proto::fault::Retry;
use ztransport_proto::flow_control::Limit;

use crate::error::Failure;
use crate::keys::{ConnectionKey, NodeKey, PeerKey};
use crate::node::PeerInfo;
use crate::value::Value;

/// An event of a peer other than a message.
#[derive(Debug)]
#[non_exhaustive]
pub enum PeerEvent {
    /// A new peer came in through a listener and has greeted.
    Accepted,
    /// A listener of the node has turned a dialer away, or was turned away by it.
    Refused {
        /// Why.
        error: Failure,
    },
    /// A dialled peer has greeted, for the first time, again, or over a connection that takes the
    /// place of another. That one finishes what runs on it.
    Up,
    /// A connection has ended, and with it the streams and requests that came by it. Its peer may have
    /// another.
    Ended {
        /// Which one.
        connection: ConnectionKey,
        /// Why; none after an orderly end.
        error: Option<Failure>,
        /// What was kept with it.
        value: Value,
    },
    /// One-way messages may be sent again after a refusal.
    Room,
    /// A request has been queued for long.
    LongWait {
        /// Its subject.
        subject: String,
        /// What it waits for.
        limit: Limit,
    },
    /// The first dial failed: the key is dead.
    ConnectFailed {
        /// Why.
        error: Failure,
        /// What was kept with the peer.
        value: Value,
    },
    /// A waiting call ends without an answer.
    Failed {
        /// The call's token.
        token: u64,
        /// Whether it may be sent again without doing its work twice.
        retry: Retry,
        /// Why.
        error: Failure,
    },
    /// The peer has no connection any more.
    Down {
        /// Why; none after an orderly end.
        error: Option<Failure>,
        /// What was kept with the peer, if its key is dead; none while it is dialled again.
        gone: Option<Value>,
        /// Milliseconds until the next attempt to reach it; none if one runs, or there will be none.
        next_ms: Option<u64>,
    },
    /// A peer that was lost could not be reached again; it is dialled on.
    Unreached {
        /// Why.
        error: Failure,
        /// Milliseconds until the next attempt.
        next_ms: u64,
    },
    /// The host loop must look up this name and call `resolved`.
    Resolve {
        /// The host name.
        host: String,
        /// The port the addresses should carry.
        port: u16,
    },
    /// The host loop must look up this seed of a membership and call `resolved_seed`.
    ResolveSeed {
        /// The host name.
        host: String,
        /// The port the addresses should carry.
        port: u16,
    },
    /// Something has changed in the node's membership: call `take_members`.
    Members,
    /// One-way messages that were passed on to this peer are lost: it went away before there was
    /// room for them.
    Undelivered {
        /// Their subject.
        subject: String,
        /// How many.
        count: u64,
        /// Why.
        error: Failure,
    },
    /// The event loop has not run for so long that the node's peers may have disconnected.
    LoopBlocked {
        /// A lower bound of that time.
        milliseconds: u64,
    },
    /// A draining node has nothing in flight any more.
    Drained,
}

impl PeerEvent {
    /// What comes back with the end of its owner.
    pub(crate) fn value(&mut self) -> Option<&mut Value> {
        match self {
            PeerEvent::Ended { value, .. } | PeerEvent::ConnectFailed { value, .. } => Some(value),
            PeerEvent::Down { gone, .. } => gone.as_mut(),
            _ => None,
        }
    }
}

/// What a call of `poll` found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Poll {
    /// Nothing is left: wait for the descriptor.
    Idle,
    /// The batch holds work: do it and poll again.
    Work,
    /// The turn is used up: let others run, then poll again without waiting.
    Yield,
}

/// The events and messages of one peer, and the buffer that holds the messages.
#[derive(Debug)]
pub struct Batch {
    /// Whose they are.
    pub peer: PeerKey,
    /// The connection that brought the messages: their ids and numbers mean something there alone.
    pub connection: ConnectionKey,
    /// The node the peer belongs to.
    pub node: NodeKey,
    /// Handle these first, in order.
    pub notices: Vec<PeerEvent>,
    /// Then these, in order.
    pub events: Vec<Event>,
    /// Who the peer is, with `Accepted` and `Up`. It may be gone by now.
    pub info: Option<Box<PeerInfo>>,
    /// Subjects that the peer has numbered since its last batch: number and name.
    pub subjects: Vec<(u16, String)>,
    /// Plaintext as read; what lies before `parsed` has become events.
    pub(crate) input: Vec<u8>,
    /// Where the span of an event's payload counts from.
    pub(crate) base: usize,
    pub(crate) parsed: usize,
    /// The connection the unparsed rest belongs to.
    pub(crate) link: Option<ConnectionKey>,
}

impl Batch {
    /// An empty batch; one is enough for an engine's life.
    #[must_use]
    pub fn new() -> Batch {
        Batch {
            peer: PeerKey::default(),
            connection: ConnectionKey::default(),
            node: NodeKey::default(),
            notices: Vec::new(),
            events: Vec::new(),
            info: None,
            subjects: Vec::new(),
            input: Vec::new(),
            base: 0,
            parsed: 0,
            link: None,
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
        self.notices.is_empty() && self.events.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.notices.clear();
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
