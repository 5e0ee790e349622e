//! Forwarded one-way messages whose next hop has ended before they were sent.
//!
//! The application chose that hop from a group of peers, so another one can take such a *stranded*
//! message. It waits here until the application names that peer or gives up. Meanwhile it keeps its
//! sender's credit, and later messages for the group queue behind it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::Calls;
use super::forwarding::{Forward, Forwarded, refused, report_undelivered};
use crate::batch::PeerEvent;
use crate::connections::Connections;
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{ConnectionKey, PeerKey};
use crate::os::Os;
use crate::peers::{Nodes, Peers};

/// How the application has chosen the next hop of a message. The engine only compares the fields.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The number of the group of peers, which is unique within the engine.
    pub group: u32,
    /// The hash of the key that selects one of them.
    pub key: u32,
}

/// A stranded message.
pub(super) struct Entry {
    subject: Arc<str>,
    key: u32,
    /// The hop that the message was meant for, whose backlog it may count against.
    hop: PeerKey,
    message: Forwarded,
    /// When [`Calls::expire_stranded`] first saw the message, in seconds on the application's clock.
    since: Option<f64>,
}

impl Entry {
    pub(super) fn new(subject: Arc<str>, route: Route, hop: PeerKey, message: Forwarded) -> Entry {
        Entry {
            subject,
            key: route.key,
            hop,
            message,
            since: None,
        }
    }
}

/// The stranded messages of one group, of which there is at least one.
pub(super) struct Stranded {
    node: u32,
    cause: Failure,
    entries: VecDeque<Entry>,
}

impl Calls {
    /// Keeps a message for another peer of its group. The first one is reported to the application.
    pub(super) fn strand<O: Os>(
        &mut self,
        nodes: &mut Nodes<O>,
        node: u32,
        group: u32,
        entry: Entry,
        cause: &Failure,
    ) {
        let stranded = self.stranded.entry(group).or_insert_with(|| {
            nodes.push_event(node, entry.hop, PeerEvent::Stranded { group });
            Stranded {
                node,
                cause: cause.clone(),
                entries: VecDeque::new(),
            }
        });
        stranded.entries.push_back(entry);
    }

    /// Like [`Calls::forward_send`], for a message with a route. It is stranded if its next hop has
    /// ended since the application chose that.
    pub(crate) fn forward_routed<O: Os>(
        &mut self,
        (connections, nodes, peers): (&mut Connections<O>, &mut Nodes<O>, &Peers),
        node: u32,
        forward: Forward<'_>,
        credit: (u16, bool),
        route: Route,
    ) -> Result<(), Refusal> {
        if !self.stranded.contains_key(&route.group) {
            match self.forward_send(connections, peers, forward.clone(), credit, Some(route)) {
                Err(Refusal::Draining | Refusal::NoPeer) => {}
                sent => return sent,
            }
        }
        let (subject, hop) = (forward.subject.into(), forward.to);
        let message = Forwarded::keep(connections, forward, credit, Some(route));
        let entry = Entry::new(subject, route, hop, message);
        let text = "the peer accepts no more messages";
        let cause = Failure::new(FailureKind::ShuttingDown, text);
        self.strand(nodes, node, route.group, entry, &cause);
        Ok(())
    }

    /// Returns the keys of a group's stranded messages.
    pub(crate) fn stranded_keys(&self, group: u32) -> BTreeSet<u32> {
        let stranded = self.stranded.get(&group).into_iter();
        let entries = stranded.flat_map(|stranded| &stranded.entries);
        entries.map(|entry| entry.key).collect()
    }

    /// Returns the groups of a node that have stranded messages.
    pub(crate) fn stranded_groups(&self, node: u32) -> impl Iterator<Item = u32> {
        let groups = self.stranded.iter();
        groups.filter_map(move |(group, stranded)| (stranded.node == node).then_some(*group))
    }

    pub(super) fn stranded_bytes(&self, from: ConnectionKey) -> usize {
        let entries = self.stranded.values().flat_map(|group| &group.entries);
        entries.map(|entry| entry.message.bytes_from(from)).sum()
    }

    /// Forwards each stranded message of a group to the peer that `choose` returns for its key. A
    /// message stays if there is none, or that peer has ended too.
    pub(crate) fn reroute<O: Os>(
        &mut self,
        (connections, nodes, peers): (&mut Connections<O>, &mut Nodes<O>, &Peers),
        group: u32,
        choose: impl Fn(u32) -> Option<PeerKey>,
    ) {
        let Some(mut stranded) = self.stranded.remove(&group) else {
            return;
        };
        stranded.entries.retain(|entry| {
            let (subject, message) = (&entry.subject, &entry.message);
            let Some(to) = choose(entry.key) else {
                return true;
            };
            match self.forward_again(connections, peers, to, subject, message) {
                Err(Refusal::Draining | Refusal::NoPeer) => return true,
                Ok(()) => message.remove_from_backlog(connections, entry.hop),
                Err(refusal) => {
                    message.release(connections, entry.hop);
                    report_undelivered(nodes, stranded.node, to, subject, 1, &refused(&refusal));
                }
            }
            false
        });
        if !stranded.entries.is_empty() {
            self.stranded.insert(group, stranded);
        }
    }

    /// Drops the stranded messages of a group that have waited for `seconds` at the time `now`. A
    /// message's wait begins with the first call that sees the message.
    pub(crate) fn expire_stranded<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        group: u32,
        now: f64,
        seconds: f64,
    ) {
        let Some(mut stranded) = self.stranded.remove(&group) else {
            return;
        };
        let mut due = 0;
        for entry in &mut stranded.entries {
            due += usize::from(*entry.since.get_or_insert(now) + seconds <= now);
        }
        let waiting = stranded.entries.split_off(due);
        let expired = std::mem::replace(&mut stranded.entries, waiting);
        drop_entries(connections, nodes, stranded.node, &stranded.cause, expired);
        if !stranded.entries.is_empty() {
            self.stranded.insert(group, stranded);
        }
    }

    /// Drops all stranded messages of a group.
    pub(crate) fn drop_stranded<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        group: u32,
    ) {
        if let Some(all) = self.stranded.remove(&group) {
            drop_entries(connections, nodes, all.node, &all.cause, all.entries);
        }
    }
}

/// Counts and reports the loss of stranded messages, and returns their credit.
fn drop_entries<O: Os>(
    connections: &mut Connections<O>,
    nodes: &mut Nodes<O>,
    node: u32,
    cause: &Failure,
    mut entries: VecDeque<Entry>,
) {
    for run in entries
        .make_contiguous()
        .chunk_by(|a, b| a.subject == b.subject)
    {
        let (first, count) = (&run[0], run.len() as u64);
        report_undelivered(nodes, node, first.hop, &first.subject, count, cause);
        for entry in run {
            entry.message.release(connections, entry.hop);
        }
    }
}
