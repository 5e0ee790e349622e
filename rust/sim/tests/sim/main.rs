//! Deterministic simulations of membership and of the engine. A failure prints the seed that
//! replays it.

mod clusters;
mod detection;
mod leaving;
mod partitions;
mod random_faults;
mod transport;
