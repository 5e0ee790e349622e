//! Simulates clusters of production engines in one thread and virtual time: clients, gateways,
//! brokers and workers under random faults.
//!
//! One seed determines a run. [`simulate`] executes it, and a [`Checker`] outside the engines
//! asserts the invariants. A *slot* is a position in the cluster, whose address survives restarts
//! of its process. The first four slots are the *core*, which must recover while the others keep
//! failing.

mod campaign;
mod checker;
mod coverage;
mod driver;
mod faults;
mod identity;
mod kernel;
mod payload;
mod plan;
mod process;
mod simulation;
mod table;
mod world;

pub use campaign::Campaign;
pub use checker::Checker;
pub use coverage::Tally;
pub use simulation::{Report, replay, simulate};
