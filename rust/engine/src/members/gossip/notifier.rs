//! A descriptor that one thread makes readable for another.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::{EventfdFlags, eventfd};

/// An eventfd. Repeated notifications cause one write until it is acknowledged.
#[derive(Debug)]
pub(crate) struct Notifier {
    descriptor: OwnedFd,
    is_notified: AtomicBool,
}

impl Notifier {
    pub(crate) fn new() -> io::Result<Notifier> {
        let flags = EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC;
        Ok(Notifier {
            descriptor: eventfd(0, flags)?,
            is_notified: AtomicBool::new(false),
        })
    }

    /// Makes the descriptor readable.
    pub(crate) fn notify(&self) {
        if !self.is_notified.swap(true, Ordering::AcqRel) {
            // The write fails only if the counter is full, and then the descriptor is readable
            // anyway.
            let _ = rustix::io::write(&self.descriptor, &1_u64.to_ne_bytes());
        }
    }

    /// Clears the notification. Read the shared state after this call and not before, or a
    /// notification in between is lost.
    pub(crate) fn acknowledge(&self) {
        // The read fails harmlessly if there was no notification.
        let _ = rustix::io::read(&self.descriptor, &mut [0; 8]);
        self.is_notified.store(false, Ordering::Release);
    }
}

impl AsFd for Notifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    fn is_readable(notifier: &Notifier) -> bool {
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let mut fds = [PollFd::new(notifier, PollFlags::IN)];
        poll(&mut fds, Some(&now)).unwrap() == 1
    }

    #[test]
    fn a_notifier_is_readable_from_notify_until_acknowledge() {
        let notifier = Notifier::new().unwrap();
        assert!(!is_readable(&notifier));
        (0..3).for_each(|_| notifier.notify());
        assert!(is_readable(&notifier));
        notifier.acknowledge();
        assert!(!is_readable(&notifier));
        notifier.notify();
        assert!(is_readable(&notifier));
    }
}
