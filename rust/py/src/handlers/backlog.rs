//! The *backlog*: what has arrived while synchronous handlers had used up their time slice.
//!
//! The engine must keep reading, or keepalives would go unanswered. So the rest of a burst waits
//! here, where peers take turns, and keeps its senders' credit. Everything that could observe those
//! handlers' effects waits behind them: their connection's later messages, streams and replies,
//! and its end.

use pyo3::prelude::*;
use ztransport_engine::{ConnectionKey, NodeKey, PeerKey};
use ztransport_handoff::schedule::{FairQueue, Queued};

use crate::handlers::message::Received;
use crate::handlers::workers::PendingJob;
use crate::peer::handle::sender_of;
use crate::runtime::core::Engine;

/// The maximum number of requests and streams in the backlog. Flow control does not bound them,
/// because a cancelled call stays until its turn comes.
const CALLS_MAX: usize = 65_536;

/// One entry of the backlog.
pub(crate) enum Delayed {
    Message(Received),
    /// The start of a stream's handler.
    Stream(PendingJob),
    /// Anything else that the application must not see early: a reply, a stream's message or end, or
    /// the end of the connection.
    Event(ConnectionKey, Delivery),
}

/// Makes an event visible to the application.
pub(crate) type Delivery = Box<dyn FnOnce(&Bound<'_, Engine>) -> PyResult<()> + Send + Sync>;

impl Delayed {
    /// Returns the node whose drain waits for this entry. It does not wait for an event.
    pub(crate) fn node(&self) -> Option<NodeKey> {
        match self {
            Delayed::Message(message) => Some(message.peer_handle.get().node),
            Delayed::Stream(pending) => Some(pending.job.node()),
            Delayed::Event(..) => None,
        }
    }

    fn is_call(&self) -> bool {
        !self.is_one_way() && !matches!(self, Delayed::Event(..))
    }
}

impl Queued for Delayed {
    type Connection = ConnectionKey;

    fn connection(&self) -> ConnectionKey {
        match self {
            Delayed::Message(message) => message.envelope.from,
            Delayed::Stream(pending) => pending.connection(),
            Delayed::Event(from, _) => *from,
        }
    }

    fn is_one_way(&self) -> bool {
        matches!(self, Delayed::Message(message) if message.envelope.request.is_none())
    }

    fn sender(&self) -> u64 {
        match self {
            Delayed::Message(message) => sender_of(message.peer_handle.get()),
            _ => 0,
        }
    }
}

#[derive(Default)]
pub(crate) struct Backlog {
    queue: FairQueue<Delayed>,
    calls: usize,
    /// The connection that has ended last, and its peer, whose own end may be the next event.
    pub(crate) last_ended: Option<(PeerKey, ConnectionKey)>,
}

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether the backlog takes no more requests or streams.
    pub(crate) fn is_full(&self) -> bool {
        self.calls >= CALLS_MAX
    }

    pub(crate) fn has_entries_from(&self, connection: ConnectionKey) -> bool {
        !self.is_empty() && self.queue.has_jobs_from(connection)
    }

    pub(crate) fn push(&mut self, delayed: Delayed) {
        self.calls += usize::from(delayed.is_call());
        self.queue.push(delayed);
    }

    /// Adds a one-way message that arrived before the entries of its connection.
    pub(crate) fn push_front(&mut self, message: Received) {
        self.queue.push_front(Delayed::Message(message));
    }

    /// Whether an entry waits that is not paused.
    pub(crate) fn has_ready(&self) -> bool {
        self.queue.has_ready()
    }

    pub(crate) fn resume(&mut self) {
        self.queue.resume();
    }

    /// Removes the next entry. A connection whose next request `must_wait` is paused.
    pub(crate) fn pop(
        &mut self,
        mut must_wait: impl FnMut(ConnectionKey) -> bool,
    ) -> Option<Delayed> {
        self.queue.pause_while(|delayed| {
            matches!(delayed, Delayed::Message(Received { envelope, .. })
                if envelope.request.is_some() && must_wait(envelope.from))
        });
        let delayed = self.queue.pop()?;
        self.calls -= usize::from(delayed.is_call());
        Some(delayed)
    }

    /// Ends a time slice, so that the next begins with another peer.
    pub(crate) fn rotate(&mut self) {
        self.queue.rotate();
    }

    /// Removes and returns the events of the connections that are `selected`.
    pub(crate) fn extract_events(
        &mut self,
        mut selected: impl FnMut(ConnectionKey) -> bool,
    ) -> Vec<Delayed> {
        (self.queue)
            .extract(|delayed| matches!(delayed, Delayed::Event(from, _) if selected(*from)))
    }

    /// Removes and returns the entries that wait for a handler of this node.
    pub(crate) fn extract(&mut self, node: NodeKey) -> Vec<Delayed> {
        let is_subscribed = |delayed: &Delayed| match delayed {
            Delayed::Message(message) => delayed.is_one_way() && message.route.inbox.is_some(),
            _ => false,
        };
        let extracted =
            (self.queue).extract(|delayed| delayed.node() == Some(node) && !is_subscribed(delayed));
        self.calls -= extracted.iter().filter(|delayed| delayed.is_call()).count();
        extracted
    }
}
