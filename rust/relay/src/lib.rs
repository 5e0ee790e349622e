//! A minimal TCP relay: what a hop costs at the least.
//!
//! One thread, one epoll descriptor, bytes passed on as they come. A leg may terminate or originate
//! TLS. The relay may delay what goes upstream, which emulates a network's round trip.

mod side;

mod pair;

mod delay;

mod serve;

pub use pair::HELD_BYTES_MAX;
pub use serve::{Leg, Relay};
