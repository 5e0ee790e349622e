//! Tasks that wait to send: one FIFO queue for each blocked subject or stream.
//!
//! A task sends its own message, so a cancelled one has sent nothing. Credit wakes the first task of a
//! queue. The number of woken tasks doubles while they succeed, so the work stays linear.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ztransport_engine::PeerKey;
use ztransport_proto::flow_control::{Blocked, Limit};

use crate::runtime::Key;

/// Queues that one turn wakes for one subject number: all names without a number share 0.
const QUEUES_PER_TURN: usize = 32;

/// What a task sends on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flow {
    Subject(PeerKey, Arc<str>),
    /// The opening of streams on a subject.
    Opening(PeerKey, Arc<str>),
    Stream(Key),
}

/// The peer and the subject number of the `Event::Room` that a queue waits for; `None` is any number.
type Signal = (PeerKey, Option<u16>);

#[derive(Default)]
struct Queue {
    /// By ticket: the token of each task while it sleeps.
    tasks: BTreeMap<u64, Option<u64>>,
    is_blocked: bool,
    limit: Limit,
    /// Tasks that have had their turn since the last refusal, or since one was woken in vain.
    served: usize,
    /// Its key in `Senders::signals`.
    signal: Option<(Signal, u64)>,
}

/// All waiting senders of an engine. Methods return the tokens of the tasks to resume.
#[derive(Default)]
pub(crate) struct Senders {
    queues: BTreeMap<Flow, Queue>,
    signals: BTreeMap<(Signal, u64), Flow>,
    /// Signals that have come, and have more queues than one turn wakes.
    backlog: BTreeSet<Signal>,
    refusals: u64,
    tasks: usize,
}

impl Senders {
    /// Whether a new message must queue: credit goes to a waiting task first. After that, tasks send
    /// without queueing until the next refusal; otherwise busy ones would sleep for every message.
    #[inline]
    pub(crate) fn must_queue(&self, flow: impl FnOnce() -> Flow) -> bool {
        let is_reserved = |queue: &Queue| queue.served == 0 && !queue.tasks.is_empty();
        self.tasks > 0 && self.queues.get(&flow()).is_some_and(is_reserved)
    }

    /// The engine has refused a message.
    pub(crate) fn block(&mut self, flow: Flow, blocked: Blocked) {
        let queue = self.queues.entry(flow.clone()).or_default();
        (queue.is_blocked, queue.limit, queue.served) = (true, blocked.limit, 0);
        if let Flow::Subject(peer, _) | Flow::Opening(peer, _) = flow {
            self.refusals += 1;
            let key = ((peer, blocked.subject), self.refusals);
            if let Some(former) = queue.signal.replace(key) {
                self.signals.remove(&former);
            }
            self.signals.insert(key, flow);
            self.backlog.remove(&key.0);
        }
    }

    /// What the flow waits for.
    pub(crate) fn limit(&self, flow: &Flow) -> Limit {
        self.queues
            .get(flow)
            .map(|queue| queue.limit)
            .unwrap_or_default()
    }

    /// Whether a task may try to send now. One without a ticket has not queued yet.
    pub(crate) fn take_turn(&mut self, flow: &Flow, ticket: Option<u64>) -> bool {
        let Some(queue) = self.queues.get_mut(flow) else {
            return true;
        };
        let is_next = !queue.is_blocked && queue.tasks.keys().next().copied() == ticket;
        queue.served += usize::from(is_next);
        is_next
    }

    /// A task sleeps until its turn.
    pub(crate) fn sleep(&mut self, flow: &Flow, ticket: u64, token: u64) {
        if let Some(queue) = self.queues.get_mut(flow) {
            match queue.tasks.insert(ticket, Some(token)) {
                None => self.tasks += 1,
                // Trio runs woken tasks in any order, and the first may have had to yield.
                Some(_) => queue.served = queue.served.min(1),
            }
        }
    }

    /// A task has sent its message or given up.
    pub(crate) fn leave(&mut self, flow: &Flow, ticket: u64) -> Vec<u64> {
        let Some(queue) = self.queues.get_mut(flow) else {
            return Vec::new();
        };
        self.tasks -= usize::from(queue.tasks.remove(&ticket).is_some());
        // The next message may fit even if this one did not.
        let next = queue.tasks.keys().next();
        match next.map_or(!queue.is_blocked, |next| *next > ticket) {
            true => self.release(flow),
            false => Vec::new(),
        }
    }

    /// The flow may try again.
    pub(crate) fn release(&mut self, flow: &Flow) -> Vec<u64> {
        let Some(queue) = self.queues.get_mut(flow) else {
            return Vec::new();
        };
        queue.is_blocked = false;
        if let Some(key) = queue.signal.take() {
            self.signals.remove(&key);
        }
        let next = queue.tasks.values_mut().take(queue.served.max(1));
        let tokens = next.map_while(Option::take).collect();
        if queue.tasks.is_empty() {
            self.queues.remove(flow);
        }
        tokens
    }

    /// The connection of a peer has changed.
    pub(crate) fn release_peer(&mut self, peer: PeerKey) -> Vec<u64> {
        self.release_between((peer, None), (peer, Some(u16::MAX)), usize::MAX)
    }

    /// `Event::Room` has come.
    pub(crate) fn release_subject(&mut self, peer: PeerKey, number: u16) -> Vec<u64> {
        let mut tokens = self.release_between((peer, None), (peer, None), usize::MAX);
        tokens.extend(self.release_some((peer, Some(number))));
        tokens
    }

    /// A turn begins.
    pub(crate) fn release_backlog(&mut self) -> Vec<u64> {
        let signals = std::mem::take(&mut self.backlog).into_iter();
        signals
            .flat_map(|signal| self.release_some(signal))
            .collect()
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    fn release_some(&mut self, signal: Signal) -> Vec<u64> {
        let tokens = self.release_between(signal, signal, QUEUES_PER_TURN);
        if self.between(signal, signal).next().is_some() {
            self.backlog.insert(signal);
        }
        tokens
    }

    fn release_between(&mut self, first: Signal, last: Signal, count: usize) -> Vec<u64> {
        let flows: Vec<Flow> = self.between(first, last).take(count).cloned().collect();
        flows.iter().flat_map(|flow| self.release(flow)).collect()
    }

    fn between(&self, first: Signal, last: Signal) -> impl Iterator<Item = &Flow> {
        self.signals
            .range((first, 0)..=(last, u64::MAX))
            .map(|(_, flow)| flow)
    }
}
