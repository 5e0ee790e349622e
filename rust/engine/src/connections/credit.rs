//! Returns the flow-control credit for one-way messages to their senders.
//!
//! A message that waits to be forwarded normally keeps its credit, which bounds that queue. One
//! that the application has released before forwarding it has none to keep. Such messages form a
//! *backlog*, and while that is too large, the sender's further credit is withheld.

use super::Connections;
use crate::keys::ConnectionKey;
use crate::os::Os;

/// The backlog of one sender and subject beyond which credit is withheld. It is large, because a
/// program may send a burst before it reads what is forwarded back to it.
const BACKLOG_BYTES_MAX: u64 = 64 << 20;

/// The bytes that each message counts in addition to its size, so that empty ones count too.
const MESSAGE_OVERHEAD_BYTES: u64 = 64;

#[derive(Default)]
pub(super) struct Backlog {
    bytes: u64,
    /// The count and bytes of the messages whose credit is withheld.
    withheld: (u32, u64),
}

impl<O: Os> Connections<O> {
    /// Returns credit for consumed messages, or withholds it while the backlog is too large.
    pub(crate) fn release(&mut self, from: ConnectionKey, subject: u16, count: u32, bytes: u64) {
        if let Some(backlog) = self.backlogs.get_mut(&(from, subject))
            && backlog.bytes > BACKLOG_BYTES_MAX
        {
            backlog.withheld = (backlog.withheld.0 + count, backlog.withheld.1 + bytes);
            return;
        }
        // A sender that has disconnected needs no credit.
        let _ = self.command(from, |codec, _| {
            codec.release_subject(subject, count, bytes);
            Ok(())
        });
    }

    /// Counts a message that waits to be forwarded, and whose credit was released before.
    pub(crate) fn add_to_backlog(&mut self, from: ConnectionKey, subject: u16, bytes: u64) {
        self.backlogs.entry((from, subject)).or_default().bytes += bytes + MESSAGE_OVERHEAD_BYTES;
    }

    /// Undoes [`add_to_backlog`](Self::add_to_backlog), and returns withheld credit if the backlog
    /// is small enough now.
    pub(crate) fn remove_from_backlog(&mut self, from: ConnectionKey, subject: u16, bytes: u64) {
        let backlog = self.backlogs.entry((from, subject)).or_default();
        backlog.bytes -= bytes + MESSAGE_OVERHEAD_BYTES;
        let (count, bytes) = std::mem::take(&mut backlog.withheld);
        if backlog.bytes == 0 {
            self.backlogs.remove(&(from, subject));
        }
        if (count, bytes) != (0, 0) {
            self.release(from, subject, count, bytes);
        }
    }
}
