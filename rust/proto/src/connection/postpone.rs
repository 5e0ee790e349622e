//! Holds back the requests of a peer that does not read its replies, to bound memory (W-59).

use super::Connection;
use crate::event::Event;
use crate::limits::REQUEST_BATCH_MAX;

impl Connection {
    /// Whether the peer has left so much output unread that none of its requests may start.
    #[inline]
    #[must_use]
    pub fn has_unread_replies(&self) -> bool {
        self.output.bytes() as u64 > self.settings.limits.shares().replies()
    }

    /// The number of events at which to stop parsing an input that has contained `requests` new
    /// requests so far.
    ///
    /// Parsing stops early after a full batch of requests, so that their replies are queued, and
    /// show whether the peer reads them, before more requests start.
    #[inline]
    pub(super) fn events_max(&self, requests: u64, events_max: usize) -> usize {
        match requests < REQUEST_BATCH_MAX as u64 {
            true => events_max,
            false => events_max.min(REQUEST_BATCH_MAX),
        }
    }

    /// Whether an incoming request must be held back from the application: either the peer has left
    /// too many replies unread, or earlier requests are held back and must start first.
    #[inline]
    pub(super) fn must_postpone(&self) -> bool {
        self.has_unread_replies() || !self.postponed.is_empty()
    }

    /// Whether postponed requests can start, because the peer has read enough replies.
    #[inline]
    pub(super) fn can_start_postponed(&self) -> bool {
        !self.postponed.is_empty() && !self.has_unread_replies()
    }

    pub(super) fn start_postponed(&mut self, events: &mut Vec<Event>) {
        for _ in 0..REQUEST_BATCH_MAX {
            if let Some((id, request)) = self.postponed.pop_first() {
                self.start_request(id, request, events);
            }
        }
    }
}
