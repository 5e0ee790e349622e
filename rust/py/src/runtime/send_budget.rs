//! The send budget: a task that has sent for 100 µs yields to others.

use std::time::{Duration, Instant};

/// A task that sends for longer lets others run.
const SENDING_MAX: Duration = Duration::from_micros(100);

/// The clock is read once for so many messages: reading it costs a tenth of sending one.
const MESSAGES_PER_LOOK: usize = 8;

/// Bytes that take about as long as one more message.
const BYTES_PER_MESSAGE: usize = 16 * 1024;

/// Messages that were sent since the loop last ran something else.
pub(crate) struct SendBudget {
    began: Instant,
    messages: usize,
    look_at: usize,
    is_over: bool,
}

impl SendBudget {
    pub(crate) fn new() -> SendBudget {
        SendBudget {
            began: Instant::now(),
            messages: 0,
            look_at: MESSAGES_PER_LOOK,
            is_over: false,
        }
    }

    /// The loop has run something else.
    pub(crate) fn end(&mut self) {
        self.messages = 0;
        self.is_over = false;
    }

    /// Whether the sender is to let others run.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }

    /// Counts a message that is to be sent; `false`: the task must yield first.
    #[inline]
    pub(crate) fn goes_on(&mut self, bytes: usize) -> bool {
        if self.messages == 0 {
            self.began = Instant::now();
            self.look_at = MESSAGES_PER_LOOK;
        }
        self.messages += 1 + bytes / BYTES_PER_MESSAGE;
        if self.messages >= self.look_at {
            self.look_at = self.messages + MESSAGES_PER_LOOK;
            self.is_over = self.began.elapsed() >= SENDING_MAX;
        }
        !self.is_over
    }
}
