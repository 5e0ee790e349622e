//! Returns the flow-control credit for one-way messages to their senders.

use std::collections::btree_map::Entry;

use super::Connections;
use crate::keys::ConnectionKey;
use crate::os::Os;

impl<O: Os> Connections<O> {
    /// Returns credit for consumed messages, less any that [`withhold`](Self::withhold) has kept
    /// back.
    pub(crate) fn release(&mut self, from: ConnectionKey, subject: u16, count: u32, bytes: u64) {
        let mut kept = (0, 0);
        if let Entry::Occupied(mut entry) = self.withheld.entry((from, subject)) {
            let owed = entry.get_mut();
            kept = (count.min(owed.0), bytes.min(owed.1));
            *owed = (owed.0 - kept.0, owed.1 - kept.1);
            if *owed == (0, 0) {
                entry.remove();
            }
        }
        // A sender that has disconnected needs no credit.
        let _ = self.command(from, |codec, _| {
            codec.release_subject(subject, count - kept.0, bytes - kept.1);
            Ok(())
        });
    }

    /// Keeps back one message's credit from the next releases. One further
    /// [`release`](Self::release) of that message must follow.
    pub(crate) fn withhold(&mut self, from: ConnectionKey, subject: u16, bytes: u64) {
        let owed = self.withheld.entry((from, subject)).or_default();
        *owed = (owed.0 + 1, owed.1 + bytes);
    }
}
