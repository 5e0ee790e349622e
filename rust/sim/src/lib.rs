//! Deterministic simulators: one thread, virtual time and a virtual network, all driven by one
//! seed.
//!
//! [`membership`] runs the production code of `ztransport-gossip`, and [`experiments`] has its
//! published measurements. [`transport`] simulates the engine.

pub mod experiments;
pub mod membership;
pub mod transport;
