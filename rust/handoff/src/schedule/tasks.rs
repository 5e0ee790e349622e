//! Decides when the jobs of async handlers get a task, and when they start.
//!
//! A job *waits* in a [`FairQueue`], is *assigned* once a task has been woken or created for it,
//! and *runs* from when a task takes it. Trio runs woken tasks in random order, so a task takes the
//! oldest assigned job, not a particular one.
//!
//! **Chaining.** Creating a task, or even waking one, costs more than a short handler. So a turn
//! wakes only one task for its messages, which then takes the waiting jobs one after another
//! without returning to the event loop. If a handler suspends that task, the jobs behind it would
//! be delayed. The next turn detects this, and gives each of them, and the next [`UNCHAINED_JOBS`],
//! a task of its own.
//!
//! **Holding.** Handlers that suspend for only one loop iteration, as at a checkpoint, finish just
//! after the next turn. That turn therefore leaves its jobs to their tasks, which saves parking and
//! waking each of them. If the handlers stay suspended, those jobs start one iteration late, and
//! the next [`UNCHAINED_JOBS`] are not held back.
//!
//! **Time.** The first job after a turn begins a slice of [`HANDLER_SLICE_NANOS`]. Once that is
//! over, no job starts until the next turn, and the assigned ones wait again. That turn wakes only
//! as many tasks as the slice had time for.
//!
//! **A full pool.** One-way messages wait. They keep their senders' credit, which bounds the queue
//! and slows the senders down. Requests and streams are refused, but one-way messages alone cannot
//! shut them out: a few spare tasks serve the peers and subjects that have no part in the backlog.

use std::collections::VecDeque;
use std::mem::take;

use super::{FairQueue, HANDLER_SLICE_NANOS, Queued};

/// The maximum number of tasks created in one loop iteration. Each costs the event loop as much as
/// many messages, so a burst is spread over several iterations.
const SPAWNS_PER_TURN: usize = 64;

/// The maximum number of jobs that tasks run back to back between two turns.
const CHAINED_JOBS_PER_TURN: usize = 128;

/// How many jobs get a task each after a handler has suspended a chaining task.
const UNCHAINED_JOBS: usize = 1_024;

/// A full pool has one spare task for this many regular ones.
const TASKS_PER_SPARE: usize = 64;

/// What to do with a new job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// Find a task and [`assign`](Scheduler::assign) the job, or else queue it.
    Start,
    /// [`queue`](Scheduler::queue) the job.
    Wait,
    /// Refuse the job, because the pool is full.
    Refuse,
}

/// The jobs of one event loop's async handlers.
pub struct Scheduler<J: Queued> {
    waiting: FairQueue<J>,
    assigned: VecDeque<J>,
    running: usize,
    /// The number of jobs that may be assigned or running.
    tasks_max: usize,
    /// The requests and streams among all jobs, and among the waiting ones.
    calls: usize,
    calls_waiting: usize,
    /// How many more jobs get a task each, before chaining resumes.
    unchained_left: usize,
    /// How many more jobs get a task at once, before holding resumes.
    unheld_left: usize,
    /// How many tasks a turn may wake or create. It grows while slices suffice.
    wakes_max: usize,
    turn: Iteration,
}

/// The state of one loop iteration, from the beginning of a turn to that of the next.
#[derive(Default)]
struct Iteration {
    wakes_left: usize,
    spawns_left: usize,
    chained_left: usize,
    /// Whether a task has been woken or created that can chain.
    has_woken: bool,
    /// How many jobs may wait without a task being woken, because that many suspended handlers are
    /// expected to finish and free theirs.
    held_max: usize,
    started: usize,
    /// When the first job started, in nanoseconds.
    began: u64,
    is_over: bool,
}

impl<J: Queued> Scheduler<J> {
    /// Creates a scheduler for a pool of `tasks_max` busy tasks.
    #[must_use]
    pub fn new(tasks_max: usize) -> Self {
        Scheduler {
            waiting: FairQueue::default(),
            assigned: VecDeque::new(),
            running: 0,
            tasks_max,
            calls: 0,
            calls_waiting: 0,
            unchained_left: 0,
            unheld_left: 0,
            wakes_max: usize::MAX,
            turn: Iteration::default(),
        }
    }

    /// Changes the size of the pool.
    pub fn set_tasks_max(&mut self, tasks_max: usize) {
        self.tasks_max = tasks_max;
    }

    /// The number of jobs without a task, paused ones included.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Whether no job waits or runs.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.busy() == 0 && self.waiting.is_empty()
    }

    /// The jobs for which a task has been woken or created, but has not run yet.
    pub fn assigned(&self) -> impl Iterator<Item = &J> {
        self.assigned.iter()
    }

    /// Whether another turn must follow without waiting for I/O.
    #[inline]
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.waiting.has_ready() && self.busy() < self.tasks_max
    }

    /// Whether new messages wait for the task that this turn has already woken.
    #[inline]
    #[must_use]
    pub fn is_chaining(&self) -> bool {
        self.turn.has_woken && self.unchained_left == 0
    }

    /// Whether another task may be woken or created in this turn.
    #[must_use]
    pub fn may_wake(&self) -> bool {
        self.turn.wakes_left > 0
    }

    /// Whether another task may be created in this turn.
    #[must_use]
    pub fn may_spawn(&self) -> bool {
        self.turn.spawns_left > 0
    }

    /// Renews the budgets. At most `suspended_max` running jobs are expected to finish soon.
    pub fn begin_turn(&mut self, suspended_max: usize) {
        let (last, is_empty) = (take(&mut self.turn), !self.waiting.has_ready());
        // Jobs still wait although the last task was allowed to run more of them. So a handler has
        // suspended that task.
        if !is_empty && last.chained_left > 0 && !last.is_over && self.assigned.is_empty() {
            self.unchained_left = UNCHAINED_JOBS;
            if last.held_max > 0 {
                self.unheld_left = UNCHAINED_JOBS;
            }
        }
        self.wakes_max = match (last.is_over, is_empty) {
            (true, _) => last.started,
            (false, true) => usize::MAX,
            (false, false) => self.wakes_max.saturating_add(self.wakes_max / 4 + 1),
        };
        let may_hold = self.unchained_left > 0 && self.unheld_left == 0 && is_empty;
        self.turn = Iteration {
            wakes_left: self.wakes_max,
            spawns_left: SPAWNS_PER_TURN,
            chained_left: CHAINED_JOBS_PER_TURN,
            held_max: last.started.min(suspended_max) * usize::from(may_hold),
            ..Iteration::default()
        };
        self.waiting.rotate();
    }

    /// Decides about a new job. `can_chain` is whether it may share a task with others, and
    /// `is_alike` tells whether another job has the same subject.
    #[inline]
    pub fn arrive(&mut self, job: &J, can_chain: bool, is_alike: impl Fn(&J) -> bool) -> Arrival {
        let is_chained = can_chain && self.is_chaining();
        self.unchained_left = self.unchained_left.saturating_sub(1);
        self.unheld_left = self.unheld_left.saturating_sub(1);
        if !job.is_one_way() && self.busy() + self.calls_waiting >= self.tasks_max {
            return self.use_spare(job, is_alike);
        }
        let is_next = self.waiting.is_empty() && self.busy() < self.tasks_max;
        match is_next && !is_chained && self.turn.held_max == 0 {
            true => Arrival::Start,
            false => Arrival::Wait,
        }
    }

    /// Adds a new job that has no task.
    #[inline]
    pub fn queue(&mut self, job: J) {
        self.calls += usize::from(!job.is_one_way());
        self.calls_waiting += usize::from(!job.is_one_way());
        self.waiting.push(job);
    }

    /// Adds a new job, for which a task was woken, or created if `is_spawned`.
    #[inline]
    pub fn assign(&mut self, job: J, can_chain: bool, is_spawned: bool) {
        self.calls += usize::from(!job.is_one_way());
        self.turn.wakes_left -= 1;
        self.turn.spawns_left -= usize::from(is_spawned);
        self.turn.has_woken |= can_chain;
        self.assigned.push_back(job);
    }

    /// See [`FairQueue::pause_while`]. Call it before [`due`](Self::due) and [`chain`](Self::chain).
    #[inline]
    pub fn pause_while(&mut self, must_wait: impl FnMut(&J) -> bool) {
        self.waiting.pause_while(must_wait);
    }

    /// See [`FairQueue::resume`].
    pub fn resume(&mut self) {
        self.waiting.resume();
    }

    /// Returns the waiting job that should get a task now, at the end of a turn. To give it one,
    /// [`remove_due`](Self::remove_due) and [`assign`](Self::assign) it.
    pub fn due(&mut self) -> Option<&J> {
        if self.waiting.len() > self.turn.held_max {
            self.turn.held_max = 0;
        }
        let is_due = self.has_more() && !self.is_chaining() && self.turn.held_max == 0;
        self.waiting.front().filter(|_| is_due)
    }

    /// Removes the job that [`due`](Self::due) has returned.
    pub fn remove_due(&mut self) -> Option<J> {
        let job = self.pop()?;
        self.calls -= usize::from(!job.is_one_way());
        Some(job)
    }

    /// Starts the oldest assigned job that `fits` a task which was just woken or created.
    #[inline]
    pub fn take(&mut self, fits: impl Fn(&J) -> bool, now: impl FnOnce() -> u64) -> Option<J> {
        let position = self.assigned.iter().position(fits)?;
        self.start(now()).then(|| self.assigned.remove(position))?
    }

    /// Starts the next waiting job in a task that has just finished one, if it `fits` that task.
    #[inline]
    pub fn chain(&mut self, fits: impl FnOnce(&J) -> bool, now: impl FnOnce() -> u64) -> Option<J> {
        let may_chain = self.turn.chained_left > 0 && self.assigned.is_empty() && self.has_more();
        if !may_chain || !fits(self.waiting.front()?) || !self.start(now()) {
            return None;
        }
        self.turn.chained_left -= 1;
        self.pop()
    }

    /// Records that a running job has ended. Returns whether a turn must follow, because jobs were
    /// waiting for its place in the pool.
    #[inline]
    pub fn finish(&mut self, is_one_way: bool) -> bool {
        let had_more = self.has_more();
        self.running -= 1;
        self.calls -= usize::from(!is_one_way);
        self.has_more() && !had_more
    }

    /// Makes the assigned jobs wait again, because a task that was woken will not take one. All go
    /// back, to keep their order.
    pub fn unassign(&mut self) {
        while let Some(job) = self.assigned.pop_back() {
            self.calls_waiting += usize::from(!job.is_one_way());
            self.waiting.push_front(job);
        }
    }

    /// Removes and returns the jobs that match and have not started.
    pub fn extract(&mut self, matches: impl Fn(&J) -> bool) -> Vec<J> {
        let (mut extracted, kept): (Vec<J>, Vec<J>) = self.assigned.drain(..).partition(&matches);
        self.assigned = kept.into();
        let waiting = self.waiting.extract(matches);
        let calls = |jobs: &[J]| jobs.iter().filter(|job| !job.is_one_way()).count();
        self.calls_waiting -= calls(&waiting);
        extracted.extend(waiting);
        self.calls -= calls(&extracted);
        extracted
    }

    #[inline]
    fn busy(&self) -> usize {
        self.running + self.assigned.len()
    }

    #[inline]
    fn pop(&mut self) -> Option<J> {
        let job = self.waiting.pop()?;
        self.calls_waiting -= usize::from(!job.is_one_way());
        Some(job)
    }

    /// Counts a job as running, or ends the slice and returns `false`.
    #[inline]
    fn start(&mut self, now: u64) -> bool {
        if self.turn.started == 0 {
            self.turn.began = now;
        } else if self.turn.is_over || now.saturating_sub(self.turn.began) >= HANDLER_SLICE_NANOS {
            (self.turn.is_over, self.turn.wakes_left) = (true, 0);
            self.unassign();
            return false;
        }
        self.turn.started += 1;
        self.running += 1;
        true
    }

    /// Decides about a request or stream that finds the pool full.
    #[cold]
    fn use_spare(&mut self, job: &J, is_alike: impl Fn(&J) -> bool) -> Arrival {
        if self.calls >= self.tasks_max / TASKS_PER_SPARE
            || self.waiting.has_jobs_from(job.connection())
            || self.waiting.front().is_some_and(is_alike)
        {
            return Arrival::Refuse;
        }
        self.turn.wakes_left = self.turn.wakes_left.max(1);
        self.turn.spawns_left = self.turn.spawns_left.max(1);
        Arrival::Start
    }
}
