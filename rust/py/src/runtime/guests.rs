//! How threads other than the loop's wait for an engine.
//!
//! One waiting thread polls the engine's descriptor in place of the loop, so its reply or its next
//! request arrives without a switch of threads. The others sleep until a turn resumes them.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use pyo3::prelude::*;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, epoll, eventfd, poll};
use rustix::thread::futex;

use crate::runtime::guarded::Guarded;
use crate::runtime::loop_lock::{LoopLock, this_thread};

/// What the loop and its guests share of one engine.
pub(crate) struct Guests {
    lock: Py<LoopLock>,
    engine: Arc<OwnedFd>,
    /// What the loop polls: `loop_event`, and the engine's descriptor unless a guest polls that.
    watched: OwnedFd,
    loop_event: OwnedFd,
    is_loop_woken: AtomicBool,
    poller_event: OwnedFd,
    has_poller: AtomicBool,
    /// Futures that guests have resumed. Only the loop's thread may complete them.
    futures: Guarded<Vec<Py<PyAny>>>,
}

impl Guests {
    pub(crate) fn new(lock: Py<LoopLock>, engine: Arc<OwnedFd>) -> io::Result<Guests> {
        let event = || eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        let (watched, loop_event) = (epoll::create(epoll::CreateFlags::CLOEXEC)?, event()?);
        for source in [engine.as_fd(), loop_event.as_fd()] {
            let data = epoll::EventData::new_u64(0);
            epoll::add(&watched, source, data, epoll::EventFlags::IN)?;
        }
        Ok(Guests {
            lock,
            engine,
            watched,
            loop_event,
            is_loop_woken: AtomicBool::new(false),
            poller_event: event()?,
            has_poller: AtomicBool::new(false),
            futures: Guarded::default(),
        })
    }

    #[inline]
    pub(crate) fn lock(&self) -> &LoopLock {
        self.lock.get()
    }

    pub(crate) fn watched(&self) -> BorrowedFd<'_> {
        self.watched.as_fd()
    }

    /// Makes the loop run a turn.
    #[inline]
    pub(crate) fn wake_loop(&self) {
        if !self.is_loop_woken.load(SeqCst) && !self.is_loop_woken.swap(true, SeqCst) {
            signal(&self.loop_event);
        }
    }

    /// Has the loop complete a future.
    pub(crate) fn defer(&self, future: Py<PyAny>) {
        self.futures.lock().push(future);
        self.wake_loop();
    }

    /// The loop begins a turn. Returns the futures to complete.
    pub(crate) fn take_deferred(&self) -> Vec<Py<PyAny>> {
        if self.is_loop_woken.swap(false, SeqCst) {
            clear(&self.loop_event);
        }
        std::mem::take(&mut self.futures.lock())
    }

    /// Takes the polling over from the loop; none if another guest has.
    pub(crate) fn take_polling(&self) -> Option<Polling<'_>> {
        (!self.has_poller.swap(true, SeqCst)).then(|| {
            self.watch(epoll::EventFlags::empty());
            Polling(self)
        })
    }

    fn watch(&self, events: epoll::EventFlags) {
        // It allocates nothing, and both descriptors are open: it cannot fail.
        let data = epoll::EventData::new_u64(0);
        epoll::modify(&self.watched, &self.engine, data, events).ok();
    }
}

/// The right to poll the engine's descriptor. The loop gets it back when this is dropped.
pub(crate) struct Polling<'a>(&'a Guests);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.0.watch(epoll::EventFlags::IN);
        self.0.has_poller.store(false, SeqCst);
    }
}

const RUNNING: u32 = 0;
const SLEEPING: u32 = 1;
const POLLING: u32 = 2;
const RESUMED: u32 = 3;

/// One wait of a guest: what a future is to a task.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Sleeper {
    state: AtomicU32,
    thread: usize,
}

#[pymethods]
impl Sleeper {
    /// As of a future. A guest that gives up withdraws its waiter at once.
    #[staticmethod]
    fn cancelled() -> bool {
        false
    }
}

impl Sleeper {
    pub(crate) fn new() -> Sleeper {
        Sleeper {
            state: AtomicU32::new(RUNNING),
            thread: this_thread(),
        }
    }

    /// Whether it is the wait of the running thread.
    pub(crate) fn is_own(&self) -> bool {
        self.thread == this_thread()
    }

    pub(crate) fn is_resumed(&self) -> bool {
        self.state.load(SeqCst) == RESUMED
    }

    pub(crate) fn resume(&self, guests: &Guests) {
        match self.state.swap(RESUMED, SeqCst) {
            SLEEPING => drop(futex::wake(&self.state, futex::Flags::PRIVATE, 1)),
            POLLING => signal(&guests.poller_event),
            _ => {}
        }
    }

    /// Blocks until it is resumed, a signal arrives, `timeout` has passed or, with `polling`, the
    /// engine has work. Returns whether the engine has work.
    pub(crate) fn block(&self, polling: Option<&Polling<'_>>, timeout: Option<Duration>) -> bool {
        let blocked = if polling.is_some() { POLLING } else { SLEEPING };
        let change = |from, to| self.state.compare_exchange(from, to, SeqCst, SeqCst);
        if change(RUNNING, blocked).is_err() {
            return false;
        }
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let has_work = if let Some(Polling(guests)) = polling {
            poll_engine(guests, timeout.as_ref())
        } else {
            let flags = futex::Flags::PRIVATE;
            futex::wait(&self.state, flags, SLEEPING, timeout.as_ref()).ok();
            false
        };
        change(blocked, RUNNING).ok();
        has_work
    }
}

fn poll_engine(guests: &Guests, timeout: Option<&Timespec>) -> bool {
    let sources = [guests.engine.as_fd(), guests.poller_event.as_fd()];
    let mut sources = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN));
    poll(&mut sources, timeout).ok();
    if !sources[1].revents().is_empty() {
        clear(&guests.poller_event);
    }
    !sources[0].revents().is_empty()
}

fn signal(event: &OwnedFd) {
    rustix::io::write(event, &1_u64.to_ne_bytes()).ok();
}

fn clear(event: &OwnedFd) {
    rustix::io::read(event, &mut [0_u8; 8]).ok();
}
