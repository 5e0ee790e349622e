//! A single-threaded, non-blocking I/O engine that drives the sans-I/O protocol codecs with
//! sockets, a clock and TLS, inside the application's event loop.
//!
//! [`Engine`] owns one epoll descriptor for all its sockets and timers. Whenever that descriptor is
//! readable, the event loop runs a *turn*: it calls [`Engine::poll`] and handles each [`Batch`] of
//! events until no work is left, and then calls [`Engine::flush`] to write the output.
//!
//! In this example, a node listens on loopback, dials itself and replies to its own request:
//!
//! ```
//! use rustix::event::{PollFd, PollFlags, poll};
//! use ztransport_engine::{Batch, DialOptions, Engine, NodeSettings, Poll};
//! use ztransport_proto::{Body, Event};
//!
//! let mut engine = Engine::new(Default::default())?;
//! let node = engine.open_node(NodeSettings {
//!     cluster: "example".to_owned(),
//!     node_id: "node-1".to_owned(),
//!     advertise: String::new(),
//!     roles: Vec::new(),
//!     limits: Default::default(),
//!     connection_limits: Default::default(),
//!     tls: None,
//!     accept: None,
//!     dial: None,
//!     zeebe: Default::default(),
//! })?;
//! let address = engine.listen(node, "127.0.0.1:0")?;
//! let peer = engine.connect(node, &address, &DialOptions::POOLED)?;
//! engine.request(peer, "echo", Body::Borrowed(b"ping"), None, &[], 1).expect("the queue is empty");
//!
//! let (mut batch, mut reply) = (Batch::new(), None);
//! while reply.is_none() {
//!     let polled = engine.poll(&mut batch)?;
//!     for event in &batch.events {
//!         match event {
//!             Event::Request { id, payload, .. } => {
//!                 let body = Body::Borrowed(batch.bytes(payload));
//!                 engine.reply(batch.connection, *id, body).expect("the request is open");
//!             }
//!             Event::Reply { payload, .. } => reply = Some(batch.bytes(payload).to_vec()),
//!             _ => {}
//!         }
//!     }
//!     if polled != Poll::Work {
//!         engine.flush();
//!     }
//!     if polled == Poll::Idle {
//!         poll(&mut [PollFd::from_borrowed_fd(engine.as_fd(), PollFlags::IN)], None)?;
//!     }
//! }
//! assert_eq!(reply.unwrap(), b"ping");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[cfg(not(target_os = "linux"))]
compile_error!("ztransport is Linux only: on macOS or Windows, use a Linux container");

mod address;
pub mod batch;
mod calls;
mod close_reasons;
mod connections;
mod engine;
pub mod error;
pub mod keys;
pub mod limits;
mod members;
pub mod node;
pub mod os;
mod peers;
mod stalls;
mod turn;
pub mod value;

pub use batch::{Batch, PeerEvent, Poll};
pub use calls::{Forward, Route};
pub use close_reasons::CLOSE_REASONS;
pub use engine::{Engine, EngineSettings};
pub use error::{Failure, FailureKind, Refusal};
pub use keys::{CallKey, ConnectionKey, InboundKey, NodeKey, PeerKey};
pub use limits::ConnectionLimits;
pub use members::{
    End, GOSSIP_SUBJECT, Member, MemberChanges, MemberRecord, MemberStatus, MembershipSettings,
    NAME_PROPERTY,
};
pub use node::{
    Accept, Dialling, NodeSettings, NodeStatistics, PeerInfo, PeerStatistics, ZeebeSettings,
};
pub use os::{IdleStrategy, System, spin};
pub use peers::{DialOptions, Listening, Protocol};
pub use value::Value;
