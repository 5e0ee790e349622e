//! The implementation of the `ztransport-load` program, which [`command()`] runs.
#![forbid(unsafe_code)]

mod bodies;
mod clock;
mod histogram;
mod names;
mod schedule;
mod spec;
mod tally;
mod timer;
mod window;

mod event_loop;
mod options;

mod connect;
mod connections;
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
