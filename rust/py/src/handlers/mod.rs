//! What consumes messages: the `Message` that handlers get, their task pool, and subscriptions.

pub(crate) mod early;
pub(crate) mod inbox;
pub(crate) mod message;
pub(crate) mod pool;
pub(crate) mod response;
pub(crate) mod threads;
pub(crate) mod workers;
