//! A sans-I/O gRPC server and client: bytes and the time go in, bytes and events come out.
//!
//! HTTP/2 comes from the `h2` crate, driven from memory buffers without a runtime, socket or
//! thread. This crate adds gRPC's framing and statuses, flow control, and the limits that protect a
//! server from abusive clients. [`Server`] and [`Target`] create the two ends of a connection, each
//! as an [`ExternalCodec`](ztransport_proto::ExternalCodec) that the engine drives.
//!
//! ```
//! use std::sync::Arc;
//! use ztransport_grpc::{Kind, Pattern, Server, Target};
//! use ztransport_proto::external::ClientFactory;
//! use ztransport_proto::{Body, CodecFactory, Event, ExternalCodec, Limits, Settings, Time};
//!
//! /// Moves one side's output to the other, and returns the receiver's events.
//! fn transfer(from: &mut dyn ExternalCodec, to: &mut dyn ExternalCodec) -> Vec<Event> {
//!     let mut events = Vec::new();
//!     to.handle_input(Time::ZERO, from.poll_output(Time::ZERO), &mut events, 64).unwrap();
//!     from.consume_output();
//!     events
//! }
//!
//! let settings = Arc::new(Settings {
//!     cluster: "demo".into(),
//!     node_id: "a".into(),
//!     advertise: String::new(),
//!     roles: Vec::new(),
//!     instance: 0,
//!     limits: Limits::default(),
//! });
//! let routes = Arc::new(Server::default());
//! routes.set_handler(Pattern::Exact("demo.Echo/Say"), Kind::Unary, true);
//! let mut server = routes.accept(settings.clone(), Time::ZERO);
//! let mut client = Target::new("localhost", false).unwrap().connect(settings, Time::ZERO);
//! transfer(&mut *client, &mut *server); // the HTTP/2 prefaces
//! transfer(&mut *server, &mut *client);
//!
//! let method = client.subject("demo.Echo/Say").unwrap();
//! client.request(Time::ZERO, method, Body::Borrowed(b"ping"), None, &[], 7).unwrap();
//! let Some(Event::Request { id, .. }) = transfer(&mut *client, &mut *server).pop() else {
//!     panic!("expected a request");
//! };
//! server.reply(id, Body::Borrowed(b"pong")).unwrap();
//! let Some(Event::Reply { token: 7, payload }) = transfer(&mut *server, &mut *client).pop() else {
//!     panic!("expected the reply");
//! };
//! assert_eq!(payload.as_slice(&[]), b"pong");
//! ```

// This crate is sans-I/O. clippy.toml lists the banned clock, socket and thread APIs.
#![forbid(clippy::disallowed_methods, clippy::disallowed_types)]

// Import order: a module may import only those before it.
//
//   limits, status, content_type, metadata, message, policy, pipe, progress, hpack, frames, names,
//   flow_control, counters, server, request, response, request_head, call, guard, connection, client
//
// admit, call_timers, flood, keepalive and codec add methods to the server's `Connection`.
mod admit;
mod call;
mod call_timers;
mod client;
mod codec;
mod connection;
mod content_type;
mod counters;
mod flood;
mod flow_control;
mod frames;
mod guard;
mod hpack;
mod keepalive;
mod limits;
mod message;
mod metadata;
mod names;
mod pipe;
mod policy;
mod progress;
mod request;
mod request_head;
mod response;
mod server;
mod status;

pub use client::{RETRIES_MAX, Replay, Retries, Target};
pub use counters::{LATENCY_BOUNDS_MICROS, MethodCounters};
pub use metadata::joined;
pub use policy::Policy;
pub use server::{Kind, Pattern, Server};
pub use status::{NESTED_FAILURE, STATUS_NAMES, status_code};
