//! A queue in which peers take turns, so that one peer's burst does not delay the others.
//!
//! Each connection's jobs wait in order in a *lane*. One-way messages must also keep their order
//! when their connection is replaced, and the receiver cannot tell a replacement from a second
//! connection. So the connections of one sender share a lane while they have such messages queued.
//!
//! A lane is served until it is empty or its time slice ends. New lanes go first, because they are
//! likely to be short. The others are served round-robin, in at least every second slice. A
//! lane whose first job cannot start is *paused*, and gets no turn until it is resumed.

use std::collections::VecDeque;
use std::mem::take;

use foldhash::HashMap;
use slab::Slab;

use super::Queued;

/// The capacity that is kept from an emptied lane for the next one.
const SPARE_JOBS_MAX: usize = 1_024;

struct Lane<J> {
    /// Never empty.
    jobs: VecDeque<J>,
    /// The sender whose connections share the lane; `None` if it belongs to one connection.
    sender: Option<u64>,
}

/// Where a connection's jobs wait, and how many there are.
#[derive(Clone, Copy)]
struct Place {
    lane: usize,
    count: usize,
}

/// Jobs that wait, in order for each connection and in turns among connections.
pub struct FairQueue<J: Queued> {
    lanes: Slab<Lane<J>>,
    places: HashMap<J::Connection, Place>,
    shared: HashMap<u64, usize>,
    /// The lane that is being served. Every other lane is in `new`, `old` or `paused`.
    current: Option<usize>,
    /// The lanes that have not had a slice yet.
    new: VecDeque<usize>,
    old: VecDeque<usize>,
    paused: Vec<usize>,
    /// Whether the last slice served no old lane, so that this one starts with one.
    is_old_due: bool,
    has_served_old: bool,
    len: usize,
    /// The buffer of the last lane that ran empty, so that a burst allocates nothing.
    spare: VecDeque<J>,
}

impl<J: Queued> Default for FairQueue<J> {
    fn default() -> Self {
        FairQueue {
            lanes: Slab::new(),
            places: HashMap::default(),
            shared: HashMap::default(),
            current: None,
            new: VecDeque::new(),
            old: VecDeque::new(),
            paused: Vec::new(),
            is_old_due: false,
            has_served_old: false,
            len: 0,
            spare: VecDeque::new(),
        }
    }
}

impl<J: Queued> FairQueue<J> {
    /// The number of jobs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no job waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether a job waits in a lane that is not paused.
    #[inline]
    #[must_use]
    pub fn has_ready(&self) -> bool {
        self.lanes.len() > self.paused.len()
    }

    /// The number of jobs in the lanes that are not paused.
    #[inline]
    #[must_use]
    pub fn ready_len(&self) -> usize {
        let paused = self.paused.iter().map(|lane| self.lanes[*lane].jobs.len());
        self.len - paused.sum::<usize>()
    }

    /// Pauses the lanes whose turn it is, for as long as their first job `must_wait`. Returns
    /// whether it paused any.
    #[inline]
    pub fn pause_while(&mut self, mut must_wait: impl FnMut(&J) -> bool) -> bool {
        let before = self.paused.len();
        while self.front().is_some_and(&mut must_wait) {
            let lane = self.current.or_else(|| self.select());
            self.current = None;
            self.paused.extend(lane);
        }
        self.paused.len() > before
    }

    /// Lets the paused lanes take turns again.
    pub fn resume(&mut self) {
        self.old.extend(self.paused.drain(..));
    }

    /// Whether a job from this connection waits.
    #[must_use]
    pub fn has_jobs_from(&self, connection: J::Connection) -> bool {
        self.places.contains_key(&connection)
    }

    /// Iterates over the jobs, lane by lane.
    pub fn iter(&self) -> impl Iterator<Item = &J> {
        self.lanes.iter().flat_map(|(_, lane)| &lane.jobs)
    }

    /// Adds a job behind those of its connection.
    #[inline]
    pub fn push(&mut self, job: J) {
        let lane = self.enter(&job, VecDeque::push_back);
        self.lanes[lane].jobs.push_back(job);
    }

    /// Adds a job that arrived before all those of its connection.
    pub fn push_front(&mut self, job: J) {
        let lane = self.enter(&job, VecDeque::push_front);
        self.lanes[lane].jobs.push_front(job);
    }

    /// Returns the job that [`pop`](Self::pop) would remove.
    #[inline]
    #[must_use]
    pub fn front(&self) -> Option<&J> {
        let next = || match self.is_old_next() {
            true => self.old.front().copied(),
            false => self.new.front().copied(),
        };
        self.lanes[self.current.or_else(next)?].jobs.front()
    }

    /// Removes the job whose turn it is.
    #[inline]
    pub fn pop(&mut self) -> Option<J> {
        let lane = self.current.or_else(|| self.select())?;
        let job = self.lanes[lane].jobs.pop_front()?;
        self.len -= 1;
        let place = self.places.get_mut(&job.connection())?;
        place.count -= 1;
        if place.count == 0 {
            self.places.remove(&job.connection());
        }
        if self.lanes[lane].jobs.is_empty() {
            self.current = None;
            let Lane { jobs, sender } = self.lanes.remove(lane);
            self.spare = jobs;
            self.spare.shrink_to(SPARE_JOBS_MAX);
            if let Some(sender) = sender {
                self.shared.remove(&sender);
            }
        }
        Some(job)
    }

    /// Ends a time slice: the lane that is being served goes behind the others.
    #[inline]
    pub fn rotate(&mut self) {
        self.old.extend(self.current.take());
        self.is_old_due = !take(&mut self.has_served_old);
    }

    /// Removes and returns the jobs that match. The others keep their order, and are resumed.
    pub fn extract(&mut self, mut matches: impl FnMut(&J) -> bool) -> Vec<J> {
        self.resume();
        let (mut all, mut extracted) = (take(self), Vec::new());
        while let Some(job) = all.pop() {
            match matches(&job) {
                true => extracted.push(job),
                false => self.push(job),
            }
        }
        extracted
    }

    fn is_old_next(&self) -> bool {
        !self.old.is_empty() && (self.is_old_due || self.new.is_empty())
    }

    fn select(&mut self) -> Option<usize> {
        self.current = if self.is_old_next() {
            (self.is_old_due, self.has_served_old) = (false, true);
            self.old.pop_front()
        } else {
            self.new.pop_front()
        };
        self.current
    }

    /// Counts a job, and returns its lane. `enlist` adds a lane to the list of new ones.
    #[inline]
    fn enter(&mut self, job: &J, enlist: fn(&mut VecDeque<usize>, usize)) -> usize {
        self.len += 1;
        if let Some(place) = self.places.get_mut(&job.connection())
            && (self.lanes[place.lane].sender.is_some() || !job.is_one_way())
        {
            place.count += 1;
            return place.lane;
        }
        let own = self.places.get(&job.connection()).copied();
        let sender = job.is_one_way().then(|| job.sender());
        let shared = sender.and_then(|sender| self.shared.get(&sender).copied());
        let lane = match (shared, own) {
            (Some(shared), Some(own)) => self.merge(own.lane, shared),
            (Some(lane), None) | (None, Some(Place { lane, .. })) => lane,
            (None, None) => {
                let jobs = take(&mut self.spare);
                let lane = self.lanes.insert(Lane { jobs, sender });
                enlist(&mut self.new, lane);
                lane
            }
        };
        self.lanes[lane].sender = sender;
        self.shared.extend(sender.map(|sender| (sender, lane)));
        let count = own.map_or(0, |own| own.count) + 1;
        self.places.insert(job.connection(), Place { lane, count });
        lane
    }

    /// Moves the jobs of a connection's own lane to the end of its sender's lane, and returns that.
    fn merge(&mut self, own: usize, shared: usize) -> usize {
        let mut jobs = self.lanes.remove(own).jobs;
        self.lanes[shared].jobs.append(&mut jobs);
        self.current.take_if(|lane| *lane == own);
        self.new.retain(|lane| *lane != own);
        self.old.retain(|lane| *lane != own);
        self.paused.retain(|lane| *lane != own);
        shared
    }
}
