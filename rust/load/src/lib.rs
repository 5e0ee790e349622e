//! The load generator over the engine, and the echo server it can be measured against.
//!
//! [`command()`] is the program `ztransport-load`. It measures the windows it is told, JSON lines
//! in and out, or one fixed load from Rust to Rust; and it is the benchmark's relay.
#![forbid(unsafe_code)]

mod alarm;
mod bodies;
mod clock;
mod histogram;
mod names;
mod schedule;
mod spec;
mod tally;
mod window;

mod host;
mod options;

mod connect;
mod dialled;
mod pattern;
mod publish;
mod request;
mod subscribe;

mod generator;
mod measure;

mod command;
mod drive;
mod null;
mod relaying;
mod serve;

pub use command::command;
