//! The connections of a measurement, which are established before it begins.

use std::collections::HashMap;

use ztransport_engine::{Batch, Engine, PeerEvent, PeerKey};

use crate::event_loop::EventLoop;
use crate::names;
use crate::pattern::Negotiated;
use crate::spec::Target;

/// Maximum number of connections that are dialled at once, so that they do not overflow the
/// server's accept queue.
pub(crate) const DIALS_AT_ONCE_MAX: usize = 64;

/// A set of connections, addressed by index, and whether each still accepts new operations.
pub(crate) struct Connections {
    peers: Vec<PeerKey>,
    open: Vec<bool>,
    numbers: HashMap<PeerKey, u32>,
    open_count: usize,
    pub(crate) negotiated: Option<Negotiated>,
}

impl Connections {
    /// Dials `count` connections and waits until all of them are up.
    pub(crate) fn dial(
        event_loop: &mut EventLoop,
        target: &Target,
        count: usize,
    ) -> Result<Connections, String> {
        let mut connections = Connections {
            peers: Vec::with_capacity(count),
            open: vec![true; count],
            numbers: HashMap::with_capacity(count),
            open_count: count,
            negotiated: None,
        };
        while connections.peers.len() < count {
            let batch_size = DIALS_AT_ONCE_MAX.min(count - connections.peers.len());
            connections.dial_batch(event_loop, target, batch_size)?;
        }
        let first = event_loop.engine.peer_info(connections.peers[0]);
        connections.negotiated = first.as_ref().and_then(Negotiated::of);
        Ok(connections)
    }

    fn dial_batch(
        &mut self,
        event_loop: &mut EventLoop,
        target: &Target,
        count: usize,
    ) -> Result<(), String> {
        for _ in 0..count {
            let peer = target.dial(&mut event_loop.engine, event_loop.node, self.peers.len());
            let peer = peer.map_err(|error| error.to_string())?;
            self.numbers.insert(peer, self.peers.len() as u32);
            self.peers.push(peer);
        }
        let mut missing = count;
        let mut failure = None;
        while missing > 0 {
            let again = event_loop.poll(&mut |engine, batch| {
                missing -= newly_up(engine, batch, target, &mut failure);
            })?;
            event_loop.engine.flush();
            failure.take().map_or(Ok(()), Err)?;
            if missing > 0 && !again {
                event_loop.wait(None)?;
            }
        }
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        self.peers.len()
    }

    pub(crate) fn peer(&self, number: u32) -> PeerKey {
        self.peers[number as usize]
    }

    /// The index of the connection to `peer`, if it is in this set.
    pub(crate) fn number(&self, peer: PeerKey) -> Option<u32> {
        self.numbers.get(&peer).copied()
    }

    pub(crate) fn is_open(&self, number: u32) -> bool {
        self.open[number as usize]
    }

    pub(crate) fn is_any_open(&self) -> bool {
        self.open_count > 0
    }

    /// Stops new operations on a connection. Returns whether it was still open.
    pub(crate) fn close(&mut self, number: u32) -> bool {
        let was_open = std::mem::replace(&mut self.open[number as usize], false);
        self.open_count -= usize::from(was_open);
        was_open
    }
}

/// Counts the `Up` events in `batch`, and stores any connection error in `failure`.
fn newly_up(
    engine: &mut Engine,
    batch: &Batch,
    target: &Target,
    failure: &mut Option<String>,
) -> usize {
    let mut up = 0;
    for peer_event in &batch.peer_events {
        match peer_event {
            PeerEvent::Up => up += 1,
            PeerEvent::Resolve { .. } => engine.resolved(batch.peer, Ok(target.addresses.clone())),
            PeerEvent::ConnectFailed { error, .. } => {
                *failure = Some(format!("{}: {error}", names::failure(error.kind())));
            }
            PeerEvent::Down { error, .. } => {
                let why = error
                    .as_ref()
                    .map_or_else(String::new, |error| format!(": {error}"));
                *failure = Some(format!("ConnectionLost: a connection ended at once{why}"));
            }
            _ => {}
        }
    }
    up
}
