//! The random configuration of one simulation run, derived from its seed: processes, settings,
//! workload and fault rates.

use ztransport_engine::limits::READ_BYTES_PER_TURN;
use ztransport_engine::{ConnectionLimits, NodeSettings, ZeebeSettings};
use ztransport_gossip::random::{Random, mix};
use ztransport_proto::Limits;

use super::identity::{Identity, ProcessKind};
use super::kernel::NetworkModel;

const MILLI: u64 = 1_000_000;

/// The amount and kind of traffic that simulated clients generate. Times are in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    /// Number of tasks per client that send requests.
    pub(crate) callers: usize,
    /// Number of tasks per client that send one-way messages.
    pub(crate) senders: usize,
    /// Maximum number of streams that a client has open at once.
    pub(crate) writers: usize,
    /// The mean pause between two calls of one task.
    pub(crate) pause: u64,
    /// One in this many requests is a long poll, whose handler does not reply until the caller
    /// cancels it; 0 for none.
    pub(crate) long_polls: u64,
    /// Percentage of calls that the caller cancels after a random time.
    pub(crate) cancel_percent: u64,
    /// Percentage of calls that have a deadline.
    pub(crate) deadlines: u64,
    /// The maximum time that a handler takes to reply, except for long polls.
    pub(crate) work: u64,
    /// The maximum message size. Most messages are below 100 bytes.
    pub(crate) bytes: u64,
    /// The maximum number of one-way messages in a burst. Most bursts have at most 10.
    pub(crate) burst: u64,
}

/// The configuration of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) kinds: Vec<ProcessKind>,
    pub(crate) network: NetworkModel,
    pub(crate) workload: Workload,
    pub(crate) limits: Limits,
    pub(crate) connection_limits: ConnectionLimits,
    /// The relative frequency of each fault, in the order of `FAULTS`.
    pub(crate) weights: Vec<u64>,
    /// The mean time between two faults, in nanoseconds.
    pub(crate) fault_interval: u64,
    /// The lifetime of certificates in nanoseconds; `None` for plaintext.
    pub(crate) certificates: Option<u64>,
    /// One in this many processes claims an identity that its certificate lacks; 0 for none. The
    /// first four processes, which must always recover, never do.
    pub(crate) impostors: u64,
    /// One in this many clients uses Zeebe's protocol instead of ZT/1; 0 for none. The two clients
    /// among the first four processes never do.
    pub(crate) zeebe: u64,
}

/// Picks one of `values` uniformly at random.
pub(crate) fn one_of<T: Copy>(random: &mut Random, values: &[T]) -> T {
    values[random.below(values.len() as u64) as usize]
}

impl Plan {
    pub(crate) fn new(seed: u64, fault_count: usize) -> Plan {
        let random = &mut Random::new(mix(seed ^ 0x9_1A17));
        let limits = limits(random);
        Plan {
            kinds: kinds(random),
            network: network(random),
            workload: workload(random),
            connection_limits: connection_limits(random, &limits),
            limits,
            // Disable about half the kinds of fault in each run, because some bugs appear only
            // after a long time without the other kinds.
            weights: (0..fault_count)
                .map(|_| one_of(random, &[0, 0, 1, 3]))
                .collect(),
            fault_interval: one_of(random, &[300, 1_000, 4_000]) * MILLI,
            certificates: one_of(
                random,
                &[None, Some(4_000 * MILLI), Some(3_600_000 * MILLI)],
            ),
            impostors: one_of(random, &[0, 2, 5]),
            zeebe: one_of(random, &[0, 0, 1, 2]),
        }
    }

    /// The most received bytes that a process may hold for one connection: the connection's
    /// flow-control limit, plus what the engine reads in one loop iteration.
    pub(crate) fn held_bytes_max(&self) -> u64 {
        READ_BYTES_PER_TURN as u64 + self.limits.connection_bytes_max
    }

    pub(crate) fn settings(&self, claim: &Identity) -> NodeSettings {
        NodeSettings {
            cluster: "storm".to_owned(),
            node_id: claim.node_id.clone(),
            advertise: String::new(),
            roles: vec![claim.role.clone()],
            limits: self.limits.clone(),
            tls: None,
            accept: None,
            dial: None,
            connection_limits: self.connection_limits.clone(),
            zeebe: ZeebeSettings {
                is_accepted: self.zeebe > 0,
                ..ZeebeSettings::default()
            },
        }
    }
}

fn kinds(random: &mut Random) -> Vec<ProcessKind> {
    let mut kinds = vec![
        ProcessKind::Broker,
        ProcessKind::Gateway,
        ProcessKind::Client,
        ProcessKind::Client,
    ];
    let more = [
        (ProcessKind::Broker, 2),
        (ProcessKind::Gateway, 2),
        (ProcessKind::Client, 4),
        (ProcessKind::Worker, 3),
        (ProcessKind::Visitor, 3),
    ];
    for (kind, bound) in more {
        let count = random.below(bound) as usize;
        kinds.extend(std::iter::repeat_n(kind, count));
    }
    kinds
}

fn network(random: &mut Random) -> NetworkModel {
    let delay_min = one_of(random, &[20_000, 200_000, 5 * MILLI]);
    let delay_max = delay_min * one_of(random, &[1, 2, 20]);
    // Use a large socket buffer on a high-latency network, where a small one would limit throughput
    // so much that every message would be slow.
    let buffer_min = if delay_max > MILLI { 1 << 20 } else { 4 << 10 };
    NetworkModel {
        delay_min,
        delay_max,
        buffer_bytes: one_of(random, &[4 << 10, 64 << 10, 1 << 20]).max(buffer_min),
        partial_writes: one_of(random, &[0, 3, 50]),
    }
}

fn workload(random: &mut Random) -> Workload {
    Workload {
        callers: one_of(random, &[1, 4, 30]),
        senders: one_of(random, &[0, 1, 3]),
        writers: one_of(random, &[0, 1, 5]),
        pause: one_of(random, &[5, 50, 300]) * MILLI,
        long_polls: one_of(random, &[0, 5, 50]),
        cancel_percent: one_of(random, &[0, 10, 50]),
        deadlines: one_of(random, &[0, 50, 100]),
        work: one_of(random, &[1, 50, 400]) * MILLI,
        bytes: one_of(random, &[100, 3_000, 150_000]),
        burst: one_of(random, &[1, 20, 2_000]),
    }
}

/// Picks at random either the default flow-control limits or small ones. Small limits are reached
/// often, which exposes a sender that exceeds them.
fn windows(random: &mut Random) -> Limits {
    match random.below(2) {
        0 => Limits::default(),
        _ => Limits {
            message_bytes_max: 160 << 10,
            connection_bytes_max: 4 << 20,
            output_bytes_high: 64 << 10,
            output_bytes_low: 16 << 10,
            ..Limits::default()
        },
    }
}

fn limits(random: &mut Random) -> Limits {
    let liveness = one_of(random, &[1_000, 4_000, 15_000]);
    Limits {
        request_window_count: one_of(random, &[64, 1_024]),
        liveness_timeout_ms: liveness,
        ping_interval_ms: liveness / 3,
        ..windows(random)
    }
}

fn connection_limits(random: &mut Random, limits: &Limits) -> ConnectionLimits {
    ConnectionLimits {
        connection_age_max_ms: one_of(random, &[0, 0, 700, 5_000]),
        retire_timeout_ms: one_of(random, &[5_000, 60_000]),
        write_stall_ms: u64::from(limits.liveness_timeout_ms),
        pending_calls_max: one_of(random, &[100, 65_536]),
        ..ConnectionLimits::default()
    }
}
