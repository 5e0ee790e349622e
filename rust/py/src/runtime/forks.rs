//! Counts forks, so that the child of one does not use its parent's engines and locks.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

static FORKS: AtomicU32 = AtomicU32::new(0);

/// Returns the number of forks that have led to this process. An object that was created under
/// another number belongs to an ancestor.
#[inline(always)]
pub(crate) fn count() -> u32 {
    FORKS.load(Relaxed)
}

/// Records a fork in the child process.
pub(crate) fn note_fork() {
    FORKS.fetch_add(1, Relaxed);
}
