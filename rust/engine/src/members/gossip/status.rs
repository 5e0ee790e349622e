//! A snapshot of the membership, which the event loop can read without waiting for the gossip
//! thread.

use ztransport_gossip::{Rotation, Statistics};

/// A snapshot of a membership.
#[derive(Clone, Debug, Default)]
pub struct MemberStatus {
    /// The counters of the gossip state machine.
    pub statistics: Statistics,
    /// The local health score: 0 is healthy, and higher is worse.
    pub health: u32,
    /// The event loop's lag at the last check, in nanoseconds.
    pub lag_nanos: u64,
    /// The number of members that are neither dead nor have left, including this one.
    pub present: u32,
    /// Whether a seed has sent its view of the cluster, or there are no seeds.
    pub joined: bool,
    /// Whether all members that we receive datagrams from have had the same view as ours for long
    /// enough that it counts as stable.
    pub converged: bool,
    /// The progress of key rotation; `None` if datagrams are not encrypted.
    pub rotation: Option<Rotation>,
    /// UDP datagrams that the socket failed to send.
    pub unsent: u64,
    /// Datagrams to be sent over connections that were dropped because a queue was full.
    pub stream_output_dropped: u64,
    /// Datagrams that were dropped because their connection could not be established.
    pub stream_unconnected: u64,
    /// Datagrams received over connections that were dropped because the queue was full.
    pub stream_input_dropped: u64,
}
