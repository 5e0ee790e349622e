//! ZT/1 and Zeebe's messaging protocol as sans-I/O state machines.
//!
//! A [`Connection`], a [`zeebe::Connection`] or a [`Codec`] turns bytes, commands and a [`Time`]
//! into bytes, [`Event`]s and a next deadline. The driver owns the clock, sockets and threads.
//! docs/protocol/zt1.md has the numbered clauses.
// No clock, socket or thread: clippy.toml lists what this bans.
#![forbid(clippy::disallowed_methods, clippy::disallowed_types)]

// The order of imports, total: a module may name only modules before its own.
//
//   time, limits, fault, error, metadata, event, codec, frame, table, flow_control, overhead, deadlines,
//   hello, request, subjects, stream, assembly, lanes, output, liveness, statistics,
//   connection and zeebe (the files of each add methods to one type), external, protocol
//
// `event` knows nothing of ZT/1, so that another codec can give the same events.
mod assembly;
pub mod codec;
pub mod connection;
pub mod deadlines;
pub mod error;
pub mod event;
pub mod external;
pub mod fault;
pub mod flow_control;
pub mod frame;
pub mod hello;
mod lanes;
pub mod limits;
mod liveness;
pub mod metadata;
mod output;
pub mod overhead;
pub mod protocol;
mod request;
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
