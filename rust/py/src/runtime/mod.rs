//! The engine of one event loop, and how waiting tasks are woken.

pub(crate) mod bell;
pub(crate) mod core;
pub(crate) mod ending;
pub(crate) mod hooks;
pub(crate) mod long_waits;
pub(crate) mod pacer;
pub(crate) mod senders;
pub(crate) mod streak;
pub(crate) mod waiters;
