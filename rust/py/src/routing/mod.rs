//! Which handler serves which subject.

pub(crate) mod ambient;
pub(crate) mod routes;
