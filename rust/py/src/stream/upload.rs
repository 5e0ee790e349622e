//! Tracks whether the application knows the outcome of the messages that it has sent.
//!
//! The application *checks* that outcome when it reads from the stream, or waits for the
//! acknowledgement of all its messages. A stream that it has opened and only sent on is an *upload*,
//! whose block must not end silently with messages unacknowledged, or before its handler
//! (`_core/uploads.py`).

use pyo3::prelude::*;
use pyo3::types::PyWeakrefReference;

use crate::stream::state::{Check, State, StreamCore, StreamError};

impl State {
    /// Whether the application has opened this stream and sent messages whose outcome it does not
    /// know. Until this side has finished, a check by any task counts as knowing it.
    pub(crate) fn is_unconfirmed_upload(&self) -> bool {
        let (checked_count, is_failure_seen) = match self.finished {
            true => (0, self.has_sender_seen_failure),
            false => (self.upload.checked_count, self.is_failure_raised),
        };
        let is_open = self.sent > self.acknowledged.max(checked_count) || self.awaits_handler();
        is_open
            && self.sent > self.upload.exempt_count
            && !(self.is_served || self.is_given_up() || is_failure_seen)
    }

    /// Whether this is a finished upload whose handler has not ended normally.
    ///
    /// Acknowledgements do not confirm such an upload: a handler acknowledges its last message by
    /// asking for the next, and may commit only afterwards. A single message whose response is being
    /// read is a download, and its handler may never end.
    pub(crate) fn awaits_handler(&self) -> bool {
        let is_upload = self.sent > 1 || (self.sent == 1 && self.ledger.taken() == 0);
        self.finished
            && is_upload
            && !(self.is_closed_by_peer() || self.peer_left || self.is_given_up())
    }

    fn is_given_up(&self) -> bool {
        self.left || matches!(self.failure, Some(StreamError::Closed))
    }

    /// Records a check. Returns whether it is the first of its kind for a finished upload, so that
    /// the caller must call [`StreamCore::note_checking_task`].
    #[inline]
    pub(crate) fn note_check(&mut self, check: Check) -> bool {
        self.upload.checked_count = self.sent;
        self.finished
            && !std::mem::replace(&mut self.upload.checker(check).has_checked, true)
            && self.is_unconfirmed_upload()
    }
}

impl StreamCore {
    /// Records the current task as the one that has checked a finished upload.
    #[cold]
    pub(crate) fn note_checking_task(&self, py: Python<'_>, check: Check) {
        let backend = self.engine().backend();
        if backend.as_application_thread().is_none() {
            // No task is recorded in a callback of the event loop, where the lookup fails.
            let task = backend.current_task(py);
            let weak = task.and_then(|task| PyWeakrefReference::new(&task)).ok();
            self.state.lock().upload.checker(check).task = weak.map(Bound::unbind);
        }
    }

    /// Returns the task that `note_checking_task` has recorded, unless it has been collected.
    pub(crate) fn checking_task<'py>(
        &self,
        py: Python<'py>,
        check: Check,
    ) -> Option<Bound<'py, PyAny>> {
        let mut state = self.state.lock();
        state
            .upload
            .checker(check)
            .task
            .as_ref()?
            .bind(py)
            .upgrade()
    }
}
