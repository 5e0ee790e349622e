//! Deterministic simulations of membership and of the engine. A failure prints the seed that
//! replays it.

mod clusters;
mod detection;
mod leaving;
mod partitions;
mod random_faults;
mod transport;

/// `make stress` sets this variable. Without it, the costly tests have few and short runs.
const IS_FULL_SCALE: bool = option_env!("ZTRANSPORT_FULL_SCALE").is_some();
