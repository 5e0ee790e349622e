//! Peers as Python sees them: their connections, requests and events.

pub(crate) mod calls;
pub(crate) mod link;

pub(crate) mod ticket;
