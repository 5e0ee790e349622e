//! Simulates clusters of production engines in one thread and virtual time: clients, gateways,
//! brokers and workers under random faults.
//!
//! One seed determines a run. [`storm`] executes it and checks the invariants from outside.

mod campaign;
mod checker;
mod clients;
mod commands;
mod driver;
mod faults;
mod flows;
mod holdings;
mod identity;
mod kernel;
mod machine;
mod payload;
mod plan;
mod process;
mod schedule;
mod serving;
mod socket;
mod storm;
mod streaming;
mod table;
mod world;

pub use campaign::Campaign;
pub use checker::Checker;
pub use storm::{Report, replay, storm};
pub use table::Tally;
