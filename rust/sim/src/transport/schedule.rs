//! Process scheduling and per-process clocks.

use ztransport_engine::os::{Ready, Source};

use super::kernel::{Kernel, Occurrence};

/// A process takes so long to wake up, at most.
const WAKE_NANOS_MAX: u64 = 40_000;

/// When a process runs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Schedule {
    born: u64,
    /// The run that is planned.
    at: Option<u64>,
    /// Time that the present run has used.
    spent: u64,
    busy_until: u64,
    pub(super) frozen_until: u64,
    /// What looking at the clock costs: the pace of the process.
    step: u64,
    alarm: Option<u64>,
}

impl Kernel {
    /// A process starts. Its clock moves on by `step` whenever it looks at it.
    pub(super) fn start(&mut self, owner: u32, step: u64) {
        let born = self.now;
        let schedule = Schedule {
            born,
            step,
            ..Schedule::default()
        };
        self.schedules.insert(owner, schedule);
        self.run_at(owner, born);
    }

    /// Plans a run of a process, unless an earlier one is planned.
    pub(super) fn run_at(&mut self, owner: u32, at: u64) {
        let Some(schedule) = self.schedules.get_mut(&owner) else {
            return;
        };
        let at = at.max(schedule.busy_until).max(schedule.frozen_until);
        let at = at.max(self.now);
        if schedule.at.is_none_or(|planned| at < planned) {
            schedule.at = Some(at);
            self.schedule(at, Occurrence::Run(owner));
        }
    }

    pub(super) fn may_run(&mut self, owner: u32, time: u64) -> bool {
        let Some(schedule) = self.schedules.get_mut(&owner) else {
            return false;
        };
        if schedule.at != Some(time) {
            return false;
        }
        schedule.at = None;
        if schedule.frozen_until > time {
            let until = schedule.frozen_until;
            self.run_at(owner, until);
            return false;
        }
        schedule.spent = 0;
        self.note(u64::from(owner));
        true
    }

    /// A run has ended. The next follows if anything is ready.
    pub(super) fn rest(&mut self, owner: u32) {
        let Some(schedule) = self.schedules.get_mut(&owner) else {
            return;
        };
        schedule.busy_until = self.now + schedule.spent;
        let (after, alarm) = (schedule.busy_until, schedule.alarm);
        if let Some(alarm) = alarm {
            self.run_at(owner, alarm);
        }
        let mut ready = Vec::new();
        self.wait(owner, &mut ready);
        if !ready.is_empty() {
            self.run_at(owner, after + 1_000);
        }
    }

    pub(super) fn wake(&mut self, owner: u32) {
        let at = self.now + self.random.below(WAKE_NANOS_MAX);
        self.run_at(owner, at);
    }

    pub(super) fn freeze(&mut self, owner: u32, until: u64) {
        if let Some(schedule) = self.schedules.get_mut(&owner) {
            schedule.frozen_until = until;
            schedule.at = None;
        }
        self.run_at(owner, until);
    }

    /// The time of a process, since it was born.
    pub(super) fn clock(&mut self, owner: u32) -> u64 {
        let now = self.now;
        let Some(schedule) = self.schedules.get_mut(&owner) else {
            return now;
        };
        schedule.spent += schedule.step;
        now + schedule.spent - schedule.born
    }

    pub(super) fn set_alarm(&mut self, owner: u32, nanos: Option<u64>) {
        let now = self.now;
        if let Some(schedule) = self.schedules.get_mut(&owner) {
            schedule.alarm = nanos.map(|nanos| now + schedule.spent + nanos);
        }
    }

    pub(super) fn wait(&mut self, owner: u32, ready: &mut Vec<Ready>) {
        let first = ready.len();
        let own = self.ends.values().filter(|end| end.owner == owner);
        ready.extend(own.filter_map(|end| end.ready(self.free_of(end))));
        if ready.len() > first + 1 {
            let turned = self.random.below((ready.len() - first) as u64);
            ready[first..].rotate_left(turned as usize);
        }
        let Some(schedule) = self.schedules.get(&owner) else {
            return;
        };
        let now = self.now + schedule.spent;
        if schedule.alarm.is_some_and(|alarm| alarm <= now) {
            ready.push(Ready {
                source: Source::Timer,
                readable: true,
                writable: false,
                broken: false,
            });
        }
    }

    /// A process is gone; its sockets are closed by whoever held them.
    pub(super) fn stop(&mut self, owner: u32) {
        self.schedules.remove(&owner);
        self.certificates.remove(&owner);
    }
}
