//! The state of a node, and its table of handlers and subscriptions by subject.

pub(crate) mod context;
pub(crate) mod listing;
pub(crate) mod node;
pub(crate) mod routes;
