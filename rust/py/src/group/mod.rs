//! The fast path of a group's calls, for tasks and for the threads of `ztransport.sync` alike.
//!
//! This code runs no Python, so a thread may use it under the loop lock. It reads the state that
//! `ztransport._group` keeps, by the names of its attributes, which the Python classes list. It
//! defers every other case to that package, on the event loop: a missing connection or credit, an
//! ejected replica, a failed attempt and a mock clock.

pub(crate) mod choice;
pub(crate) mod chosen;
pub(crate) mod router;
mod slots;
pub(crate) mod tally;
