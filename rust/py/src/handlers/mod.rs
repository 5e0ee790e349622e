//! Dispatch of incoming messages to handlers and subscriptions.

pub(crate) mod inbox;
pub(crate) mod message;
pub(crate) mod pool;
pub(crate) mod workers;
