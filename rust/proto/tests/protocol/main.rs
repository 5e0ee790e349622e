//! Tests the rules of docs/protocol through the crate's public API, in virtual time. A prefix such
//! as `w_12_` names the clause (W-12) that a test covers.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod abuse;
mod acknowledgements;
mod bounds;
mod credit;
mod draining;
mod handshake;
mod leaving;
mod limits;
mod messages;
mod model;
mod operations;
mod progress;
mod requests;
mod split;
mod streams;
mod support;
mod table;
mod timing;
mod transcript;
mod vectors;
mod world;
mod zeebe;
