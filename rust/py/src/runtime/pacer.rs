//! Decides when to write a message immediately, instead of batching it.
//!
//! A message is written at once if none has been for `WRITE_PAUSE_NANOS`, because its task may go
//! on to compute and keep the event loop from flushing. So is the message of an application thread
//! that will block next.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, Timespec, clock_gettime};
use ztransport_engine::Engine;
use ztransport_engine::limits::WRITE_PAUSE_NANOS;

/// After this many messages without a write, the precise clock is read only when the cheap coarse
/// clock has ticked. Reading the precise clock costs a tenth as much as sending a message.
const PRECISE_READS_MAX: u64 = 8;

/// A rate limiter that allows one immediate write per `WRITE_PAUSE_NANOS`, so that bursts stay
/// batched.
#[derive(Default)]
pub(crate) struct Pacer {
    written_at: Option<Instant>,
    messages: u64,
    tick: Timespec,
}

impl Pacer {
    /// Counts a message, and returns whether to write now.
    #[inline(always)]
    pub(crate) fn is_due(&mut self) -> bool {
        self.messages += 1;
        if self.messages > PRECISE_READS_MAX {
            let tick = clock_gettime(ClockId::MonotonicCoarse);
            if std::mem::replace(&mut self.tick, tick) == tick {
                return false;
            }
        }
        let pause = Duration::from_nanos(WRITE_PAUSE_NANOS);
        self.written_at.is_none_or(|at| at.elapsed() >= pause)
    }

    #[cold]
    pub(crate) fn write(&mut self, engine: &mut Engine) {
        engine.flush_now();
        (self.written_at, self.messages) = (Some(Instant::now()), 0);
    }
}

/// Predicts whether an application thread will block after its next output, as in a `send` that is
/// followed by `acknowledged`. The thread then writes that output itself, which costs less than
/// waking the event loop. The outputs of a burst must still share one write.
#[derive(Default)]
pub(crate) struct ThreadPacer {
    /// The number of calls that have ended with unwritten output since a thread last blocked.
    outputs: u32,
    expects_single_output: bool,
}

impl ThreadPacer {
    /// Counts a call that ends with unwritten output, and returns whether to write now.
    #[inline]
    pub(crate) fn is_due(&mut self) -> bool {
        self.outputs = self.outputs.saturating_add(1);
        self.outputs == 1 && self.expects_single_output
    }

    /// Records that a thread blocks.
    pub(crate) fn note_wait(&mut self) {
        if self.outputs > 0 {
            self.expects_single_output = std::mem::take(&mut self.outputs) == 1;
        }
    }
}
