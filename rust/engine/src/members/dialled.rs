//! The connections that a member has dialled for gossip, and the rules for closing them (G-66).

use std::collections::HashMap;
use std::net::SocketAddr;

use ztransport_proto::time::Time;

use crate::keys::PeerKey;

/// A connection is closed after this long without use.
const IDLE_TIMEOUT_MS: u64 = 90_000;
/// The same for a replaced connection whose traffic has moved. Responses may still be on their way.
const REPLACED_IDLE_MS: u64 = 2_000;

/// A connection that was dialled only to carry gossip datagrams.
struct Dialled {
    address: SocketAddr,
    /// Datagrams queued until the connection is established.
    waiting: Vec<Vec<u8>>,
    /// The id of the node that has answered; `None` until the connection is established.
    node_id: Option<String>,
    used: Time,
    /// The last time that it carried a datagram other than a hello. Only those move the receiver's
    /// return path (G-17).
    carried: Option<Time>,
    /// Whether a later connection to the same address has been established.
    is_replaced: bool,
}

/// Connections dialled for gossip, by peer and by address.
#[derive(Default)]
pub(super) struct DialledPeers {
    by_peer: HashMap<PeerKey, Dialled>,
    latest: HashMap<SocketAddr, PeerKey>,
}

impl DialledPeers {
    pub(super) fn len(&self) -> usize {
        self.by_peer.len()
    }

    pub(super) fn peers(&self) -> Vec<PeerKey> {
        self.by_peer.keys().copied().collect()
    }

    /// Returns the peer that was dialled last for an address.
    pub(super) fn latest(&self, address: SocketAddr) -> Option<PeerKey> {
        self.latest.get(&address).copied()
    }

    /// Returns the queue of datagrams for an address, if that is being dialled.
    pub(super) fn queue(&mut self, address: SocketAddr) -> Option<&mut Vec<Vec<u8>>> {
        let dialled = self.by_peer.get_mut(self.latest.get(&address)?)?;
        dialled.node_id.is_none().then_some(&mut dialled.waiting)
    }

    /// Whether any connection is still being dialled.
    pub(super) fn is_dialling(&self) -> bool {
        self.by_peer.values().any(|each| each.node_id.is_none())
    }

    /// Adds a peer that is being dialled for the datagram `first`.
    pub(super) fn insert(&mut self, peer: PeerKey, address: SocketAddr, first: Vec<u8>, now: Time) {
        let dialled = Dialled {
            address,
            waiting: vec![first],
            node_id: None,
            used: now,
            carried: None,
            is_replaced: false,
        };
        self.latest.insert(address, peer);
        self.by_peer.insert(peer, dialled);
    }

    /// Records that a peer has connected, and so replaces the others with its address. Returns the
    /// datagrams that were queued for it.
    pub(super) fn establish(&mut self, peer: PeerKey, node_id: String) -> Vec<Vec<u8>> {
        let Some(dialled) = self.by_peer.get_mut(&peer) else {
            return Vec::new();
        };
        dialled.node_id = Some(node_id);
        let (address, waiting) = (dialled.address, std::mem::take(&mut dialled.waiting));
        for (other, each) in &mut self.by_peer {
            each.is_replaced |= each.address == address && *other != peer;
        }
        waiting
    }

    /// Records that a peer's connection has carried a datagram.
    pub(super) fn touch(&mut self, peer: PeerKey, now: Time, is_hello: bool) {
        if let Some(dialled) = self.by_peer.get_mut(&peer) {
            dialled.used = now;
            dialled.carried = dialled.carried.max((!is_hello).then_some(now));
        }
    }

    /// Forgets a peer. Returns the number of datagrams that were still queued for it.
    pub(super) fn remove(&mut self, peer: PeerKey) -> usize {
        let Some(dialled) = self.by_peer.remove(&peer) else {
            return 0;
        };
        if self.latest(dialled.address) == Some(peer) {
            self.latest.remove(&dialled.address);
        }
        dialled.waiting.len()
    }

    /// Returns the peers that are no longer needed.
    pub(super) fn unneeded(&self, now: Time) -> Vec<PeerKey> {
        let all = self.by_peer.iter();
        let over = all.filter(|(_, each)| each.used.after_millis(self.idle_ms(each)) <= now);
        over.map(|(peer, _)| *peer).collect()
    }

    /// Returns for how long a connection may be unused. A replaced one stays while it is the last
    /// that has carried more than hellos to its node, because that node answers over it.
    fn idle_ms(&self, dialled: &Dialled) -> u64 {
        let has_taken_over =
            |other: &Dialled| other.node_id == dialled.node_id && other.carried > dialled.carried;
        match (dialled.is_replaced, dialled.carried) {
            (true, None) => 0,
            (true, Some(_)) if self.by_peer.values().any(has_taken_over) => REPLACED_IDLE_MS,
            _ => IDLE_TIMEOUT_MS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(serial: u32) -> PeerKey {
        PeerKey { slot: 0, serial }
    }

    fn at(millis: u64) -> Time {
        Time::ZERO.after_millis(millis)
    }

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    /// Returns the peers 1, 2 and so on, which were dialled at one address and reached `nodes`.
    fn redialled(nodes: &[&str]) -> DialledPeers {
        let mut dialled = DialledPeers::default();
        for (serial, node) in (1..).zip(nodes) {
            dialled.insert(key(serial), address(1), vec![], at(0));
            dialled.establish(key(serial), (*node).to_owned());
        }
        dialled
    }

    #[test]
    fn queued_datagrams_are_dequeued_once_or_counted_as_lost_when_their_peer_is_removed() {
        let mut dialled = DialledPeers::default();
        for port in [1, 2] {
            dialled.insert(key(port.into()), address(port), vec![1], at(0));
            dialled.queue(address(port)).unwrap().push(vec![2]);
        }
        assert_eq!(dialled.establish(key(1), "a".to_owned()), [[1], [2]]);
        assert!(dialled.queue(address(1)).is_none());
        assert_eq!([key(1), key(2)].map(|peer| dialled.remove(peer)), [0, 2]);
        assert_eq!((dialled.len(), dialled.latest(address(2))), (0, None));
    }

    #[test]
    fn g_66_a_connection_is_unneeded_after_the_idle_timeout() {
        let mut dialled = redialled(&["a"]);
        dialled.touch(key(1), at(5), true);
        assert!(dialled.unneeded(at(IDLE_TIMEOUT_MS + 4)).is_empty());
        assert_eq!(dialled.unneeded(at(IDLE_TIMEOUT_MS + 5)), [key(1)]);
    }

    #[test]
    fn g_66_a_connection_that_has_carried_only_hellos_is_unneeded_once_its_successor_is_up() {
        let mut dialled = redialled(&["a"]);
        dialled.touch(key(1), at(0), true);
        dialled.insert(key(2), address(1), vec![], at(0));
        assert!(dialled.unneeded(at(0)).is_empty());
        dialled.establish(key(2), "b".to_owned());
        assert_eq!(dialled.unneeded(at(0)), [key(1)]);
    }

    #[test]
    fn g_66_a_replaced_connection_stays_until_the_traffic_to_its_node_has_moved() {
        let mut dialled = redialled(&["a", "b", "a"]);
        dialled.touch(key(1), at(1), false);
        dialled.touch(key(2), at(2), false);
        dialled.touch(key(3), at(3), true);
        assert!(dialled.unneeded(at(IDLE_TIMEOUT_MS)).is_empty());
        dialled.touch(key(3), at(4), false);
        assert!(dialled.unneeded(at(REPLACED_IDLE_MS)).is_empty());
        assert_eq!(dialled.unneeded(at(REPLACED_IDLE_MS + 1)), [key(1)]);
    }
}
