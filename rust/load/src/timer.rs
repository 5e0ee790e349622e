//! A timerfd that wakes the event loop for the next scheduled send.
//!
//! A timeout argument to `poll` would be worse in two ways. The kernel would arm and cancel a timer
//! for every message that arrives first, and in a virtual machine each of those is a VM exit that
//! takes longer than a send. Such timeouts are also subject to timer slack of 50 microseconds, more
//! than the gap between two sends.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A descriptor that becomes readable at a time on the [`now_nanos`](crate::clock::now_nanos)
/// clock.
pub(crate) struct Timer {
    descriptor: OwnedFd,
    at: Option<u64>,
}

impl Timer {
    pub(crate) fn new() -> Result<Timer, String> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let descriptor = timerfd_create(TimerfdClockId::Monotonic, flags)
            .map_err(|error| format!("the kernel gives no timer: {error}"))?;
        Ok(Timer {
            descriptor,
            at: None,
        })
    }

    /// Arms the timer for `at`, or disarms it for `None`. An unchanged value costs no system call.
    pub(crate) fn set(&mut self, at: Option<u64>) -> Result<(), String> {
        if self.at == at {
            return Ok(());
        }
        let setting = Itimerspec {
            it_interval: time(0),
            // `timerfd_settime` takes a time of 0 as "disarm", so a real deadline must be at least
            // 1 ns.
            it_value: at.map_or(time(0), |at| time(at.max(1))),
        };
        timerfd_settime(&self.descriptor, TimerfdTimerFlags::ABSTIME, &setting)
            .map_err(|error| format!("the kernel sets no timer: {error}"))?;
        self.at = at;
        Ok(())
    }
}

impl AsFd for Timer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

fn time(nanos: u64) -> Timespec {
    Timespec {
        tv_sec: (nanos / NANOS_PER_SECOND) as i64,
        tv_nsec: (nanos % NANOS_PER_SECOND) as i64,
    }
}

#[cfg(test)]
mod tests {
    use rustix::event::{PollFd, PollFlags, poll};

    use super::*;
    use crate::clock::now_nanos;

    fn is_readable(timer: &Timer) -> bool {
        let now = time(0);
        poll(&mut [PollFd::new(timer, PollFlags::IN)], Some(&now)) == Ok(1)
    }

    #[test]
    fn timer_is_readable_from_its_deadline_until_it_is_set_again() {
        let mut timer = Timer::new().unwrap();
        assert!(!is_readable(&timer));
        let past = now_nanos() - 1;
        for (at, readable) in [
            (Some(past), true),
            (Some(u64::MAX / 2), false),
            (Some(0), true),
        ] {
            timer.set(at).unwrap();
            assert_eq!(is_readable(&timer), readable, "{at:?}");
            timer.set(at).unwrap();
            assert_eq!(is_readable(&timer), readable, "{at:?} again");
        }
        timer.set(None).unwrap();
        assert!(!is_readable(&timer));
    }
}
