//! Simulated clusters and transports. A failure names the seed that replays it.

mod clusters;
mod histories;
mod parted;
mod transport;
