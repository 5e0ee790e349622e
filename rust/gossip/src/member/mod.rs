//! The view of the cluster, and the precedence of claims about a member.

mod index;
mod order;
mod pages;
mod profile;
mod retired;
mod table;

pub use order::Standing;
pub use profile::{Profile, REACH_DATAGRAM, REACH_STREAM};
pub use retired::{Ended, Retired};
pub use table::{Record, Table};
