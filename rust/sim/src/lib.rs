//! Deterministic simulators: one thread, virtual time and a virtual network, all driven by one
//! seed.
//!
//! A [`World`] runs the production code of `ztransport-gossip`. [`checks`] has its invariants, and
//! [`experiments`] the published measurements. [`transport`] simulates the engine.

// The order of imports, total: network, host, world, checks, storm, experiments.
pub mod checks;
pub mod experiments;
pub mod network;
pub mod node;
pub mod storm;
pub mod transport;
pub mod world;

pub use network::Network;
pub use world::World;
