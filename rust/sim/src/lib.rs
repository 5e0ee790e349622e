//! Deterministic simulators: production code runs in one thread, on virtual time and a virtual
//! network. One seed determines every delay and fault, so any failure can be replayed.
//!
//! [`membership`] simulates the gossip protocol, and [`experiments`] has its published
//! measurements. [`transport`] simulates clusters of engines.
//!
//! # Example
//!
//! Crash one of ten members, and check that the other nine detect it within 30 virtual seconds.
//!
//! ```
//! use ztransport_gossip::{Settings, Time};
//! use ztransport_sim::membership::{Protection, World, check_converged};
//!
//! let seed = 1;
//! let mut world = World::formed(10, seed, &Settings::default(), Protection::Sealed);
//! world.crash(3);
//! world.run(Time::ZERO.after_millis(30_000), |_time, _event| {});
//!
//! assert_eq!(world.nodes[0].member.view().present(), 9);
//! assert_eq!(check_converged(&world), Ok(()));
//! ```

pub mod experiments;
pub mod membership;
pub mod transport;
