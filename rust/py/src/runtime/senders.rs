//! Tasks that wait for flow-control credit, in one FIFO queue per blocked subject or stream.
//!
//! The queues hold tasks, not messages. Each task sends its own message when it is woken, so one
//! that is cancelled has sent nothing. New credit wakes only the first task of a queue, since
//! waking all of them for every grant would take quadratic time. While the woken tasks succeed,
//! their number doubles.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ztransport_engine::PeerKey;
use ztransport_proto::flow_control::{Blocked, Limit};

use crate::runtime::Key;

/// The maximum number of sender queues that are woken in one loop iteration by credit for one
/// subject number. Many queues can wait for the same number, because all subjects that have no
/// number of their own yet share 0.
const QUEUES_PER_TURN: usize = 32;

/// Identifies a queue of waiting senders by what they send on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flow {
    Subject(PeerKey, Arc<str>),
    /// Tasks that wait to open a stream on a subject.
    Opening(PeerKey, Arc<str>),
    Stream(Key),
}

/// The credit event that a queue waits for: a peer and a subject number. `None` matches any number.
type Signal = (PeerKey, Option<u16>);

#[derive(Default)]
struct Queue {
    /// The waiting tasks in order of arrival (by ticket number), each with its wake-up token while
    /// it sleeps.
    tasks: BTreeMap<u64, Option<u64>>,
    is_blocked: bool,
    limit: Limit,
    /// How many tasks have been allowed to send since the engine last refused a message, or since a
    /// woken task had to sleep again. The next wake-up resumes this many tasks at once.
    served: usize,
    /// This queue's key in `Senders::signals`, while it waits for a credit event.
    signal: Option<(Signal, u64)>,
}

/// All waiting senders of an engine. Methods return the tokens of the tasks to resume.
#[derive(Default)]
pub(crate) struct Senders {
    queues: BTreeMap<Flow, Queue>,
    signals: BTreeMap<(Signal, u64), Flow>,
    /// Credit events that concern more queues than `QUEUES_PER_TURN`. The remaining queues are
    /// woken in the next loop iteration.
    backlog: BTreeSet<Signal>,
    refusals: u64,
    tasks: usize,
}

impl Senders {
    /// Whether a new message must wait behind the tasks that are already queued for its subject or
    /// stream. That holds only until one of them has been allowed to send. From then until the
    /// engine next refuses a message, any task may send, or busy ones would sleep for every
    /// message.
    #[inline]
    pub(crate) fn must_queue(&self, flow: impl FnOnce() -> Flow) -> bool {
        let is_reserved = |queue: &Queue| queue.served == 0 && !queue.tasks.is_empty();
        self.tasks > 0 && self.queues.get(&flow()).is_some_and(is_reserved)
    }

    /// Marks a subject's or stream's queue of senders as blocked after the engine has refused a
    /// message, and records which credit event it waits for.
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

    /// Returns the flow-control limit that last blocked the senders on a subject or stream.
    pub(crate) fn limit(&self, flow: &Flow) -> Limit {
        self.queues
            .get(flow)
            .map(|queue| queue.limit)
            .unwrap_or_default()
    }

    /// Whether the tasks that open a stream are blocked until the application ends another.
    pub(crate) fn awaits_stream_end(&self, flow: &Flow) -> bool {
        let blocked = self.queues.get(flow).filter(|queue| queue.is_blocked);
        blocked.is_some_and(|queue| matches!(queue.limit, Limit::Calls | Limit::Openings))
    }

    /// Whether a task may try to send now: its subject or stream is not blocked, and no task is
    /// ahead of it in the queue. `ticket` is its place there, or `None` if it has not queued yet.
    pub(crate) fn take_turn(&mut self, flow: &Flow, ticket: Option<u64>) -> bool {
        let Some(queue) = self.queues.get_mut(flow) else {
            return true;
        };
        let is_next = !queue.is_blocked && queue.tasks.keys().next().copied() == ticket;
        queue.served += usize::from(is_next);
        is_next
    }

    /// Records that the task at place `ticket` in a queue of senders is sleeping, and that `token`
    /// wakes it.
    pub(crate) fn sleep(&mut self, flow: &Flow, ticket: u64, token: u64) {
        if let Some(queue) = self.queues.get_mut(flow) {
            match queue.tasks.insert(ticket, Some(token)) {
                None => self.tasks += 1,
                // This task was woken but could not send, so wake fewer tasks next time. That
                // happens because Trio runs woken tasks in any order, and because the first in the
                // queue may have had to yield to the event loop.
                Some(_) => queue.served = queue.served.min(1),
            }
        }
    }

    /// Removes a task that has sent its message or given up. Returns the tokens of the tasks to
    /// wake next.
    pub(crate) fn remove(&mut self, flow: &Flow, ticket: u64) -> Vec<u64> {
        let Some(queue) = self.queues.get_mut(flow) else {
            return Vec::new();
        };
        self.tasks -= usize::from(queue.tasks.remove(&ticket).is_some());
        // If the removed task was first in the queue, wake the next one: its message may fit the
        // available credit even if this task's did not.
        let next = queue.tasks.keys().next();
        match next.map_or(!queue.is_blocked, |next| *next > ticket) {
            true => self.release(flow),
            false => Vec::new(),
        }
    }

    /// Marks a subject's or stream's queue of senders as unblocked, and returns the tokens of the
    /// tasks to wake.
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

    /// Removes the queue of a subject or stream on which nothing can be sent any more. Returns the
    /// tokens of all its tasks, whose next attempts fail.
    pub(crate) fn close(&mut self, flow: &Flow) -> Vec<u64> {
        let Some(queue) = self.queues.remove(flow) else {
            return Vec::new();
        };
        if let Some(key) = queue.signal {
            self.signals.remove(&key);
        }
        self.tasks -= queue.tasks.len();
        queue.tasks.into_values().flatten().collect()
    }

    /// Like [`close`](Senders::close), for all subjects of a peer.
    pub(crate) fn close_peer(&mut self, peer: PeerKey) -> Vec<u64> {
        let is_own = |flow: &&Flow| matches!(flow, Flow::Subject(of, _) | Flow::Opening(of, _) if *of == peer);
        let firsts = [Flow::Subject, Flow::Opening].map(|kind| kind(peer, "".into()));
        let own = |first| {
            self.queues
                .range(first..)
                .map(|(flow, _)| flow)
                .take_while(is_own)
        };
        let flows: Vec<Flow> = firsts.iter().flat_map(own).cloned().collect();
        flows.iter().flat_map(|flow| self.close(flow)).collect()
    }

    /// Returns the token of the task at place `ticket` in a queue, if it sleeps.
    pub(crate) fn take_token(&mut self, flow: &Flow, ticket: u64) -> Option<u64> {
        self.queues.get_mut(flow)?.tasks.get_mut(&ticket)?.take()
    }

    /// Unblocks all subjects of a peer whose connection has changed, and returns the tokens of the
    /// tasks to wake.
    pub(crate) fn release_peer(&mut self, peer: PeerKey) -> Vec<u64> {
        self.release_between((peer, None), (peer, Some(u16::MAX)), usize::MAX)
    }

    /// Unblocks the senders that wait for credit on a peer's subject, and returns the tokens of the
    /// tasks to wake.
    pub(crate) fn release_subject(&mut self, peer: PeerKey, number: u16) -> Vec<u64> {
        let mut tokens = self.release_between((peer, None), (peer, None), usize::MAX);
        tokens.extend(self.release_some((peer, Some(number))));
        tokens
    }

    /// Unblocks the queues of senders that got credit earlier but exceeded `QUEUES_PER_TURN`, and
    /// returns the tokens of the tasks to wake.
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
