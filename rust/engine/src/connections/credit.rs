//! Returns the flow-control credit for one-way messages to their senders.
//!
//! A message that waits to be forwarded normally keeps its credit, which bounds that queue. One
//! that the application has released before forwarding it has none to keep. Such messages form the
//! *backlog* of their next hop. While that is too large, each flow that adds to it gets no further
//! credit.

use std::collections::{BTreeMap, BTreeSet};

use super::Connections;
use crate::keys::{ConnectionKey, PeerKey};
use crate::os::Os;

/// The backlog of one next hop beyond which credit is withheld. It is large, because a program may
/// send a burst before it reads what is forwarded back to it.
const BACKLOG_BYTES_MAX: u64 = 64 << 20;

/// The bytes that each message counts in addition to its size, so that empty ones count too.
const MESSAGE_OVERHEAD_BYTES: u64 = 64;

/// A sender's connection, and a subject's number on it.
type Flow = (ConnectionKey, u16);

#[derive(Default)]
pub(super) struct Backlogs {
    by_hop: BTreeMap<PeerKey, Backlog>,
    withheld: BTreeMap<Flow, Withheld>,
}

#[derive(Default)]
struct Backlog {
    bytes: u64,
    /// The flows that have added to this backlog while it was too large.
    throttled: BTreeSet<Flow>,
}

/// The credit of a throttled flow.
#[derive(Default)]
struct Withheld {
    /// The number of backlogs that throttle the flow.
    hops: usize,
    count: u32,
    bytes: u64,
}

impl<O: Os> Connections<O> {
    /// Returns credit for consumed messages, or withholds it while their flow is throttled.
    pub(crate) fn release(&mut self, from: ConnectionKey, subject: u16, count: u32, bytes: u64) {
        if let Some(withheld) = self.backlogs.withheld.get_mut(&(from, subject)) {
            withheld.count += count;
            withheld.bytes += bytes;
            return;
        }
        // A sender that has disconnected needs no credit.
        let _ = self.command(from, |codec, _| {
            codec.release_subject(subject, count, bytes);
            Ok(())
        });
    }

    /// Counts a message that waits to be forwarded to `hop`, and whose credit was released before.
    pub(crate) fn add_to_backlog(&mut self, hop: PeerKey, flow: Flow, bytes: u64) {
        let backlog = self.backlogs.by_hop.entry(hop).or_default();
        backlog.bytes += bytes + MESSAGE_OVERHEAD_BYTES;
        if backlog.bytes > BACKLOG_BYTES_MAX && backlog.throttled.insert(flow) {
            self.backlogs.withheld.entry(flow).or_default().hops += 1;
        }
    }

    /// Undoes [`add_to_backlog`](Self::add_to_backlog), and returns withheld credit if the backlog
    /// is small enough now.
    pub(crate) fn remove_from_backlog(&mut self, hop: PeerKey, bytes: u64) {
        let backlog = self.backlogs.by_hop.entry(hop).or_default();
        backlog.bytes -= bytes + MESSAGE_OVERHEAD_BYTES;
        if backlog.bytes > BACKLOG_BYTES_MAX {
            return;
        }
        let throttled = std::mem::take(&mut backlog.throttled);
        if backlog.bytes == 0 {
            self.backlogs.by_hop.remove(&hop);
        }
        throttled.into_iter().for_each(|flow| self.unthrottle(flow));
    }

    fn unthrottle(&mut self, flow: Flow) {
        let Some(mut withheld) = self.backlogs.withheld.remove(&flow) else {
            return;
        };
        withheld.hops -= 1;
        if withheld.hops > 0 {
            self.backlogs.withheld.insert(flow, withheld);
        } else if withheld.count > 0 {
            self.release(flow.0, flow.1, withheld.count, withheld.bytes);
        }
    }
}
