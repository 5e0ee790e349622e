//! The gossip thread: a UDP socket and a clock around the gossip state machine.
//!
//! The thread keeps running while the event loop is stalled, so a stall shows as poor health and
//! not as death. The two share bounded queues and two descriptors: one wakes the thread, and one in
//! the engine's poller wakes the event loop.

use ztransport_gossip::limits::SYNC_DATAGRAMS_MAX;

mod address;
mod datagrams;
mod driver;
mod loop_lag;
mod names;
mod notifier;
mod queues;
mod seed_redials;
mod settings;
mod status;
mod thread;

pub(crate) use address::{OwnAddress, to_wire};
pub(crate) use datagrams::{Datagrams, READ_BUFFER_BYTES};
pub(crate) use driver::Driver;
pub use names::NAME_PROPERTY;
pub(crate) use names::{advertised_name, with_own_name};
pub(crate) use queues::{Command, Doubted, Shared, StreamDatagram, StreamInput};
pub use queues::{End, MemberRecord};
pub use settings::MembershipSettings;
pub(crate) use settings::{Seed, misuse};
pub use status::MemberStatus;
pub(crate) use thread::Runner;

/// The reserved subject for gossip datagrams that travel over connections instead of UDP.
/// Python's `_base/log.py` has the same constant.
pub const GOSSIP_SUBJECT: &str = "zt/gossip";
/// The maximum number of datagrams from connections queued for the gossip thread. Further ones are
/// dropped.
pub(crate) const STREAM_INPUT_MAX: usize = 4_096;
/// The maximum number of datagrams from one connection queued for the gossip thread: enough for two
/// complete responses to a full state synchronisation (anti-entropy).
pub(crate) const STREAM_INPUT_SHARE_MAX: usize = 2 * SYNC_DATAGRAMS_MAX;
/// The maximum number of datagrams queued for the event loop to send over connections. Further ones
/// are dropped.
pub(crate) const STREAM_OUTPUT_MAX: usize = 1_024;
/// The maximum number of membership changes queued for the event loop. Further changes stay in the
/// state machine, which keeps one for each member.
pub(crate) const CHANGES_MAX: usize = 1_024;
/// The maximum number of datagrams read from the socket before timeouts are handled.
pub(crate) const RECEIVE_MAX: usize = 512;
/// The requested `SO_RCVBUF` of the UDP socket. The kernel may grant less.
pub(crate) const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// The maximum number of gossip senders whose inbound connection is remembered, so that datagrams
/// to them can reuse it.
pub(crate) const RETURN_PATHS_MAX: usize = 4_096;
/// The interval between DNS lookups of the seeds while no other member is known.
pub(crate) const RESOLVE_INTERVAL_MS: u64 = 5_000;
/// The interval between DNS lookups of the seeds after joining. Lookups continue because a seed's
/// name may move to another address.
pub(crate) const RESOLVE_AGAIN_MS: u64 = 60_000;
/// The stack size of the gossip thread.
pub(crate) const STACK_BYTES: usize = 512 << 10;
