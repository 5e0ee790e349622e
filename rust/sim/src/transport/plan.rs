//! The configuration that a seed selects: processes, settings, workload and fault rates.

use ztransport_engine::limits::READ_BYTES_PER_TURN;
use ztransport_engine::{ConnectionLimits, NodeSettings, ZeebeSettings};
use ztransport_gossip::random::{Random, mix};
use ztransport_proto::Limits;

use super::identity::Identity;
use super::kernel::Paths;

const MILLI: u64 = 1_000_000;

/// The role of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessKind {
    /// Answers what it is asked.
    Broker,
    /// Passes questions on to brokers and workers.
    Gateway,
    /// Dials gateways and brokers, asks and sends.
    Client,
    /// Dials a gateway, registers there and answers the jobs it is given.
    Worker,
    /// Dials, sends a few one-way messages and leaves in order, again and again.
    Visitor,
}

/// The workload of callers and senders. Times are in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    /// Callers of each client.
    pub(super) callers: usize,
    /// Senders of one-way messages of each client.
    pub(super) senders: usize,
    /// Streams that a client writes at a time, at most.
    pub(super) writers: usize,
    /// Pause between two calls of a caller.
    pub(super) pause: u64,
    /// One question in so many is answered only after a long time; 0 for none.
    pub(super) holds: u64,
    /// Percent of the calls whose caller may give up.
    pub(super) impatience: u64,
    /// Percent of the calls with a deadline.
    pub(super) deadlines: u64,
    /// The longest that an ordinary handler works.
    pub(super) work: u64,
    /// Bytes of a message at most. Few are longer than 100.
    pub(super) bytes: u64,
    /// Messages that a sender sends at once, at most. It seldom sends more than 10.
    pub(super) burst: u64,
}

/// The configuration of one run.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) trades: Vec<ProcessKind>,
    pub(super) paths: Paths,
    pub(super) workload: Workload,
    pub(super) limits: Limits,
    pub(super) links: ConnectionLimits,
    /// How often each deed is done beside the others, in the order of the storm's list.
    pub(super) weights: Vec<u64>,
    /// The longest pause between two deeds.
    pub(super) calm: u64,
    /// How long certificates are valid, in nanoseconds; none in plaintext.
    pub(super) certificates: Option<u64>,
    /// One in so many places outside of the core claims what its certificate does not hold.
    pub(super) impostors: u64,
    /// One in so many clients and visitors outside of the core speaks Zeebe's protocol.
    pub(super) zeebe: u64,
}

/// One of several values, each as likely as the others.
pub(super) fn one_of<T: Copy>(random: &mut Random, values: &[T]) -> T {
    values[random.below(values.len() as u64) as usize]
}

impl Plan {
    pub(super) fn new(seed: u64, deeds: usize) -> Plan {
        let random = &mut Random::new(mix(seed ^ 0x9_1A17));
        let limits = limits(random);
        Plan {
            trades: trades(random),
            paths: paths(random),
            workload: workload(random),
            links: links(random, &limits),
            limits,
            // A fault that never comes lets others be seen that need a long quiet time.
            weights: (0..deeds).map(|_| one_of(random, &[0, 0, 1, 3])).collect(),
            calm: one_of(random, &[300, 1_000, 4_000]) * MILLI,
            certificates: one_of(
                random,
                &[None, Some(4_000 * MILLI), Some(3_600_000 * MILLI)],
            ),
            impostors: one_of(random, &[0, 2, 5]),
            zeebe: one_of(random, &[0, 0, 1, 2]),
        }
    }

    /// Bytes that one connection may make a process hold, with what it has just read.
    pub(super) fn held_bytes_max(&self) -> u64 {
        READ_BYTES_PER_TURN as u64 + self.limits.connection_bytes_max
    }

    pub(super) fn settings(&self, claim: &Identity) -> NodeSettings {
        NodeSettings {
            cluster: "storm".to_owned(),
            node_id: claim.node_id.clone(),
            advertise: String::new(),
            roles: vec![claim.role.clone()],
            limits: self.limits.clone(),
            tls: None,
            accept: None,
            dial: None,
            links: self.links.clone(),
            zeebe: ZeebeSettings {
                is_accepted: self.zeebe > 0,
                ..ZeebeSettings::default()
            },
        }
    }
}

fn trades(random: &mut Random) -> Vec<ProcessKind> {
    let mut trades = vec![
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
    for (trade, bound) in more {
        let count = random.below(bound) as usize;
        trades.extend(std::iter::repeat_n(trade, count));
    }
    trades
}

fn paths(random: &mut Random) -> Paths {
    let delay_min = one_of(random, &[20_000, 200_000, 5 * MILLI]);
    let delay_max = delay_min * one_of(random, &[1, 2, 20]);
    // Little room on a long way would make every message slow.
    let room_min = if delay_max > MILLI { 1 << 20 } else { 4 << 10 };
    Paths {
        delay_min,
        delay_max,
        room: one_of(random, &[4 << 10, 64 << 10, 1 << 20]).max(room_min),
        pieces: one_of(random, &[0, 3, 50]),
    }
}

fn workload(random: &mut Random) -> Workload {
    Workload {
        callers: one_of(random, &[1, 4, 30]),
        senders: one_of(random, &[0, 1, 3]),
        writers: one_of(random, &[0, 1, 5]),
        pause: one_of(random, &[5, 50, 300]) * MILLI,
        holds: one_of(random, &[0, 5, 50]),
        impatience: one_of(random, &[0, 10, 50]),
        deadlines: one_of(random, &[0, 50, 100]),
        work: one_of(random, &[1, 50, 400]) * MILLI,
        bytes: one_of(random, &[100, 3_000, 150_000]),
        burst: one_of(random, &[1, 20, 2_000]),
    }
}

/// Small windows show who does not keep to them.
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

fn links(random: &mut Random, limits: &Limits) -> ConnectionLimits {
    ConnectionLimits {
        connection_age_max_ms: one_of(random, &[0, 0, 700, 5_000]),
        retire_timeout_ms: one_of(random, &[5_000, 60_000]),
        write_stall_ms: u64::from(limits.liveness_timeout_ms),
        pending_calls_max: one_of(random, &[100, 65_536]),
        ..ConnectionLimits::default()
    }
}
