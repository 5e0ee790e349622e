//! Dispatch of incoming messages to handlers and subscriptions.

pub(crate) mod ambient;
pub(crate) mod dispatch;
pub(crate) mod inbox;
pub(crate) mod message;
pub(crate) mod oneway;
pub(crate) mod pool;
pub(crate) mod routes;
pub(crate) mod workers;
