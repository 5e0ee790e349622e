//! The queue of peer and node events that wait for the application.
//!
//! The last event of a peer or connection carries its user data, which the application may look up
//! until that event is delivered. Closing a node queues such events for all its connections at
//! once, so they are indexed.

use std::collections::{BTreeMap, VecDeque};

use crate::batch::PeerEvent;
use crate::keys::{ConnectionKey, NodeKey, PeerKey};
use crate::value::Value;

/// A peer or connection that has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Former {
    Peer(PeerKey),
    Connection(ConnectionKey),
}

#[derive(Default)]
pub(crate) struct Events {
    queue: VecDeque<(PeerKey, NodeKey, PeerEvent)>,
    /// The number of events that have left the queue.
    delivered: usize,
    /// The position of each event with user data, counted from the first event ever queued.
    positions: BTreeMap<Former, usize>,
}

impl Events {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn push(&mut self, peer: PeerKey, node: NodeKey, mut event: PeerEvent) {
        if let Some(owner) = owner_of_value(peer, &mut event) {
            let position = self.delivered.wrapping_add(self.queue.len());
            self.positions.insert(owner, position);
        }
        self.queue.push_back((peer, node, event));
    }

    /// Returns the peer and node of the oldest event.
    #[inline]
    pub(crate) fn next_origin(&self) -> Option<(PeerKey, NodeKey)> {
        self.queue.front().map(|(peer, node, _)| (*peer, *node))
    }

    pub(crate) fn pop(&mut self) -> Option<PeerEvent> {
        let (peer, _, mut event) = self.queue.pop_front()?;
        self.delivered = self.delivered.wrapping_add(1);
        if let Some(owner) = owner_of_value(peer, &mut event) {
            self.positions.remove(&owner);
        }
        Some(event)
    }

    /// Returns the user data of a peer or connection whose last event is still queued.
    pub(crate) fn value_of(&mut self, owner: Former) -> Option<&mut Value> {
        let index = self.positions.get(&owner)?.wrapping_sub(self.delivered);
        self.queue.get_mut(index)?.2.value()
    }

    /// Empties the queue, and returns the user data of its events.
    pub(super) fn take_values(&mut self) -> impl Iterator<Item = Value> + use<> {
        let events = std::mem::take(self).queue.into_iter();
        events.filter_map(|(_, _, mut event)| event.value().map(std::mem::take))
    }
}

fn owner_of_value(peer: PeerKey, event: &mut PeerEvent) -> Option<Former> {
    match event {
        PeerEvent::Ended { connection, .. } => Some(Former::Connection(*connection)),
        _ => event.value().map(|_| Former::Peer(peer)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::down;

    #[test]
    fn user_data_is_found_until_the_last_event_of_its_owner_is_delivered() {
        let mut events = Events::default();
        let peers = [1, 2, 3].map(|serial| PeerKey { slot: 0, serial });
        for peer in peers {
            let mut last = down(None);
            *last.value().unwrap().get_or_default::<u32>().unwrap() = peer.serial;
            events.push(peer, NodeKey::default(), PeerEvent::GoingAway);
            events.push(peer, NodeKey::default(), last);
        }
        for peer in peers {
            events.pop();
            let value = events.value_of(Former::Peer(peer)).unwrap();
            assert_eq!(value.get_mut::<u32>().copied(), Some(peer.serial));
            events.pop();
            assert!(events.value_of(Former::Peer(peer)).is_none());
        }
        assert!(events.is_empty() && events.positions.is_empty());
    }
}
