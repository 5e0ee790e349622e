//! Holds back the requests of a peer that does not read its replies, to bound memory (W-59).

use super::Connection;
use crate::event::Event;
use crate::limits::REQUESTS_AT_ONCE;

impl Connection {
    fn has_unread_answers(&self) -> bool {
        self.output.bytes() as u64 > self.settings.limits.shares().answers()
    }

    /// How many events one input may bring, of which so many requests were new.
    #[inline]
    pub(super) fn events_max(&self, requests: u64, events_max: usize) -> usize {
        match requests < REQUESTS_AT_ONCE as u64 {
            true => events_max,
            false => events_max.min(REQUESTS_AT_ONCE),
        }
    }

    /// Whether a request that comes now has to wait.
    #[inline]
    pub(super) fn must_postpone(&self) -> bool {
        self.has_unread_answers() || !self.postponed.is_empty()
    }

    /// Whether requests have waited long enough.
    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        !self.postponed.is_empty() && !self.has_unread_answers()
    }

    pub(super) fn start_postponed(&mut self, events: &mut Vec<Event>) {
        for _ in 0..REQUESTS_AT_ONCE {
            if let Some((id, request)) = self.postponed.pop_first() {
                self.start_request(id, request, events);
            }
        }
    }
}
