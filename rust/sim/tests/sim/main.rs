//! Deterministic simulations of membership and of the engine. A failure prints the seed that
//! replays it.

mod clusters;
mod histories;
mod parted;
mod transport;
