//! Membership from outside the crate, in virtual time.
#![allow(unreachable_pub, reason = "tests")]

mod abuse;
mod catching_up;
mod codec;
mod comings;
mod flood;
mod hostile;
mod kryo;
mod model;
mod pair;
mod rotation;
mod ways;
mod zeebe;
