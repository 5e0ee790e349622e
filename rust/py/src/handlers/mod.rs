//! What consumes messages: the `Message` that handlers get, their task pool, and subscriptions.

pub(crate) mod drain;
pub(crate) mod early;
pub(crate) mod inbox;
pub(crate) mod message;
pub(crate) mod outcome;
pub(crate) mod pool;
pub(crate) mod response;
mod task;
pub(crate) mod threads;
pub(crate) mod workers;
