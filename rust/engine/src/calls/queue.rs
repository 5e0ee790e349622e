//! The bounded queue of calls for one peer.

use std::collections::{BTreeMap, BTreeSet};

use ztransport_proto::flow_control::LONG_WAIT_MS;
use ztransport_proto::time::Time;

use super::callers::CallerQueues;
use super::forwarding::Forwarded;
use super::subjects::SubjectQueues;
use super::{Call, Unsent};
use crate::connections::Connections;
use crate::error::Refusal;
use crate::keys::{CallKey, PeerKey};
use crate::limits::ConnectionLimits;
use crate::os::{Os, Owner};

/// The calls to one peer that wait for a connection or for credit.
#[derive(Default)]
pub(super) struct Queue {
    /// The keys of the queued calls, including stale keys of calls that have since ended.
    pub(super) calls: CallerQueues<CallKey>,
    /// Forwarded one-way messages. Their senders' flow-control windows bound this queue.
    pub(super) messages: SubjectQueues<Forwarded>,
    /// Each call's deadline, and its `Unsent::give_up_at`.
    pub(super) deadlines: BTreeSet<(Time, CallKey)>,
    /// The time at which each call is due to be reported with `PeerEvent::LongWait`.
    pub(super) long_waits: BTreeSet<(Time, CallKey)>,
    /// The earliest timer that is scheduled for `deadlines` or `long_waits`.
    timer_at: Option<Time>,
    /// The number of queued calls, and their payload bytes.
    pub(super) all: (usize, usize),
    /// The number and bytes of the calls that count against `pending_calls_max` and
    /// `pending_bytes_max`. Of requests submitted together as a batch, only the first counts.
    limited: (usize, usize),
    /// The number and bytes of the forwarded calls, by caller id.
    forwarded: BTreeMap<u64, (usize, usize)>,
    pub(super) stale: usize,
}

impl Queue {
    /// Checks that a call of `bytes` bytes fits into the queue. If the call is forwarded, the calls
    /// already queued from the same connection count twice, so that one connection always leaves as
    /// much capacity to the others as it uses.
    pub(super) fn check(
        &self,
        limits: &ConnectionLimits,
        caller_id: u64,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let own = self.forwarded.get(&caller_id).copied().unwrap_or_default();
        if own.0 + self.limited.0 >= limits.pending_calls_max {
            return Err(Refusal::Limit("pending_calls_max"));
        }
        if own.1 + self.limited.1 + bytes > limits.pending_bytes_max {
            return Err(Refusal::Limit("pending_bytes_max"));
        }
        Ok(())
    }

    /// Schedules a timer for the earliest deadline or `PeerEvent::LongWait` warning of a queued
    /// call, unless an earlier timer is pending.
    pub(super) fn schedule<O: Os>(&mut self, connections: &mut Connections<O>, peer: PeerKey) {
        let next = self
            .deadlines
            .first()
            .into_iter()
            .chain(self.long_waits.first())
            .min();
        let timer_at = self
            .timer_at
            .filter(|timer_at| *timer_at > connections.reactor.now());
        if let Some(&(at, _)) = next
            && timer_at.is_none_or(|timer_at| timer_at > at)
        {
            self.timer_at = Some(at);
            connections.reactor.schedule(at, Owner::Peer(peer));
        }
    }

    /// Queues a call, and schedules its deadline and its `PeerEvent::LongWait` warning.
    pub(super) fn push<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        peer: PeerKey,
        key: CallKey,
        caller_id: u64,
        deadline: Option<Time>,
        unsent: &mut Unsent,
    ) {
        self.count(caller_id, unsent.body.len(), unsent.is_batched);
        self.calls.push(caller_id, &unsent.subject, key);
        unsent.long_wait_at = connections.reactor.now().after_millis(LONG_WAIT_MS);
        self.long_waits.insert((unsent.long_wait_at, key));
        self.deadlines.extend(deadline.map(|at| (at, key)));
        self.schedule(connections, peer);
    }

    fn count(&mut self, caller_id: u64, bytes: usize, is_batched: bool) {
        self.all = (self.all.0 + 1, self.all.1 + bytes);
        if !is_batched {
            self.limited = (self.limited.0 + 1, self.limited.1 + bytes);
        }
        if caller_id > 0 {
            let own = self.forwarded.entry(caller_id).or_default();
            *own = (own.0 + 1, own.1 + bytes);
        }
    }

    /// Removes a call from the queue's counts and timers. Its key stays in `calls`, where it is
    /// skipped or swept out later.
    pub(super) fn forget(&mut self, key: CallKey, call: &Call, unsent: &Unsent) {
        let (caller_id, bytes) = (call.caller.id(), unsent.body.len());
        self.all = (self.all.0 - 1, self.all.1 - bytes);
        if !unsent.is_batched {
            self.limited = (self.limited.0 - 1, self.limited.1 - bytes);
        }
        if let Some(own) = self.forwarded.get_mut(&caller_id) {
            *own = (own.0 - 1, own.1 - bytes);
            if own.0 == 0 {
                self.forwarded.remove(&caller_id);
            }
        }
        self.long_waits.remove(&(unsent.long_wait_at, key));
        for at in call.deadline.into_iter().chain(unsent.give_up_at) {
            self.deadlines.remove(&(at, key));
        }
    }
}
