//! Tracks whether the application knows the outcome of the messages that it has sent.
//!
//! The application *checks* that outcome when it reads from the stream, or waits for the
//! acknowledgement of all its messages. A stream that it has opened and only sent on is an *upload*,
//! whose block must not end silently with messages unacknowledged (`_core/uploads.py`).

use pyo3::prelude::*;
use pyo3::types::PyWeakrefReference;

use crate::stream::state::{State, StreamCore, StreamError};

impl State {
    /// Whether the application has opened this stream and sent messages whose outcome it does not
    /// know. Until this side has finished, a check by any task counts as knowing it.
    pub(crate) fn is_unconfirmed_upload(&self) -> bool {
        let is_given_up = self.left || matches!(self.failure, Some(StreamError::Closed));
        let (checked_count, is_failure_seen) = match self.finished {
            true => (0, self.has_sender_seen_failure),
            false => (self.upload.checked_count, self.is_failure_raised),
        };
        self.sent > (self.acknowledged.max(self.upload.exempt_count)).max(checked_count)
            && !(self.is_served || is_given_up || is_failure_seen)
    }

    /// Records that the application reads, or waits for all acknowledgements. Returns whether that
    /// is the first time for a finished upload, so that the caller must call
    /// [`StreamCore::note_checking_task`].
    #[inline]
    pub(crate) fn note_check(&mut self) -> bool {
        self.upload.checked_count = self.sent;
        self.finished
            && !std::mem::replace(&mut self.upload.is_checked_since_finish, true)
            && self.is_unconfirmed_upload()
    }
}

impl StreamCore {
    /// Records the current task as the one that has checked a finished upload.
    #[cold]
    pub(crate) fn note_checking_task(&self, py: Python<'_>) {
        let backend = self.engine().backend();
        if backend.as_application_thread().is_none() {
            // No task is recorded in a callback of the event loop, where the lookup fails.
            let task = backend.current_task(py);
            let weak = task.and_then(|task| PyWeakrefReference::new(&task)).ok();
            self.state.lock().upload.checking_task = weak.map(Bound::unbind);
        }
    }
}
