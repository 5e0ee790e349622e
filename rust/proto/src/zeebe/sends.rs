//! Accounts for our one-way messages, which Zeebe's protocol does not confirm (W-79).

/// What is known about the fate of the one-way messages that a connection has sent.
#[derive(Debug, Default)]
pub(super) struct Sends {
    count: u64,
    /// The value of `count` when the send buffer was last empty.
    written: u64,
    last_id: u64,
    /// The highest id that has a reply. The peer reads in order, so it has read all up to that.
    replied_id: u64,
    /// The messages that got a reply, and those among them whose reply was a failure.
    replied: u64,
    failed: u64,
    /// The failures that are not reported yet, and the reason for the last.
    unreported: Option<(u64, String)>,
}

impl Sends {
    #[inline]
    pub(super) fn note_queued(&mut self, id: u64) {
        (self.count, self.last_id) = (self.count + 1, id);
    }

    /// Records that the send buffer is empty.
    #[inline]
    pub(super) fn note_written(&mut self) {
        self.written = self.count;
    }

    /// Records a reply to any of our requests.
    #[inline]
    pub(super) fn note_read_until(&mut self, id: u64) {
        self.replied_id = self.replied_id.max(id);
    }

    /// Records the reply to a one-way message, with its reason if it is a failure.
    pub(super) fn note_reply(&mut self, failure: Option<String>) {
        self.replied += 1;
        if let Some(reason) = failure {
            self.failed += 1;
            let earlier = self.unreported.take().map_or(0, |(count, _)| count);
            self.unreported = Some((earlier + 1, reason));
        }
    }

    #[inline]
    pub(super) fn take_unreported(&mut self) -> Option<(u64, String)> {
        self.unreported.take()
    }

    pub(super) const fn has_unreplied(&self) -> bool {
        self.count > self.replied
    }

    pub(super) const fn failed(&self) -> u64 {
        self.failed
    }

    /// The number of messages that may still be in the send buffer.
    pub(super) const fn unwritten(&self) -> u64 {
        self.count - self.written
    }

    /// An upper bound on the number of messages that the peer has not read.
    pub(super) fn unread(&self) -> u64 {
        let later_ids = self.last_id.saturating_sub(self.replied_id);
        later_ids.min(self.count.saturating_sub(self.replied))
    }
}
