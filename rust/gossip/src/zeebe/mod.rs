//! The membership protocol of Zeebe 8.5: SWIM over cluster messaging requests, and gossip by
//! datagram.
//!
//! A [`Node`] is driven like the one in `swim`: datagrams, requests, replies, commands and time go
//! in; datagrams, requests, events and a deadline come out. docs/protocol/zeebe.md lists the
//! differences from Zeebe's implementation.

mod event;
mod gossip;
mod leave;
mod merge;
mod probe;
mod request;
pub mod settings;
mod statistics;
mod sync;
mod tombstones;

use std::collections::{BTreeMap, VecDeque};

use crate::error::Misuse;
use crate::kryo::{HostPort, MemberState, Record, Release, preamble};
use crate::limits::NAME_BYTES_MAX;
use crate::random::Random;
use crate::time::Time;

use event::PendingEvents;
use gossip::Rumour;
use request::Pending;
use settings::SEEDS_MAX;
use sync::SyncSchedule;
use tombstones::Tombstones;

pub use event::Event;
pub use request::{Refused, Request, Response};
pub use settings::Settings;
pub use statistics::Statistics;

/// The request subject of a direct probe.
pub const PROBE: &str = "atomix-membership-probe";
/// The request subject of an indirect probe: the receiver probes a third member.
pub const PROBE_REQUEST: &str = "atomix-membership-probe-request";
/// The request subject that fetches the receiver's full view.
pub const SYNC: &str = "atomix-membership-sync";
/// The subject of gossip datagrams.
pub const GOSSIP: &str = "atomix-membership-gossip";

/// The identity with which a member starts, and the addresses through which it joins.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The cluster's name, which must match Zeebe's `cluster.clusterName`.
    pub cluster: String,
    /// The member's id, 1 to 255 bytes. A Zeebe broker uses its node number.
    pub id: String,
    /// The address at which the member receives TCP requests and UDP datagrams.
    pub address: HostPort,
    /// The Zeebe version to advertise. Zeebe treats a member whose version changes as a new member.
    pub release: Release,
    /// The key-value pairs to advertise.
    pub properties: BTreeMap<String, String>,
    /// The addresses through which to join; Zeebe calls them initial contact points.
    pub seeds: Vec<HostPort>,
    /// The wall-clock start time in milliseconds, which is also the first incarnation.
    pub wall_ms: i64,
    /// Seeds the random choice of probe, gossip and sync targets.
    pub seed: u64,
}

/// Another member that is alive or suspected.
#[derive(Debug)]
struct Member {
    /// The member's record, whose state is alive or suspect.
    record: Record,
    /// The time at which the member entered its current state.
    since: Time,
}

/// One member of a Zeebe cluster.
///
/// After `handle_*` or a command, drain `poll_request`, `poll_transmit` and `poll_event`, then wait
/// until `poll_timeout` or for input. The driver completes every request with exactly one
/// `handle_reply`, at the latest after its timeout.
#[derive(Debug)]
pub struct Node {
    settings: Settings,
    preamble: [u8; 4],
    random: Random,
    /// The local member's record.
    own: Record,
    started: Time,
    /// The wall-clock time at `started`, in milliseconds.
    wall_ms: i64,
    seeds: Vec<HostPort>,
    members: BTreeMap<String, Member>,
    tombstones: Tombstones,
    /// Member ids in round-robin probe order.
    order: Vec<String>,
    probe_index: usize,
    probe_at: Option<Time>,
    gossip_at: Option<Time>,
    sync: SyncSchedule,
    rumours: BTreeMap<String, Rumour>,
    /// Whether the next gossip round sends the local record to all members, because this member has
    /// just refuted a suspicion.
    broadcast_pending: bool,
    pending: BTreeMap<u64, Pending>,
    token: u64,
    requests: VecDeque<Request>,
    datagrams: VecDeque<(HostPort, Vec<u8>)>,
    events: PendingEvents,
    leaving: bool,
    statistics: Statistics,
}

impl Node {
    /// Creates a member, and queues a probe of each contact point.
    ///
    /// # Errors
    /// [`Misuse`] for settings out of range, an id of the wrong length, too many contact points, or
    /// invalid properties.
    pub fn new(settings: Settings, identity: Identity, now: Time) -> Result<Self, Misuse> {
        settings.validate()?;
        check(&identity)?;
        let own = own_record(&identity);
        let mut node = Self {
            tombstones: Tombstones::new(settings.members_max as usize),
            preamble: preamble(&identity.cluster),
            random: Random::new(identity.seed),
            started: now,
            wall_ms: identity.wall_ms,
            seeds: identity.seeds,
            members: BTreeMap::new(),
            order: Vec::new(),
            probe_index: 0,
            probe_at: Some(now.after_millis(settings.probe_interval_ms.into())),
            gossip_at: None,
            sync: SyncSchedule::new(),
            rumours: BTreeMap::new(),
            broadcast_pending: false,
            pending: BTreeMap::new(),
            token: 0,
            requests: VecDeque::new(),
            datagrams: VecDeque::new(),
            events: PendingEvents::default(),
            leaving: false,
            statistics: Statistics::default(),
            settings,
            own,
        };
        node.probe_contact_points();
        Ok(node)
    }

    /// The local member's record.
    #[must_use]
    pub const fn own(&self) -> &Record {
        &self.own
    }

    /// Iterates over the other members that are alive or suspected.
    pub fn members(&self) -> impl Iterator<Item = &Record> {
        self.members.values().map(|member| &member.record)
    }

    /// The member's counters since it was created.
    #[must_use]
    pub const fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    /// Whether the member list last fetched from another member had the same members as the local
    /// one, or this member is alone and has no seed address to try.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        let alone = self.members.is_empty() && self.unknown_seeds().next().is_none();
        alone || self.sync.has_same_members
    }

    /// The time at which to call `handle_timeout`; `None` once the member has left.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        let deadlines = [self.probe_at, self.gossip_at, self.sync.at];
        deadlines.into_iter().flatten().min()
    }

    /// Runs the gossip, probe and sync timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        if self.leaving {
            return;
        }
        self.tick_gossip(now);
        self.tick_probe(now);
        self.tick_sync(now);
    }

    /// Replaces the local member's properties, and gossips them in a new incarnation if they
    /// changed.
    ///
    /// # Errors
    /// [`Misuse`] for invalid properties, or after leaving.
    pub fn update_properties(
        &mut self,
        now: Time,
        properties: BTreeMap<String, String>,
    ) -> Result<(), Misuse> {
        if self.leaving {
            return Err(Misuse::Departed);
        }
        Record::check_properties(&properties).map_err(|error| Misuse::Properties(error.0))?;
        if self.own.properties != properties {
            self.own.properties = properties;
            self.own.incarnation += 1;
            self.enqueue_rumour(now, self.own.clone());
            self.sync.on_view_changed(now);
        }
        Ok(())
    }

    /// Estimates the wall-clock time in milliseconds from the start time and the monotonic clock.
    fn wall_now(&self, now: Time) -> i64 {
        self.wall_ms + (now.saturating_since(self.started) / 1_000_000) as i64
    }
}

fn check(identity: &Identity) -> Result<(), Misuse> {
    let length = identity.id.len();
    if !(1..=NAME_BYTES_MAX).contains(&length) {
        return Err(Misuse::NameLength(length));
    }
    let seeds = identity.seeds.len() as u64;
    if seeds > SEEDS_MAX as u64 {
        return Err(Misuse::OutOfRange("seeds", seeds, 0, SEEDS_MAX as u64));
    }
    Record::check_properties(&identity.properties).map_err(|error| Misuse::Properties(error.0))
}

fn own_record(identity: &Identity) -> Record {
    Record {
        id: identity.id.clone(),
        address: Some(identity.address.clone()),
        incarnation: identity.wall_ms,
        timestamp: identity.wall_ms,
        state: Some(MemberState::Alive),
        release: Some(identity.release.clone()),
        properties: identity.properties.clone(),
        ..Record::default()
    }
}
