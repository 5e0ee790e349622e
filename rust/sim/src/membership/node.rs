//! One node of a simulated cluster, with its address and keys.

use ztransport_gossip::limits::KEY_BYTES;
use ztransport_gossip::seal::{Cipher, Sealing};
use ztransport_gossip::wire::Address;
use ztransport_gossip::{Event, Node, Time, Via};

/// The name of every simulated cluster.
pub const CLUSTER: &str = "simulated";

/// The simulated address of the node with this index.
#[must_use]
pub fn address(index: u32) -> Address {
    let [_, a, b, c] = index.to_be_bytes();
    Address::v4([10, a, b, c], 1)
}

pub(crate) fn node_at(address: Address) -> u32 {
    let [_, a, b, c] = address.v4_octets().unwrap_or_default();
    u32::from_be_bytes([0, a, b, c])
}

/// A simulated process that runs one member, with the faults currently injected into it.
pub struct SimulatedNode {
    /// The member's state machine. After a crash it keeps its last state.
    pub member: Node,
    /// Whether the process is running.
    pub up: bool,
    /// The time at which the process resumes, while it is paused.
    pub paused_until: Option<Time>,
    /// While the process is CPU-starved, the minimum and maximum nanoseconds by which its reads are
    /// delayed.
    pub starved: Option<(u64, u64)>,
    pub(crate) buffered: Vec<(u32, Via, Vec<u8>)>,
    pub(crate) timer_at: Option<Time>,
    pub(crate) generation: u64,
}

impl SimulatedNode {
    /// The number of times that the process has started, which is also its member's generation.
    #[must_use]
    pub const fn generation(&self) -> u64 {
        self.generation
    }
}

/// A membership event, and the node that reported it.
pub struct Observation {
    /// The index of the node that reported the event.
    pub observer: u32,
    /// The reported event.
    pub event: Event,
}

impl Observation {
    /// The index of the node that the event is about.
    #[must_use]
    pub fn member(&self) -> u32 {
        node_at(self.event.profile.address)
    }
}

/// Whether simulated datagrams are really encrypted. Large simulations skip the encryption, and
/// model only its overhead in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protection {
    /// Datagrams are plaintext, padded to the length that they would have if encrypted.
    Modelled,
    /// Encrypted and authenticated, as in production.
    Sealed,
}

impl Protection {
    /// The `Sealing` option that gives a member this protection. All simulated clusters use the
    /// same key.
    #[must_use]
    pub fn sealing(self) -> Sealing {
        match self {
            Self::Modelled => Sealing::None,
            Self::Sealed => sealing(0),
        }
    }
}

/// The cluster key of an epoch.
pub(crate) const fn cluster_key(epoch: u8) -> [u8; KEY_BYTES] {
    let mut key = [7; KEY_BYTES];
    key[0] ^= epoch;
    key
}

/// The `Sealing` option of a member that starts with the cluster key of `epoch`.
pub(crate) fn sealing(epoch: u8) -> Sealing {
    Sealing::ClusterKey {
        epoch,
        key: cluster_key(epoch),
        cipher: Cipher::default(),
    }
}
