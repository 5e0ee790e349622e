//! The consumers of incoming messages: handlers with their task pool and threads, and
//! subscriptions.

pub(crate) mod asyncio_tasks;
pub(crate) mod backlog;
pub(crate) mod by_connection;
pub(crate) mod drain;
pub(crate) mod early;
mod idle;
pub(crate) mod inbox;
pub(crate) mod inbox_reader;
pub(crate) mod message;
pub(crate) mod outcome;
pub(crate) mod pool;
pub(crate) mod reply;
pub(crate) mod response;
pub(crate) mod stop;
mod task;
pub(crate) mod threads;
pub(crate) mod unread;
pub(crate) mod watch;
pub(crate) mod workers;
