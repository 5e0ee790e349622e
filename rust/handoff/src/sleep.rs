//! Blocking application threads until their results arrive, and waking them and the event loop.

use std::time::Duration;

use crate::{Events, Futex};

const NOT_WOKEN: u32 = 0;
const WOKEN_TO_FLUSH: u32 = 1;
const WOKEN: u32 = 2;

/// The wake-up state that the event loop and the application threads of one engine share.
pub struct Wakeups<W, E> {
    events: E,
    /// Whether the event that wakes the event loop is set, and why. Tracking that here lets a burst
    /// of wake-ups cost one system call.
    loop_state: W,
    has_poller: W,
}

impl<W: Futex, E: Events> Wakeups<W, E> {
    /// Creates the state, with the event loop watching the engine and no event set.
    pub fn new(events: E) -> Self {
        Wakeups {
            events,
            loop_state: W::default(),
            has_poller: W::default(),
        }
    }

    /// Returns the events that were passed to [`Wakeups::new`].
    pub fn events(&self) -> &E {
        &self.events
    }

    /// Makes the event loop poll the engine. The caller must hold the lock.
    #[inline]
    pub fn wake_loop(&self) {
        if self.loop_state.swap(WOKEN) == NOT_WOKEN {
            self.events.set_loop_event(true);
        }
    }

    /// Like [`wake_loop`](Wakeups::wake_loop), if the loop only has to flush the output.
    #[inline]
    pub fn request_flush(&self) {
        if self.loop_state.load() == NOT_WOKEN {
            self.loop_state.store(WOKEN_TO_FLUSH);
            self.events.set_loop_event(true);
        }
    }

    /// Undoes [`request_flush`](Wakeups::request_flush), unless the loop was also woken for other
    /// work. The caller must flush the output before it releases the lock.
    pub fn withdraw_flush(&self) {
        if self.loop_state.replace_if(WOKEN_TO_FLUSH, NOT_WOKEN) {
            self.events.set_loop_event(false);
        }
    }

    /// Clears the wake-up when the event loop starts to poll the engine. The caller must hold the
    /// lock.
    pub fn begin_turn(&self) {
        if self.loop_state.swap(NOT_WOKEN) != NOT_WOKEN {
            self.events.set_loop_event(false);
        }
    }

    /// Takes over polling the engine from the event loop; `None` if another application thread
    /// already has.
    pub fn take_polling(&self) -> Option<Polling<'_, W, E>> {
        (self.has_poller.swap(1) == 0).then(|| {
            self.events.set_loop_watching(false);
            Polling(self)
        })
    }
}

/// The exclusive right of one application thread to poll the engine's descriptor. When it is
/// dropped, the event loop watches the descriptor again.
pub struct Polling<'a, W: Futex, E: Events>(&'a Wakeups<W, E>);

impl<W: Futex, E: Events> Drop for Polling<'_, W, E> {
    fn drop(&mut self) {
        // Let the event loop watch the engine again before clearing `has_poller`. In the other
        // order, another thread could take over polling in between, and both would then watch the
        // engine.
        self.0.events.set_loop_watching(true);
        self.0.has_poller.store(0);
    }
}

const RUNNING: u32 = 0;
const SLEEPING: u32 = 1;
const POLLING: u32 = 2;
const RESUMED: u32 = 3;

/// A one-shot signal on which an application thread waits for one result, as a task waits on a
/// future.
#[derive(Default)]
pub struct Sleeper<W> {
    state: W,
}

impl<W: Futex> Sleeper<W> {
    /// Whether [`resume`](Sleeper::resume) has been called.
    pub fn is_resumed(&self) -> bool {
        self.state.load() == RESUMED
    }

    /// Ends the wait. Any thread may call this.
    pub fn resume<E: Events>(&self, wakeups: &Wakeups<W, E>) {
        match self.state.swap(RESUMED) {
            SLEEPING => self.state.wake(),
            POLLING => wakeups.events.interrupt_poll(),
            _ => {}
        }
    }

    /// Blocks until the sleeper is resumed, a signal arrives, `timeout` passes or, with `polling`,
    /// the engine has work. Spurious wake-ups are possible. Returns whether the engine has work.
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
