//! The order in which handler calls (*jobs*) start, and how many start in one loop iteration.
//!
//! These rules are pure: the caller owns the tasks, the threads and the clock.

mod queue;
mod tasks;
mod turns;

use std::hash::Hash;

pub use queue::FairQueue;
pub use tasks::{Arrival, Scheduler};
pub use turns::Turns;

/// How long handlers may start back to back before the event loop serves its timers and sockets. It
/// exceeds the engine's own budget for a loop iteration, so that short handlers never reach it.
pub const HANDLER_SLICE_NANOS: u64 = 10_000_000;

/// A handler call that can wait in a queue.
pub trait Queued {
    /// Identifies a connection.
    type Connection: Copy + Eq + Hash;

    /// The connection that the job arrived on.
    fn connection(&self) -> Self::Connection;
    /// Whether the job is a one-way message, which cannot be refused.
    fn is_one_way(&self) -> bool;
    /// Identifies the node that sent the job, across its connections. It may be slow, because it is
    /// called only for the first one-way message of a burst.
    fn sender(&self) -> u64;
}
