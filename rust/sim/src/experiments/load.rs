//! The traffic of an idle cluster, and the cost of the simulator itself.

use serde_json::{Value, json};
use ztransport_gossip::Settings;

use super::{Options, at_second, summary};
use crate::membership::{Protection, SimulatedNode, World};

/// Measures the UDP payload bytes and datagrams that each member of an idle cluster sends per
/// second.
pub(super) fn idle(options: &Options) -> Result<Value, String> {
    let settings = Settings::default();
    let mut world = World::formed(options.nodes, options.seed, &settings, Protection::Modelled);
    world.network.loss = options.loss / 100.0;
    world.run(at_second(options.seconds), |_, _| {});
    let per_second = |count: u64| count as f64 / options.seconds as f64;
    let sent = |node: &SimulatedNode| node.member.statistics().clone();
    let bytes = world
        .nodes
        .iter()
        .map(|node| per_second(sent(node).bytes_sent))
        .collect();
    let datagrams = world
        .nodes
        .iter()
        .map(|node| per_second(sent(node).datagrams_sent))
        .collect();
    Ok(json!({
        "bytes_per_member_second": summary(bytes),
        "datagrams_per_member_second": summary(datagrams),
    }))
}

/// Measures the simulator's speed, in simulated member-seconds per CPU second.
pub(super) fn speed(options: &Options) -> Result<Value, String> {
    let settings = Settings::default();
    let mut world = World::formed(options.nodes, options.seed, &settings, Protection::Modelled);
    world.network.loss = options.loss / 100.0;
    let begun = processor_seconds()?;
    world.run(at_second(options.seconds), |_, _| {});
    let elapsed = processor_seconds()? - begun;
    let node_seconds = f64::from(options.nodes) * options.seconds as f64;
    Ok(json!({
        "node_seconds_per_processor_second": node_seconds / elapsed,
        "arrivals": world.arrivals(),
        "trace": format!("{:016x}", world.trace()),
        "memory_peak_bytes": memory_peak_bytes()?,
    }))
}

/// Computes a hash of all datagram deliveries in a run in which one member crashes at the start.
/// Every build must give the same hash, which shows that the simulation is deterministic.
pub(super) fn trace(options: &Options) -> Result<Value, String> {
    let settings = Settings::default();
    let mut world = World::formed(options.nodes, options.seed, &settings, Protection::Modelled);
    world.network.loss = options.loss / 100.0;
    world.crash(options.nodes.min(4) - 1);
    world.run(at_second(options.seconds), |_, _| {});
    Ok(json!({
        "arrivals": world.arrivals(),
        "trace": format!("{:016x}", world.trace()),
    }))
}

/// The peak resident memory of this process.
pub(super) fn memory_peak_bytes() -> Result<u64, String> {
    let text = std::fs::read_to_string("/proc/self/status")
        .map_err(|error| format!("the process's status cannot be read: {error}"))?;
    let peak = text.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kibibytes = peak.and_then(|peak| peak.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kibibytes
        .map(|kibibytes| kibibytes * 1_024)
        .ok_or_else(|| "the process's status has no VmHWM".to_owned())
}

/// The CPU time of this thread, from the kernel's scheduler, so that other load on the machine does
/// not count.
pub(super) fn processor_seconds() -> Result<f64, String> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat")
        .map_err(|error| format!("the scheduler's statistics cannot be read: {error}"))?;
    let nanos = text
        .split_whitespace()
        .next()
        .and_then(|word| word.parse::<f64>().ok());
    nanos
        .map(|nanos| nanos / 1e9)
        .ok_or_else(|| format!("unknown statistics: {text}"))
}
