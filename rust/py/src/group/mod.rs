//! The usual case of a group's calls, for tasks and for the threads of `ztransport.sync` alike.
//!
//! This code runs no Python, so a thread may use it under the loop lock. It reads the state that
//! `ztransport._group` keeps, and leaves every other case to that package: a missing connection or
//! credit, an ejected replica, a failed attempt and a mock clock.

pub(crate) mod choice;
pub(crate) mod router;
mod slots;
pub(crate) mod tally;
