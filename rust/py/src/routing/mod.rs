//! Plain data: the state of a node, and which handler serves which subject.

pub(crate) mod context;
pub(crate) mod node;
pub(crate) mod routes;
