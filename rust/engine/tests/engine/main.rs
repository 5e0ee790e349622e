//! Integration tests of engines that are connected over real sockets.
#![allow(clippy::unwrap_used, unreachable_pub, reason = "tests")]

mod bounds;
mod fairness;
mod faults;
mod forwarding;
mod handshakes;
mod members;
mod messages;
mod pair;
mod pauses;
mod reconnecting;
mod replacing;
mod rollout;
mod socket_files;
mod values;
mod vectors;
mod zeebe;
