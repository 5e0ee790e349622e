//! ZT/1 and Zeebe's messaging protocol as sans-I/O state machines.
//!
//! A [`Connection`], a [`zeebe::Connection`] or a [`Codec`] turns bytes, commands and a [`Time`]
//! into bytes, [`Event`]s and a next deadline. The *driver* is the code around it, which owns the
//! clock, sockets and threads. The *dialer* opens a connection and the *acceptor* accepts it.
//! References such as W-20 are to the numbered clauses in docs/protocol.
//!
//! # Example
//!
//! A request between two connections, with memory in place of a socket:
//!
//! ```
//! use std::sync::Arc;
//! use ztransport_proto::{Body, Connection, Event, Limits, Role, Settings, Time};
//!
//! /// Moves all output of `from` to `to`. Returns the bytes and the events that they caused.
//! fn transfer(from: &mut Connection, to: &mut Connection) -> (Vec<u8>, Vec<Event>) {
//!     let (mut bytes, mut events) = (Vec::new(), Vec::new());
//!     while let chunk @ [_, ..] = from.poll_output(Time::ZERO) {
//!         bytes.extend_from_slice(chunk);
//!         from.consume_output();
//!     }
//!     to.handle_input(Time::ZERO, &bytes, &mut events, usize::MAX).expect("valid input");
//!     (bytes, events)
//! }
//!
//! let settings = Arc::new(Settings {
//!     cluster: "orders".into(),
//!     node_id: "example".into(),
//!     advertise: String::new(),
//!     roles: Vec::new(),
//!     instance: 0,
//!     limits: Limits::default(),
//! });
//! let mut client = Connection::new(Role::Dialer, settings.clone(), Time::ZERO);
//! let mut server = Connection::new(Role::Acceptor, settings, Time::ZERO);
//!
//! let (subject, token) = (client.subject("echo")?, 7);
//! client.request(Time::ZERO, subject, Body::Borrowed(b"hello"), None, &[], token)?;
//!
//! let (input, events) = transfer(&mut client, &mut server);
//! let Some(Event::Request { id, payload, .. }) = events.last() else { panic!("no request") };
//! server.reply(*id, Body::Borrowed(payload.as_slice(&input)))?;
//!
//! let (input, events) = transfer(&mut server, &mut client);
//! let Some(Event::Reply { token: 7, payload }) = events.last() else { panic!("no reply") };
//! assert_eq!(payload.as_slice(&input), b"hello");
//! # Ok::<(), ztransport_proto::SendError>(())
//! ```

// This crate must stay sans-I/O, so forbid the clock, socket and thread APIs listed in clippy.toml.
#![forbid(clippy::disallowed_methods, clippy::disallowed_types)]

// The modules form layers. Each may import only those before it in this list:
//
//   time, limits, fault, error, metadata, payload, event, buffer, frame, table, flow_control,
//   overhead, deadlines, hello, request, subjects, stream, spares, assembly, send_queues, output,
//   liveness, statistics, connection and zeebe (the files of each add methods to one type),
//   external, protocol
//
// `event` is independent of ZT/1, so that other codecs can produce the same events.
mod assembly;
pub mod buffer;
pub mod connection;
pub mod deadlines;
pub mod error;
pub mod event;
pub mod external;
pub mod fault;
pub mod flow_control;
pub mod frame;
pub mod hello;
pub mod limits;
mod liveness;
pub mod metadata;
mod output;
pub mod overhead;
mod payload;
pub mod protocol;
mod request;
mod send_queues;
pub mod spares;
pub mod statistics;
mod stream;
mod subjects;
pub mod table;
pub mod time;
pub mod zeebe;

pub use connection::Connection;
pub use error::{Blame, Error, Reason};
pub use event::{Body, Event, Metadata, Payload, SendError};
pub use external::{CodecFactory, ExternalCodec};
pub use fault::{FaultCode, Retry};
pub use hello::{Hello, Settings};
pub use limits::Limits;
pub use protocol::{Codec, Protocols};
pub use statistics::Statistics;
pub use table::{Role, State};
pub use time::Time;
