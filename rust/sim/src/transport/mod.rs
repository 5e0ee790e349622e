//! Simulates clusters of production engines in one thread and virtual time: clients, gateways,
//! brokers and workers under random faults.
//!
//! One seed determines a run. [`storm`] executes it and checks the invariants from outside.

mod asking;
mod book;
mod campaign;
mod commands;
mod desk;
mod faults;
mod flows;
mod holdings;
mod identity;
mod kernel;
mod machine;
mod plan;
mod process;
mod question;
mod schedule;
mod serving;
mod socket;
mod storm;
mod streaming;
mod table;
mod world;

pub use book::Book;
pub use campaign::Campaign;
pub use storm::{Report, replay, storm};
pub use table::Tally;
