//! The lock and the wake-ups under every interleaving with a bounded number of preemptions.
//!
//! `LOOM_MAX_PREEMPTIONS=4 cargo test --release -p ztransport-handoff` searches deeper.

mod model;

use std::sync::Arc;

use loom::cell::Cell;
use loom::thread;
use ztransport_handoff::{Sleeper, Wakeups};

use crate::model::{Epoll, ModelFutex, Monitor};

type Lock = ztransport_handoff::Lock<ModelFutex, Monitor<usize>>;

const LOOP: usize = 1;
const THREADS: [usize; 2] = [2, 3];

fn check(preemptions: usize, test: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(preemptions);
    builder.check(test);
}

fn call(blocking: &(dyn Fn() + Sync)) {
    blocking();
}

/// Runs `application` in a new thread for each of `numbers`, and `here` in this thread, then joins
/// them.
fn run<T: 'static>(
    shared: T,
    numbers: &[usize],
    application: fn(&T, usize),
    here: fn(&T),
) -> Arc<T> {
    let shared = Arc::new(shared);
    let spawn = |&number: &usize| {
        let shared = Arc::clone(&shared);
        thread::spawn(move || application(&shared, number))
    };
    let threads: Vec<_> = numbers.iter().map(spawn).collect();
    here(&shared);
    for thread in threads {
        thread.join().expect("no application thread panics");
    }
    shared
}

#[test]
fn the_lock_is_exclusive_and_every_waiter_acquires_it() {
    // The counter is a loom `Cell`, so loom fails the test if two threads can access it without
    // being ordered by the lock.
    type Shared = (Lock, Cell<u32>);
    fn count((lock, count): &Shared, thread: usize) {
        count.set(count.get() + 1);
        assert!(lock.is_held_by(thread));
        lock.release();
    }
    check(2, || {
        let application = |shared: &Shared, thread| {
            shared.0.acquire_for_application(thread, call);
            count(shared, thread);
        };
        let event_loop = |shared: &Shared| {
            for _ in 0..2 {
                shared.0.acquire_for_loop(LOOP, call);
                count(shared, LOOP);
            }
        };
        let shared = run(
            (Lock::default(), Cell::new(0)),
            &THREADS,
            application,
            event_loop,
        );
        assert_eq!(shared.1.get(), 4);
    });
}

#[test]
fn a_waiting_thread_gets_the_lock_before_a_busy_event_loop() {
    type Shared = (Lock, Monitor<bool>, Cell<bool>);
    check(3, || {
        let shared: Shared = (Lock::default(), Monitor::default(), Cell::new(false));
        shared.0.acquire_for_loop(LOOP, call);
        let application = |(lock, is_waiting, was_served): &Shared, thread| {
            lock.acquire_for_application(thread, |blocking| {
                is_waiting.change(|is_waiting| *is_waiting = true);
                blocking();
            });
            was_served.set(true);
            lock.release();
        };
        let event_loop = |(lock, is_waiting, was_served): &Shared| {
            drop(is_waiting.wait_until(|is_waiting| *is_waiting));
            lock.release();
            lock.acquire_for_loop(LOOP, call);
            assert!(was_served.get());
        };
        run(shared, &THREADS[..1], application, event_loop);
    });
}

#[test]
fn a_busy_thread_cannot_starve_the_event_loop() {
    /// The lock, the number of times that the event loop has blocked, and whether it has acquired
    /// the lock.
    type Shared = (Lock, Monitor<u32>, Monitor<bool>);
    check(2, || {
        let application = |(lock, waits, was_served): &Shared, thread| {
            for round in 1..=2 {
                drop(waits.wait_until(|&waits| waits >= round));
                lock.release();
                lock.acquire_for_application(thread, call);
            }
            assert!(*was_served.lock());
            lock.release();
        };
        let event_loop = |(lock, waits, was_served): &Shared| {
            lock.acquire_for_loop(LOOP, |blocking| {
                waits.change(|waits| *waits += 1);
                blocking();
            });
            *was_served.lock() = true;
            waits.change(|waits| *waits = u32::MAX);
            lock.release();
        };
        let shared = Shared::default();
        shared.0.acquire_for_application(THREADS[0], call);
        run(shared, &THREADS[..1], application, event_loop);
    });
}

#[test]
fn a_waiting_thread_is_woken_whether_it_sleeps_on_a_futex_or_polls_the_engine() {
    type Shared = (Wakeups<ModelFutex, Epoll>, [Sleeper<ModelFutex>; 2]);
    check(3, || {
        let application = |(wakeups, sleepers): &Shared, thread: usize| {
            let (sleeper, polling) = (&sleepers[thread - THREADS[0]], wakeups.take_polling());
            while !sleeper.is_resumed() {
                assert!(!sleeper.block(polling.as_ref(), None));
            }
        };
        let event_loop = |(wakeups, sleepers): &Shared| {
            for sleeper in sleepers {
                sleeper.resume(wakeups);
            }
        };
        let shared = (Wakeups::new(Epoll::default()), Default::default());
        run(shared, &THREADS, application, event_loop);
    });
}

/// A model of an engine whose peer replies immediately, driven as the Python binding drives the
/// real one.
struct Engine {
    lock: Lock,
    wakeups: Wakeups<ModelFutex, Epoll>,
    /// The waiting threads whose replies have arrived and not been delivered yet. Only the holder
    /// of the lock accesses this.
    replies: Cell<Vec<Arc<Sleeper<ModelFutex>>>>,
    /// Whether a polling application thread can deliver replies itself, or must leave them to the
    /// event loop.
    can_deliver: bool,
    threads_left: Monitor<usize>,
}

impl Engine {
    fn run(numbers: &[usize], can_deliver: bool, application: fn(&Engine, usize)) {
        let engine = Engine {
            lock: Lock::default(),
            wakeups: Wakeups::new(Epoll::default()),
            replies: Cell::new(Vec::new()),
            can_deliver,
            threads_left: Monitor::default(),
        };
        *engine.threads_left.lock() = numbers.len();
        let engine = run(engine, numbers, application, Engine::serve);
        assert!(!engine.wakeups.events().0.lock().is_loop_ignoring);
    }

    fn serve(&self) {
        let events = &self.wakeups.events().0;
        while !(events.wait_until(|now| now.wakes_loop() || now.is_stopped)).is_stopped {
            self.lock.acquire_for_loop(LOOP, call);
            self.wakeups.begin_turn();
            self.read_socket();
            self.deliver();
            self.lock.release();
        }
    }

    fn read_socket(&self) {
        self.wakeups.events().0.change(|now| now.has_work = false);
    }

    fn deliver(&self) {
        for sleeper in self.replies.take() {
            sleeper.resume(&self.wakeups);
        }
    }

    /// Sends a request and waits for its reply. With `is_interrupted`, the thread gives up polling
    /// once, as it does to handle a signal.
    fn request(&self, thread: usize, is_interrupted: bool) {
        let sleeper = Arc::new(Sleeper::default());
        self.lock.acquire_for_application(thread, call);
        let mut polling = self.wakeups.take_polling();
        let mut replies = self.replies.take();
        replies.push(Arc::clone(&sleeper));
        self.replies.set(replies);
        self.wakeups.events().0.change(|now| now.has_work = true);
        self.lock.release();
        if is_interrupted {
            drop(polling);
            polling = self.wakeups.take_polling();
        }
        while !sleeper.is_resumed() {
            if sleeper.block(polling.as_ref(), None) {
                self.lock.acquire_for_application(thread, call);
                self.read_socket();
                if self.can_deliver {
                    self.deliver();
                } else {
                    polling = None;
                    self.wakeups.wake_loop();
                }
                self.lock.release();
            }
        }
    }

    /// Queues output for the event loop to flush, and then flushes it after all.
    fn send_and_flush(&self, thread: usize) {
        for step in [Wakeups::request_flush, Wakeups::withdraw_flush] {
            self.lock.acquire_for_application(thread, call);
            step(&self.wakeups);
            self.lock.release();
        }
    }

    fn leave(&self) {
        let mut left = self.threads_left.lock();
        *left -= 1;
        if *left == 0 {
            self.wakeups.events().0.change(|now| now.is_stopped = true);
        }
    }
}

fn request_once(engine: &Engine, thread: usize) {
    engine.request(thread, false);
    engine.leave();
}

#[test]
fn every_thread_gets_its_reply_whichever_thread_polls_the_engine() {
    check(2, || Engine::run(&THREADS, true, request_once));
}

#[test]
fn the_event_loop_delivers_replies_that_a_waiting_thread_has_read_but_may_not_deliver() {
    check(2, || Engine::run(&THREADS, false, request_once));
    check(3, || {
        Engine::run(&THREADS[..1], false, |engine, thread| {
            engine.request(thread, false);
            request_once(engine, thread);
        });
    });
}

#[test]
fn a_withdrawn_flush_keeps_the_wake_up_for_another_threads_reply() {
    check(2, || {
        Engine::run(&THREADS, false, |engine, thread| {
            match thread == THREADS[0] {
                true => engine.request(thread, false),
                false => engine.send_and_flush(thread),
            }
            engine.leave();
        });
    });
}

#[test]
fn no_reply_is_lost_while_a_thread_handles_a_signal() {
    check(2, || {
        Engine::run(&THREADS, true, |engine, thread| {
            engine.request(thread, true);
            engine.leave();
        });
    });
}
