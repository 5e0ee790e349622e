//! Time slices: a task that sends or receives without having to wait still yields to its loop.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use rustix::time::{ClockId, clock_gettime};

/// How long a task may go on. A pass of the loop costs a few percent of this.
pub(crate) const SLICE_NANOS: u64 = 1_000_000;
/// The same for sending under Trio, where programs expect `send` to be a checkpoint.
pub(crate) const TRIO_SEND_SLICE_NANOS: u64 = 100_000;

/// The precise clock costs a tenth of a message, so it is read once for so many. The coarse one,
/// which is cheap, covers tasks that compute between their messages.
const MESSAGES_PER_READ: u64 = 16;

/// Bytes that take about as long as one more message.
const BYTES_PER_MESSAGE: u64 = 8 * 1024;

/// The time since the loop last ran something else.
///
/// Only the thread that has the engine uses it. The atomics save readers from locking the engine
/// for each message.
#[derive(Default)]
pub(crate) struct TimeSlice {
    /// Messages until the precise clock is read; 0 before the first of a slice.
    messages_left: AtomicU64,
    began_ns: AtomicU64,
    coarse_ns: AtomicU64,
    is_over: AtomicBool,
    /// The task that began the slice, or 0 if that is not known.
    owner: AtomicUsize,
}

impl TimeSlice {
    /// The loop has run something else.
    #[inline]
    pub(crate) fn renew(&self) {
        self.messages_left.store(0, Relaxed);
        self.is_over.store(false, Relaxed);
        self.owner.store(0, Relaxed);
    }

    /// Begins a slice for a task, unless it has the present one. Returns whether it did.
    pub(crate) fn pass_to(&self, task: usize) -> bool {
        if self.owner.load(Relaxed) == task {
            return false;
        }
        self.renew();
        self.owner.store(task, Relaxed);
        self.admits(0, SLICE_NANOS)
    }

    /// Whether `admits` has refused a message.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Relaxed)
    }

    /// Counts a message; `false`: the task must yield first. The first of a slice is always admitted.
    #[inline]
    pub(crate) fn admits(&self, bytes: usize, slice_ns: u64) -> bool {
        let (left, coarse_ns) = (
            self.messages_left.load(Relaxed),
            now(ClockId::MonotonicCoarse),
        );
        let cost = 1 + bytes as u64 / BYTES_PER_MESSAGE;
        if left > cost && coarse_ns == self.coarse_ns.load(Relaxed) {
            self.messages_left.store(left - cost, Relaxed);
            return !self.is_over();
        }
        let now_ns = now(ClockId::Monotonic);
        if left == 0 {
            self.began_ns.store(now_ns, Relaxed);
        }
        self.messages_left.store(MESSAGES_PER_READ, Relaxed);
        self.coarse_ns.store(coarse_ns, Relaxed);
        let is_over = now_ns - self.began_ns.load(Relaxed) >= slice_ns;
        self.is_over.store(is_over, Relaxed);
        !is_over
    }
}

#[inline]
fn now(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
