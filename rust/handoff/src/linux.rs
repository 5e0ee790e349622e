//! Futexes, eventfd and epoll behind the traits of this crate.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, epoll, eventfd, poll};
use rustix::thread::futex;

use crate::{Atomic, Events, Futex};

macro_rules! atomic {
    ($atomic:ty, $number:ty) => {
        impl Atomic<$number> for $atomic {
            #[inline]
            fn load(&self) -> $number {
                self.load(SeqCst)
            }

            #[inline]
            fn store(&self, value: $number) {
                self.store(value, SeqCst);
            }

            #[inline]
            fn swap(&self, value: $number) -> $number {
                self.swap(value, SeqCst)
            }

            #[inline]
            fn replace_if(&self, old: $number, new: $number) -> bool {
                self.compare_exchange(old, new, SeqCst, SeqCst).is_ok()
            }
        }
    };
}

atomic!(AtomicU32, u32);
atomic!(AtomicUsize, usize);

impl Futex for AtomicU32 {
    #[inline]
    fn add(&self, change: i32) {
        self.fetch_add(change.cast_unsigned(), SeqCst);
    }

    fn wait(&self, seen: u32, timeout: Option<Duration>) {
        futex::wait(
            self,
            futex::Flags::PRIVATE,
            seen,
            timespec(timeout).as_ref(),
        )
        .ok();
    }

    fn wake(&self) {
        futex::wake(self, futex::Flags::PRIVATE, u32::MAX >> 1).ok();
    }
}

/// The descriptors that the event loop and the polling application thread block on.
///
/// Each operation holds them while it runs. So [`close`](Descriptors::close) takes none away from a
/// thread that polls, and that thread can still be interrupted.
pub struct Descriptors {
    owner: Mutex<Option<Arc<Open>>>,
    open: Weak<Open>,
}

struct Open {
    engine: Arc<OwnedFd>,
    /// The epoll set that the event loop waits on. It contains `loop_event` and the engine's
    /// descriptor, which is disabled while another thread polls the engine in the loop's place.
    watched: OwnedFd,
    loop_event: OwnedFd,
    poller_event: OwnedFd,
}

impl Descriptors {
    /// Creates the descriptors. `engine` must be readable whenever the engine has work.
    ///
    /// # Errors
    /// The process has no descriptors left.
    pub fn new(engine: Arc<OwnedFd>) -> io::Result<Descriptors> {
        let event = || eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        let (watched, loop_event) = (epoll::create(epoll::CreateFlags::CLOEXEC)?, event()?);
        for source in [engine.as_fd(), loop_event.as_fd()] {
            let data = epoll::EventData::new_u64(0);
            epoll::add(&watched, source, data, epoll::EventFlags::IN)?;
        }
        let open = Arc::new(Open {
            engine,
            watched,
            loop_event,
            poller_event: event()?,
        });
        Ok(Descriptors {
            open: Arc::downgrade(&open),
            owner: Mutex::new(Some(open)),
        })
    }

    /// Returns the descriptor that is readable when the event loop must poll the engine; `None`
    /// once it is closed.
    pub fn watched(&self) -> Option<RawFd> {
        self.open.upgrade().map(|open| open.watched.as_raw_fd())
    }

    /// Closes the descriptors as soon as no thread uses them. A poll then returns immediately, so
    /// every sleeper must be resumed.
    pub fn close(&self) {
        if let Ok(mut owner) = self.owner.lock() {
            *owner = None;
        }
    }
}

impl Events for Descriptors {
    fn set_loop_event(&self, is_set: bool) {
        if let Some(open) = self.open.upgrade() {
            set(&open.loop_event, is_set);
        }
    }

    fn set_loop_watching(&self, is_watching: bool) {
        let mut events = epoll::EventFlags::empty();
        events.set(epoll::EventFlags::IN, is_watching);
        if let Some(open) = self.open.upgrade() {
            // `epoll::modify` cannot fail here: it allocates nothing, and both descriptors are open.
            let data = epoll::EventData::new_u64(0);
            epoll::modify(&open.watched, &open.engine, data, events).ok();
        }
    }

    fn interrupt_poll(&self) {
        if let Some(open) = self.open.upgrade() {
            set(&open.poller_event, true);
        }
    }

    fn poll(&self, timeout: Option<Duration>) -> bool {
        let Some(open) = self.open.upgrade() else {
            return false;
        };
        let sources = [open.engine.as_fd(), open.poller_event.as_fd()];
        let mut sources = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN));
        poll(&mut sources, timespec(timeout).as_ref()).ok();
        if !sources[1].revents().is_empty() {
            set(&open.poller_event, false);
        }
        !sources[0].revents().is_empty()
    }
}

fn set(event: &OwnedFd, is_set: bool) {
    match is_set {
        true => rustix::io::write(event, &1_u64.to_ne_bytes()).ok(),
        false => rustix::io::read(event, &mut [0_u8; 8]).ok(),
    };
}

fn timespec(timeout: Option<Duration>) -> Option<Timespec> {
    timeout.and_then(|timeout| Timespec::try_from(timeout).ok())
}
