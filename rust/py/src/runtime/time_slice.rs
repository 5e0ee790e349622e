//! Time slices, which make a task yield to its event loop even if its sends and receives never
//! wait.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use rustix::time::{ClockId, clock_gettime};

/// How long a task may send or receive before it must yield to the event loop. The loop iteration
/// that follows costs a few percent of this time.
const SLICE_NANOS: u64 = 1_000_000;
/// Trio programs expect `send` to be a checkpoint, so a sender looks for a cancellation this often.
/// The first slices of a burst are as short, and then they double.
const CHECKPOINT_NANOS: u64 = 100_000;
/// A pause of this length ends a burst.
const BURST_PAUSE_NANOS: u64 = 10_000_000;

/// The precise clock is read once per this many messages, because a reading costs a tenth as much
/// as a message. The cheap coarse clock is read every time, to catch tasks that compute between
/// messages.
const MESSAGES_PER_READ: u64 = 16;

/// When messages are counted between clock readings, each multiple of this payload size counts as
/// one more message, since it takes about as long to send.
const BYTES_PER_MESSAGE: u64 = 8 * 1024;

/// Measures how long the current task has run since the event loop last had control.
///
/// Only the thread that owns the engine uses it. The fields are atomic so that a reader need not
/// lock the engine for each message.
#[derive(Default)]
pub(crate) struct TimeSlice {
    /// The number of messages until the precise clock is read again; 0 before a slice's first
    /// message.
    messages_left: AtomicU64,
    began_ns: AtomicU64,
    /// When a sender under Trio last looked for a cancellation.
    checked_ns: AtomicU64,
    /// When the current burst of sending under Trio began.
    burst_ns: AtomicU64,
    coarse_ns: AtomicU64,
    is_over: AtomicBool,
    /// The id of the task that began the slice, or 0 if that is not known.
    owner: AtomicUsize,
    /// For tests: unless 0, slices ignore the clock and run out at one in this many messages.
    one_in: AtomicU64,
    /// The state of the generator that picks those messages.
    random: AtomicU64,
}

impl TimeSlice {
    /// Starts a new slice, because the event loop has had control.
    #[inline]
    pub(crate) fn renew(&self) {
        self.messages_left.store(0, Relaxed);
        self.is_over.store(false, Relaxed);
        self.owner.store(0, Relaxed);
    }

    /// Starts a new time slice for the task with id `task`, unless the current slice already
    /// belongs to that task. Returns whether it started one.
    pub(crate) fn pass_to(&self, task: usize) -> bool {
        if self.owner.load(Relaxed) == task {
            return false;
        }
        self.renew();
        self.owner.store(task, Relaxed);
        self.admits(0)
    }

    /// Whether the current task has used up its time slice, as last determined by `admits`.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Relaxed)
    }

    /// Counts a message against the slice. Returns `false` if the task must yield first. The first
    /// message of a slice is always admitted.
    #[inline(always)]
    pub(crate) fn admits(&self, bytes: usize) -> bool {
        self.admits_unless(bytes, None::<fn() -> bool>)
    }

    /// Like `admits`, for a sender under Trio, whose slice ends early if it `is_cancelled`.
    #[inline(always)]
    pub(crate) fn admits_unless(
        &self,
        bytes: usize,
        is_cancelled: Option<impl FnOnce() -> bool>,
    ) -> bool {
        let (left, coarse_ns) = (
            self.messages_left.load(Relaxed),
            now(ClockId::MonotonicCoarse),
        );
        let cost = 1 + bytes as u64 / BYTES_PER_MESSAGE;
        if left > cost && coarse_ns == self.coarse_ns.load(Relaxed) {
            self.messages_left.store(left - cost, Relaxed);
            return !self.is_over();
        }
        if self.one_in.load(Relaxed) != 0 {
            return self.admits_by_seed(left == 0);
        }
        let now_ns = now(ClockId::Monotonic);
        if left == 0 {
            self.began_ns.store(now_ns, Relaxed);
        }
        self.messages_left.store(MESSAGES_PER_READ, Relaxed);
        self.coarse_ns.store(coarse_ns, Relaxed);
        let is_over = self.is_over()
            || now_ns - self.began_ns.load(Relaxed) >= SLICE_NANOS
            || is_cancelled.is_some_and(|is_cancelled| self.ends_early(now_ns, is_cancelled));
        self.is_over.store(is_over, Relaxed);
        !is_over
    }

    /// Whether a Trio sender's slice has lasted as long as its burst had before, or is cancelled.
    #[inline(never)]
    fn ends_early(&self, now_ns: u64, is_cancelled: impl FnOnce() -> bool) -> bool {
        let (began_ns, checked_ns) = (self.began_ns.load(Relaxed), self.checked_ns.load(Relaxed));
        if now_ns - checked_ns.max(began_ns) < CHECKPOINT_NANOS {
            return false;
        }
        self.checked_ns.store(now_ns, Relaxed);
        if now_ns - checked_ns >= BURST_PAUSE_NANOS {
            self.burst_ns.store(began_ns, Relaxed);
        }
        now_ns - began_ns >= began_ns - self.burst_ns.load(Relaxed) || is_cancelled()
    }

    /// Makes slices run out at one in `one_in` messages, picked by `seed`, instead of by the clock.
    pub(crate) fn expire_by_seed(&self, seed: u64, one_in: u64) {
        self.random.store(seed, Relaxed);
        self.one_in.store(one_in, Relaxed);
        self.renew();
    }

    /// Whether a test's seed ends the slice at this message or handler.
    #[inline]
    pub(crate) fn runs_out_by_seed(&self) -> bool {
        let one_in = self.one_in.load(Relaxed);
        if one_in == 0 {
            return false;
        }
        // Knuth's linear congruential generator, whose high bits are the random ones.
        let random = (self.random.load(Relaxed))
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        self.random.store(random, Relaxed);
        (random >> 33).is_multiple_of(one_in)
    }

    #[cold]
    fn admits_by_seed(&self, is_first: bool) -> bool {
        // With one message left, `admits` never takes its fast path.
        self.messages_left.store(1, Relaxed);
        let runs_out = self.runs_out_by_seed() && !is_first;
        !(self.is_over.fetch_or(runs_out, Relaxed) || runs_out)
    }
}

#[inline(always)]
fn now(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
