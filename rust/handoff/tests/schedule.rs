//! Checks the handler scheduler against a model: one list of all jobs, in the order of arrival.

use std::collections::BTreeMap;

use ztransport_handoff::schedule::{
    Arrival, FairQueue, HANDLER_SLICE_NANOS, Queued, Scheduler, Turns,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Job {
    id: u64,
    connection: u64,
    is_one_way: bool,
}

impl Queued for Job {
    type Connection = u64;

    fn connection(&self) -> u64 {
        self.connection
    }

    fn is_one_way(&self) -> bool {
        self.is_one_way
    }

    /// Each sender has two connections, and one node serves the even senders.
    fn sender(&self) -> u64 {
        self.connection / 2
    }
}

impl Job {
    fn node(&self) -> u64 {
        self.sender() % 2
    }

    /// Whether this job must start before `later`, if it arrived first.
    fn precedes(&self, later: &Job) -> bool {
        self.connection == later.connection
            || (self.is_one_way && later.is_one_way && self.sender() == later.sender())
    }
}

fn job(id: u64, connection: u64, is_one_way: bool) -> Job {
    Job {
        id,
        connection,
        is_one_way,
    }
}

/// The scheduler, the tasks that an event loop would have, and the model.
struct Pool {
    scheduler: Scheduler<Job>,
    tasks_max: usize,
    random: u64,
    now: u64,
    /// The model: the jobs that were accepted and have not started.
    pending: BTreeMap<u64, Job>,
    /// The nodes of the tasks that were woken and have not run yet.
    woken: Vec<u64>,
    suspended: Vec<Job>,
    /// When the first job since the last turn started.
    slice_began: Option<u64>,
    /// Whether the event loop has been asked for another turn.
    is_turn_due: bool,
    arrived: u64,
}

impl Pool {
    fn new(seed: u64, tasks_max: usize) -> Pool {
        Pool {
            scheduler: Scheduler::new(tasks_max),
            tasks_max,
            random: seed,
            now: 0,
            pending: BTreeMap::new(),
            woken: Vec::new(),
            suspended: Vec::new(),
            slice_began: None,
            is_turn_due: false,
            arrived: 0,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random = (self.random.wrapping_mul(6_364_136_223_846_793_005))
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    fn has_task(&self) -> bool {
        self.scheduler.may_wake() && self.scheduler.may_spawn()
    }

    fn wake(&mut self, job: Job) {
        self.scheduler.assign(job, true, true);
        self.woken.push(job.node());
    }

    fn arrive(&mut self, connection: u64, is_one_way: bool) -> Arrival {
        self.arrived += 1;
        let job = job(self.arrived, connection, is_one_way);
        let arrival = self.scheduler.arrive(&job, true, |_| false);
        match arrival {
            Arrival::Refuse => {
                assert!(!is_one_way, "a one-way message was refused");
                assert!(self.pending.len() + self.suspended.len() >= self.tasks_max);
                return arrival;
            }
            Arrival::Start if self.has_task() => self.wake(job),
            _ => self.scheduler.queue(job),
        }
        self.pending.insert(job.id, job);
        arrival
    }

    fn turn(&mut self, arrivals: &[(u64, bool)]) {
        self.scheduler.begin_turn(self.suspended.len());
        self.slice_began = None;
        for &(connection, is_one_way) in arrivals {
            self.arrive(connection, is_one_way);
        }
        while self.has_task() && self.scheduler.due().is_some() {
            let job = self.scheduler.remove_due().expect("a job is due");
            self.wake(job);
        }
        self.is_turn_due = self.scheduler.has_more();
    }

    /// Runs a job, and those that its task chains, until one suspends.
    fn run(&mut self, mut next: Option<Job>) {
        while let Some(job) = next {
            assert_eq!(self.pending.remove(&job.id), Some(job), "it started twice");
            let mut earlier = self.pending.range(..job.id);
            assert_eq!(earlier.find(|(_, other)| other.precedes(&job)), None);
            assert!(self.now - *self.slice_began.get_or_insert(self.now) < HANDLER_SLICE_NANOS);
            assert!(self.suspended.len() < self.tasks_max + self.tasks_max / 64);
            if self.below(40) == 0 {
                self.now += HANDLER_SLICE_NANOS / 2;
            }
            if self.below(3) == 0 {
                return self.suspended.push(job);
            }
            next = self.finish(job);
        }
    }

    fn finish(&mut self, job: Job) -> Option<Job> {
        self.is_turn_due |= self.scheduler.finish(job.is_one_way);
        let is_reused = self.below(10) > 0;
        (self.scheduler).chain(|next| is_reused && next.node() == job.node(), || self.now)
    }

    /// Runs the woken tasks in random order. Some were cancelled before they ran.
    fn run_woken(&mut self) {
        while !self.woken.is_empty() {
            let index = self.below(self.woken.len());
            let node = self.woken.swap_remove(index);
            let taken = if self.below(50) == 0 {
                self.scheduler.unassign();
                None
            } else {
                (self.scheduler).take(|job| job.node() == node, || self.now)
            };
            self.is_turn_due |= taken.is_none();
            self.run(taken);
        }
    }

    fn resume(&mut self, count: usize) {
        for _ in 0..count.min(self.suspended.len()) {
            let index = self.below(self.suspended.len());
            let job = self.suspended.swap_remove(index);
            let next = self.finish(job);
            self.run(next);
        }
    }

    fn stop_node(&mut self, node: u64) {
        for job in self.scheduler.extract(|job| job.node() == node) {
            assert_eq!(self.pending.remove(&job.id), Some(job));
        }
        assert!(self.pending.values().all(|job| job.node() != node));
    }

    fn step(&mut self) {
        let mut arrivals = Vec::new();
        for _ in 0..self.below(4) {
            let kind = (self.below(8) as u64, self.below(3) > 0);
            let count = if self.below(20) == 0 { 200 } else { 2 };
            arrivals.extend(std::iter::repeat_n(kind, count));
        }
        self.turn(&arrivals);
        if self.below(100) == 0 {
            self.stop_node(1);
        }
        let (before, after) = (self.below(6), self.below(6));
        self.resume(before);
        self.run_woken();
        self.resume(after);
    }
}

#[test]
fn each_accepted_job_starts_once_in_order_and_within_a_slice() {
    for seed in 0..120 {
        let mut pool = Pool::new(seed, [1, 3, 64, 200][seed as usize % 4]);
        for _ in 0..100 {
            pool.step();
        }
        // From here on, turns happen only on request, so a missed one strands a job.
        for _ in 0..100_000 {
            if pool.is_turn_due {
                pool.turn(&[]);
                pool.run_woken();
            } else if pool.suspended.is_empty() {
                break;
            } else {
                let is_full = pool.suspended.len() >= pool.tasks_max;
                assert!(
                    is_full || pool.pending.is_empty(),
                    "seed {seed}: a job waits"
                );
                pool.resume(1);
            }
        }
        assert!(pool.pending.is_empty(), "seed {seed}: a job is stranded");
        assert!(!pool.is_turn_due, "seed {seed}: the loop spins");
    }
}

/// Returns a pool whose tasks are all taken by one-way messages, with more of them waiting.
fn full_pool() -> Pool {
    let mut pool = Pool::new(0, 128);
    pool.turn(&[(0, true); 1_000]);
    while pool.suspended.len() < 128 {
        pool.run_woken();
        pool.turn(&[]);
    }
    pool
}

#[test]
fn a_full_pool_asks_for_a_turn_only_when_a_task_is_free() {
    let mut pool = full_pool();
    assert!(pool.scheduler.waiting() > 0 && !pool.scheduler.has_more());
    assert!(pool.scheduler.finish(true));
}

#[test]
fn spare_tasks_serve_only_peers_and_subjects_outside_the_backlog() {
    let mut pool = full_pool();
    assert_eq!(pool.arrive(0, false), Arrival::Refuse);
    let alike = pool.scheduler.arrive(&job(0, 2, false), true, |_| true);
    assert_eq!(alike, Arrival::Refuse);
    let arrivals = [2, 4, 6].map(|connection| pool.arrive(connection, false));
    assert_eq!(arrivals, [Arrival::Start, Arrival::Start, Arrival::Refuse]);
}

#[test]
fn a_new_peer_waits_at_most_one_slice_behind_old_bursts() {
    let mut queue = FairQueue::default();
    for id in 0..10_000 {
        queue.push(job(id, id % 100 * 2, true));
    }
    let slice = |queue: &mut FairQueue<Job>| {
        let served = queue.pop().unwrap();
        queue.rotate();
        served.connection
    };
    for _ in 0..200 {
        slice(&mut queue);
    }
    for _ in 0..10 {
        queue.push(job(0, 1_000, false));
        assert!(slice(&mut queue) == 1_000 || slice(&mut queue) == 1_000);
    }
}

#[test]
fn new_peers_do_not_starve_a_burst() {
    let mut queue = FairQueue::default();
    for id in 0..100 {
        queue.push(job(id, 0, true));
    }
    let mut served = 0;
    for connection in 2..102 {
        queue.push(job(0, connection, false));
        served += usize::from(queue.pop().unwrap().connection == 0);
        queue.rotate();
    }
    assert!(served >= 50);
}

#[test]
fn jobs_with_one_key_get_their_turns_in_order_and_delay_no_other_key() {
    let mut turns = Turns::default();
    let arrivals = [(7, 'a'), (7, 'b'), (8, 'c'), (7, 'd')];
    let started = arrivals.map(|(key, job)| turns.arrive(key, job));
    assert_eq!(started, [Some('a'), None, Some('c'), None]);
    assert_eq!(
        (turns.len(), Vec::from_iter(turns.oldest())),
        (2, vec![&'b'])
    );
    let next = [8, 7, 7, 7].map(|key| turns.end(key));
    assert_eq!(next, [None, Some('b'), Some('d'), None]);
    assert!(turns.is_empty());
    assert_eq!(
        (turns.arrive(7, 'e'), turns.arrive(7, 'f')),
        (Some('e'), None)
    );
    assert_eq!((turns.clear(), turns.end(7)), (vec!['f'], None));
}
