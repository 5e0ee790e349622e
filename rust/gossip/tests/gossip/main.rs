//! Tests of the crate's public API, in virtual time.
#![allow(unreachable_pub, reason = "tests")]

mod catching_up;
mod codec;
mod flood;
mod hostile;
mod join_leave;
mod kryo;
mod model;
mod reachability;
mod refutation;
mod rotation;
mod sealing;
mod support;
mod transports;
mod zeebe;
