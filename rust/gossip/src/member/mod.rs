//! One member's table of all members (its view), and the rule that decides between conflicting
//! reports about a member.

mod index;
mod order;
mod pages;
mod profile;
mod table;
mod tombstones;

pub use order::Precedence;
pub use profile::{OBSERVER_PROPERTY, Profile, REACH_DATAGRAM, REACH_FINGERPRINT, REACH_STREAM};
pub use table::{Record, Table};
pub use tombstones::{Tombstone, Tombstones};
