//! The client side of a gRPC connection. The engine's requests map to unary calls, and its streams
//! to all other kinds.

// Import order: target, frames, liveness, retry, turns, outcome, headers, response, upload, call,
// connection, codec. A module may import only those before it.
mod call;
mod codec;
mod connection;
mod frames;
mod headers;
mod liveness;
mod outcome;
mod response;
mod retry;
mod target;
mod turns;
mod upload;

use std::sync::Arc;

use ztransport_proto::external::{ClientFactory, ExternalCodec};
use ztransport_proto::hello::Settings;
use ztransport_proto::time::Time;

pub use retry::{RETRIES_MAX, Replay, Retries};
pub use target::Target;

impl ClientFactory for Target {
    fn connect(&self, settings: Arc<Settings>, now: Time) -> Box<dyn ExternalCodec> {
        Box::new(connection::Connection::new(self.clone(), settings, now))
    }
}
