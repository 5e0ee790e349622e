//! A delay line that holds data for a fixed time, to emulate network latency.

use std::collections::VecDeque;
use std::hint;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

/// The last part of each delay, which is spent busy-waiting. An idle virtual CPU takes about 50
/// microseconds to wake for a timer, which would add to the delay.
const SPIN_BEFORE: Duration = Duration::from_micros(100);

/// Bytes that the delay line holds for the connection in `slot`. Empty `bytes` mean that the client
/// has closed its sending half.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Chunk {
    pub(crate) slot: usize,
    pub(crate) generation: u64,
    pub(crate) bytes: Vec<u8>,
}

/// A FIFO queue that releases each chunk `delay` after it was added.
pub(crate) struct DelayLine {
    delay: Duration,
    chunks: VecDeque<(Instant, Chunk)>,
    timer: OwnedFd,
}

impl DelayLine {
    pub(crate) fn new(delay: Duration) -> io::Result<DelayLine> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        Ok(DelayLine {
            delay,
            chunks: VecDeque::new(),
            timer: timerfd_create(TimerfdClockId::Monotonic, flags)?,
        })
    }

    pub(crate) fn is_disabled(&self) -> bool {
        self.delay.is_zero()
    }

    pub(crate) fn put(&mut self, now: Instant, chunk: Chunk) -> io::Result<()> {
        self.chunks.push_back((now + self.delay, chunk));
        if self.chunks.len() == 1 {
            self.arm(now)?;
        }
        Ok(())
    }

    /// Busy-waits for the oldest chunk if it is due within `SPIN_BEFORE`. Returns the current time.
    pub(crate) fn await_due(&self) -> Instant {
        let now = Instant::now();
        match self.chunks.front() {
            Some((at, _)) if *at <= now + SPIN_BEFORE => spin_until(*at),
            _ => now,
        }
    }

    /// Removes the oldest chunk if it is due.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<Chunk> {
        let due = self.chunks.front().is_some_and(|(at, _)| *at <= now);
        due.then(|| self.chunks.pop_front())
            .flatten()
            .map(|(_, chunk)| chunk)
    }

    /// Sets the timer to fire `SPIN_BEFORE` ahead of the oldest chunk's due time, or clears it if
    /// the queue is empty.
    pub(crate) fn arm(&mut self, now: Instant) -> io::Result<()> {
        let Some((at, _)) = self.chunks.front() else {
            // Read the timerfd, so that epoll stops reporting it. The read fails harmlessly if the
            // timer has not fired.
            let _ = rustix::io::read(&self.timer, &mut [0; 8]);
            return Ok(());
        };
        // Wait at least 1 ns, because `timerfd_settime` takes a time of 0 as "disarm".
        let wait = at
            .saturating_duration_since(now + SPIN_BEFORE)
            .max(Duration::from_nanos(1));
        let zero = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let value = Itimerspec {
            it_interval: zero,
            it_value: Timespec {
                tv_sec: wait.as_secs() as i64,
                tv_nsec: i64::from(wait.subsec_nanos()),
            },
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &value)?;
        Ok(())
    }
}

impl AsFd for DelayLine {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.timer.as_fd()
    }
}

fn spin_until(at: Instant) -> Instant {
    loop {
        let now = Instant::now();
        if now >= at {
            return now;
        }
        hint::spin_loop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(slot: usize) -> Chunk {
        Chunk {
            slot,
            generation: 0,
            bytes: vec![0],
        }
    }

    #[test]
    fn delayed_chunks_are_released_in_order_and_never_before_their_delay_has_passed() {
        let start = Instant::now();
        let mut line = DelayLine::new(Duration::from_micros(200)).unwrap();
        line.put(start, chunk(1)).unwrap();
        line.put(start + Duration::from_micros(50), chunk(2))
            .unwrap();
        assert_eq!(line.pop_due(start + Duration::from_micros(199)), None);
        let at = start + Duration::from_micros(200);
        assert_eq!(line.pop_due(at), Some(chunk(1)));
        assert_eq!(line.pop_due(at), None);
        assert_eq!(line.pop_due(at + Duration::from_micros(50)), Some(chunk(2)));
    }

    #[test]
    fn await_due_spins_only_for_a_chunk_that_is_due_soon() {
        let mut line = DelayLine::new(Duration::from_micros(50)).unwrap();
        let start = Instant::now();
        line.put(start, chunk(1)).unwrap();
        let due = line.await_due();
        assert!(due >= start + Duration::from_micros(50));
        assert_eq!(line.pop_due(due), Some(chunk(1)));

        let mut line = DelayLine::new(Duration::from_secs(3600)).unwrap();
        line.put(Instant::now(), chunk(2)).unwrap();
        let now = line.await_due();
        assert_eq!(line.pop_due(now), None);
    }
}
