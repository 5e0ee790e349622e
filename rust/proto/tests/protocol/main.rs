//! The rules of docs/protocol/zt1.md, from outside: a test names the clause (`w_12`) or the abuse (`t22`)
//! it is for. All time is virtual.
#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot go on should stop there"
)]

mod abuse;
mod acknowledgements;
mod bounds;
mod credit;
mod greeting;
mod leaving;
mod limits;
mod messages;
mod model;
mod operations;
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
