//! Decides which of a node's connected peers it lists.
//!
//! A *stand-in* is an accepted connection for gossip. The newest one of a remote node is listed
//! while that node has no ordinary peer, because programs wait for their members by counting peers.

use std::collections::HashMap;

use ztransport_engine::PeerKey;

/// The connected peers that have one node id.
#[derive(Default)]
struct Remote {
    ordinary: usize,
    stand_ins: Vec<PeerKey>,
}

impl Remote {
    /// Returns the number of listed peers, and the stand-in if that is the only one.
    fn listed(&self) -> (usize, Option<PeerKey>) {
        match (self.ordinary, self.stand_ins.last()) {
            (0, Some(newest)) => (1, Some(*newest)),
            (count, _) => (count, None),
        }
    }
}

/// A node's connected peers, by node id.
#[derive(Default)]
pub(crate) struct Listing {
    remotes: HashMap<String, Remote>,
    count: usize,
}

impl Listing {
    /// Returns the number of listed peers.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the stand-in that is listed for the node `id`, if there is one.
    pub(crate) fn stand_in(&self, id: &str) -> Option<PeerKey> {
        self.remotes.get(id)?.listed().1
    }

    /// Adds a stand-in or an ordinary peer of the node `id`. Returns whether it is listed.
    pub(crate) fn add(&mut self, id: &str, stand_in: Option<PeerKey>) -> bool {
        self.change(id, |remote| match stand_in {
            Some(peer) => remote.stand_ins.push(peer),
            None => remote.ordinary += 1,
        })
    }

    /// Undoes [`Listing::add`]. Returns whether the peer was listed.
    pub(crate) fn remove(&mut self, id: &str, stand_in: Option<PeerKey>) -> bool {
        self.change(id, |remote| match stand_in {
            Some(peer) => remote.stand_ins.retain(|other| *other != peer),
            None => remote.ordinary -= 1,
        })
    }

    fn change(&mut self, id: &str, change: impl FnOnce(&mut Remote)) -> bool {
        let remote = self.remotes.entry(id.to_owned()).or_default();
        let before = remote.listed();
        change(remote);
        let after = remote.listed();
        self.count = self.count + after.0 - before.0;
        if after.0 == 0 {
            self.remotes.remove(id);
        }
        before != after
    }
}
