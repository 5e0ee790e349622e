//! Forwarded one-way messages that have no next hop: it has ended, or none was connected.
//!
//! The application chooses that hop from a group of peers, so any of them can take such a *stranded*
//! message. It waits here until the application names that peer or gives up. Meanwhile it keeps its
//! sender's credit, and later messages for the group queue behind it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::Calls;
use super::forwarding::{Forward, Forwarded, Route, refused, report_undelivered};
use super::subjects::SubjectQueues;
use crate::batch::PeerEvent;
use crate::connections::Connections;
use crate::error::{Failure, FailureKind, Refusal};
use crate::keys::{ConnectionKey, PeerKey};
use crate::os::Os;
use crate::peers::{Nodes, Peers};

/// A stranded message.
struct Entry {
    subject: Arc<str>,
    key: u32,
    /// The hop that the message was meant for, whose backlog it may count against.
    hop: PeerKey,
    message: Forwarded,
    /// When [`Calls::expire_stranded`] first saw the message, in seconds on the application's clock.
    since: Option<f64>,
}

impl Entry {
    fn new(subject: Arc<str>, route: Route, hop: PeerKey, message: Forwarded) -> Entry {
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
    fn strand<O: Os>(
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

    /// Ends the messages queued for a peer that will never take them. Those with a route are
    /// stranded. The others are counted and reported as lost, and their senders get the credit back.
    pub(super) fn end_undelivered<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        node: u32,
        to: PeerKey,
        messages: SubjectQueues<Forwarded>,
        failure: &Failure,
    ) {
        for (subject, queue) in messages.into_queues() {
            let mut lost = 0;
            for message in queue {
                if let Some(route) = message.route {
                    let entry = Entry::new(Arc::clone(&subject), route, to, message);
                    self.strand(nodes, node, route.group, entry, failure);
                } else {
                    message.release(connections, to);
                    lost += 1;
                }
            }
            if lost > 0 {
                report_undelivered(nodes, node, to, &subject, lost, failure);
            }
        }
    }

    /// Like [`Calls::forward_send`], for a message with a route. It is stranded if its next hop has
    /// ended, or is the default key, which no peer has.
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
        let text = "no peer of the group accepts messages";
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

    /// Returns the bytes of the requests and messages from `from` that have yet to be forwarded.
    pub(crate) fn forwarded_bytes(&self, from: ConnectionKey) -> usize {
        let entries = self.stranded.values().flat_map(|group| &group.entries);
        let stranded = entries.map(|entry| entry.message.bytes_from(from));
        self.queued_bytes_from(from) + stranded.sum::<usize>()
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
