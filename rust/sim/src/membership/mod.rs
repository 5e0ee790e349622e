//! Simulates clusters that run the production code of `ztransport-gossip`.
//!
//! A [`World`] holds the nodes, their network and a virtual clock. [`simulate`] drives one through
//! random faults, and checks the [`invariants`] after every step.

pub mod invariants;
mod network;
mod node;
mod rollout;
mod simulation;
mod world;

pub use network::Network;
pub use node::{CLUSTER, Observation, Protection, SimulatedNode, address};
pub use simulation::{check_converged, replay, simulate};
pub use world::World;
