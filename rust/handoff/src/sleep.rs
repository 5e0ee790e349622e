//! How guests wait for an outcome, and wake each other and the loop.

use std::time::Duration;

use crate::{Events, Word};

/// What the loop and the guests of one engine share for their wake-ups.
pub struct Wakeups<W, E> {
    events: E,
    /// Mirrors the loop's event, so that a burst of calls makes one system call.
    is_loop_woken: W,
    has_poller: W,
}

impl<W: Word, E: Events> Wakeups<W, E> {
    /// Begins with the loop watching the engine, and no event set.
    pub fn new(events: E) -> Self {
        Wakeups {
            events,
            is_loop_woken: W::default(),
            has_poller: W::default(),
        }
    }

    /// Returns the events that it was made with.
    pub fn events(&self) -> &E {
        &self.events
    }

    /// Makes the loop run a turn. The caller holds the lock.
    #[inline]
    pub fn wake_loop(&self) {
        if self.is_loop_woken.load() == 0 {
            self.is_loop_woken.store(1);
            self.events.set_loop_event(true);
        }
    }

    /// The loop begins a turn, and holds the lock.
    pub fn begin_turn(&self) {
        if self.is_loop_woken.swap(0) == 1 {
            self.events.set_loop_event(false);
        }
    }

    /// Takes the polling over from the loop; none if another guest has.
    pub fn take_polling(&self) -> Option<Polling<'_, W, E>> {
        (self.has_poller.swap(1) == 0).then(|| {
            self.events.set_loop_watching(false);
            Polling(self)
        })
    }
}

/// The right to poll the engine. The loop gets it back when this is dropped.
pub struct Polling<'a, W: Word, E: Events>(&'a Wakeups<W, E>);

impl<W: Word, E: Events> Drop for Polling<'_, W, E> {
    fn drop(&mut self) {
        // In this order, or the loop would watch alongside the next poller.
        self.0.events.set_loop_watching(true);
        self.0.has_poller.store(0);
    }
}

const RUNNING: u32 = 0;
const SLEEPING: u32 = 1;
const POLLING: u32 = 2;
const RESUMED: u32 = 3;

/// One wait of a guest: what a future is to a task.
#[derive(Default)]
pub struct Sleeper<W> {
    state: W,
}

impl<W: Word> Sleeper<W> {
    /// Whether the wait is over.
    pub fn is_resumed(&self) -> bool {
        self.state.load() == RESUMED
    }

    /// Ends the wait, from any thread.
    pub fn resume<E: Events>(&self, wakeups: &Wakeups<W, E>) {
        match self.state.swap(RESUMED) {
            SLEEPING => self.state.wake(),
            POLLING => wakeups.events.interrupt_poll(),
            _ => {}
        }
    }

    /// Blocks until it is resumed, a signal arrives, `timeout` has passed or, with `polling`, the
    /// engine has work. It may also return early. Returns whether the engine has work.
    pub fn block<E: Events>(
        &self,
        polling: Option<&Polling<'_, W, E>>,
        timeout: Option<Duration>,
    ) -> bool {
        let blocked = if polling.is_some() { POLLING } else { SLEEPING };
        if !self.state.replace_if(RUNNING, blocked) {
            return false;
        }
        let has_work = if let Some(Polling(wakeups)) = polling {
            wakeups.events.poll(timeout)
        } else {
            self.state.wait(SLEEPING, timeout);
            false
        };
        self.state.replace_if(blocked, RUNNING);
        has_work
    }
}
