//! Peer handles, and the requests and one-way messages that Python sends through them.

mod calls;
pub(crate) mod departed;
pub(crate) mod entry;
pub(crate) mod fault;
pub(crate) mod handle;
mod methods;
pub(crate) mod reply;
pub(crate) mod ticket;
