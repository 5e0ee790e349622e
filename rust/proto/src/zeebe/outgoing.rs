//! Outgoing requests that await a reply, by wire id.

use std::collections::{BTreeMap, HashMap};

use crate::deadlines::Deadlines;
use crate::fault::Retry;
use crate::limits::ZEEBE_OUTSTANDING_COUNT_MAX;
use crate::time::Time;

#[derive(Clone, Copy, Debug)]
struct Entry {
    token: u64,
    /// The offset of the request's first byte in the connection's output, which shows whether any
    /// of it has been sent.
    position: u64,
}

/// The result of matching a reply to an outgoing request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyMatch {
    /// The reply is for a request that is still awaited. The value is the token that identifies its
    /// caller.
    Waiting(u64),
    /// The reply is for a request that was cancelled or has expired.
    Late,
    /// The reply is for a request of the connection itself, such as a heartbeat.
    Internal,
    /// The reply is for a one-way message.
    OneWay,
    /// The reply matches no request.
    Unknown,
}

/// The table of outgoing requests.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    waiting: HashMap<u64, Entry>,
    last: u64,
    /// The requests without a caller that may still get a reply, and what such a reply counts as.
    unawaited: BTreeMap<u64, ReplyMatch>,
    /// The number of one-way messages that may still get a reply. Most never do, so their ids are
    /// not kept: that many unmatched replies count as theirs.
    one_way: u64,
    deadlines: Deadlines,
}

impl Outgoing {
    /// Registers a request whose caller awaits the reply, and returns its id.
    #[inline]
    pub(super) fn insert(&mut self, token: u64, deadline: Option<Time>, position: u64) -> u64 {
        self.last += 1;
        self.waiting.insert(self.last, Entry { token, position });
        if let Some(deadline) = deadline {
            let waiting = &self.waiting;
            let is_live = |id| waiting.contains_key(&id);
            self.deadlines
                .push(deadline, self.last, waiting.len(), is_live);
        }
        self.last
    }

    /// Allocates the id of a one-way message.
    pub(super) fn next_one_way_id(&mut self) -> u64 {
        self.last += 1;
        self.one_way += 1;
        self.last
    }

    /// Allocates the id of a request of the connection itself.
    pub(super) fn next_internal_id(&mut self, expects_reply: bool) -> u64 {
        self.last += 1;
        if expects_reply {
            self.remember(self.last, ReplyMatch::Internal);
        }
        self.last
    }

    /// Remembers a request without a caller. The peer may never reply, so the oldest one is
    /// forgotten at a limit, and is then matched like a one-way message.
    fn remember(&mut self, id: u64, kind: ReplyMatch) {
        self.unawaited.insert(id, kind);
        if self.unawaited.len() > ZEEBE_OUTSTANDING_COUNT_MAX {
            self.unawaited.pop_first();
            self.one_way += 1;
        }
    }

    /// Whether a caller awaits the reply to request `id`.
    #[inline]
    pub(super) fn is_waiting(&self, id: u64) -> bool {
        self.waiting.contains_key(&id)
    }

    /// Matches a reply to its request, and removes that request.
    #[inline]
    pub(super) fn complete(&mut self, id: u64) -> ReplyMatch {
        if let Some(entry) = self.waiting.remove(&id) {
            return ReplyMatch::Waiting(entry.token);
        }
        if let Some(kind) = self.unawaited.remove(&id) {
            return kind;
        }
        if id == 0 || id > self.last || self.one_way == 0 {
            return ReplyMatch::Unknown;
        }
        self.one_way -= 1;
        ReplyMatch::OneWay
    }

    /// Marks a request as no longer awaited, and returns the token that identifies its caller.
    pub(super) fn abandon(&mut self, id: u64) -> Option<u64> {
        let entry = self.waiting.remove(&id)?;
        self.remember(id, ReplyMatch::Late);
        Some(entry.token)
    }

    /// Marks the next request whose deadline has passed as no longer awaited, and returns its
    /// caller's token.
    pub(super) fn pop_expired(&mut self, now: Time) -> Option<u64> {
        loop {
            let id = self.deadlines.pop_due(now)?;
            if let Some(token) = self.abandon(id) {
                return Some(token);
            }
        }
    }

    /// The earliest time at which a request can expire.
    #[inline]
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.next()
    }

    /// Removes all awaited requests, and returns each caller's token and whether a retry is safe,
    /// in the order of sending. `sent` is the number of output bytes sent: a request at or after
    /// that offset never reached the peer.
    pub(super) fn take_waiting(&mut self, sent: u64) -> Vec<(u64, Retry)> {
        let mut entries: Vec<_> = self.waiting.drain().collect();
        entries.sort_unstable_by_key(|(id, _)| *id);
        let lost = |entry: Entry| (entry.token, Retry::lost(entry.position < sent));
        entries.into_iter().map(|(_, entry)| lost(entry)).collect()
    }

    /// The number of requests whose callers still await a reply.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w_77_replies_are_classified_as_awaited_late_one_way_or_unknown() {
        let mut outgoing = Outgoing::default();
        let (first, second) = (outgoing.insert(10, None, 0), outgoing.insert(20, None, 5));
        let third = outgoing.next_one_way_id();
        assert_eq!((first, second, third), (1, 2, 3));
        assert_eq!(outgoing.complete(2), ReplyMatch::Waiting(20));
        assert_eq!(outgoing.complete(4), ReplyMatch::Unknown);
        assert_eq!(outgoing.complete(0), ReplyMatch::Unknown);
        assert_eq!(outgoing.complete(3), ReplyMatch::OneWay);
        assert_eq!(outgoing.complete(3), ReplyMatch::Unknown);
        assert_eq!((outgoing.abandon(1), outgoing.abandon(1)), (Some(10), None));
        assert_eq!(outgoing.complete(1), ReplyMatch::Late);
        assert_eq!(outgoing.len(), 0);
    }

    #[test]
    fn w_77_an_unsent_request_is_reported_as_not_started() {
        let mut outgoing = Outgoing::default();
        outgoing.insert(10, None, 0);
        outgoing.insert(20, None, 5);
        let lost = [(10, Retry::Unknown), (20, Retry::NotStarted)];
        assert_eq!(outgoing.take_waiting(5), lost);
    }

    #[test]
    fn w_78_only_outstanding_requests_past_their_deadline_expire() {
        let mut outgoing = Outgoing::default();
        for nanos in [30, 10, 20] {
            outgoing.insert(nanos, Some(Time::from_nanos(nanos)), 0);
        }
        outgoing.complete(2);
        assert_eq!(outgoing.pop_expired(Time::from_nanos(20)), Some(20));
        assert_eq!(outgoing.pop_expired(Time::from_nanos(29)), None);
        assert_eq!(outgoing.next_deadline(), Some(Time::from_nanos(30)));
    }
}
