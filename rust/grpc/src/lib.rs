//! gRPC's side of a server as a codec: bytes and a time in, bytes and events out.
//!
//! HTTP/2 is the `h2` crate's, which gets its bytes from memory: no runtime, socket or thread. This
//! crate adds what gRPC asks for on top, and the bounds that a server owes its other clients.
// No clock, socket or thread: clippy.toml lists what this bans.
#![forbid(clippy::disallowed_methods, clippy::disallowed_types)]

// The order of imports, total: a module may name only modules before its own.
//
//   limits, status, metadata, message, pipe, frames, names, answer, call, connection (arrival
//   and serve add methods to its type)
mod answer;
mod arrival;
mod call;
mod connection;
mod frames;
mod limits;
mod message;
mod metadata;
mod names;
mod pipe;
mod serve;
mod status;

pub use connection::Server;
pub use status::status_code;
