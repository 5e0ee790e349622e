//! Process scheduling and per-process clocks.

use ztransport_engine::os::{Ready, Source};

use super::socket::SocketId;
use super::{Kernel, Scheduled};

/// The maximum scheduling latency between a wake-up and the process running.
const WAKE_NANOS_MAX: u64 = 40_000;

/// The scheduling state and clock of one process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Schedule {
    started_at: u64,
    /// The time at which the process is next scheduled to run.
    at: Option<u64>,
    /// The virtual CPU time that the process has used since it last woke up.
    spent: u64,
    busy_until: u64,
    pub(crate) frozen_until: u64,
    /// The virtual nanoseconds that each clock read costs, which sets the speed of the process.
    step: u64,
    alarm: Option<u64>,
}

impl Kernel {
    /// Starts scheduling a process. Each time that it reads its clock, the clock advances by `step`
    /// nanoseconds, which simulates CPU time.
    pub(crate) fn start(&mut self, pid: u32, step: u64) {
        let started_at = self.now;
        let schedule = Schedule {
            started_at,
            step,
            ..Schedule::default()
        };
        self.schedules.insert(pid, schedule);
        self.run_at(pid, started_at);
    }

    /// Schedules a process to run at `at`, unless it is already scheduled earlier.
    pub(crate) fn run_at(&mut self, pid: u32, at: u64) {
        let Some(schedule) = self.schedules.get_mut(&pid) else {
            return;
        };
        let at = at.max(schedule.busy_until).max(schedule.frozen_until);
        let at = at.max(self.now);
        if schedule.at.is_none_or(|planned| at < planned) {
            schedule.at = Some(at);
            self.schedule(at, Scheduled::Run(pid));
        }
    }

    pub(crate) fn may_run(&mut self, pid: u32, time: u64) -> bool {
        let Some(schedule) = self.schedules.get_mut(&pid) else {
            return false;
        };
        if schedule.at != Some(time) {
            return false;
        }
        schedule.at = None;
        if schedule.frozen_until > time {
            let until = schedule.frozen_until;
            self.run_at(pid, until);
            return false;
        }
        schedule.spent = 0;
        self.note(u64::from(pid));
        true
    }

    /// Puts a process to sleep until its timer fires, or reschedules it at once if a socket is
    /// ready.
    pub(crate) fn finish_run(&mut self, pid: u32) {
        let Some(schedule) = self.schedules.get_mut(&pid) else {
            return;
        };
        schedule.busy_until = self.now + schedule.spent;
        let (after, alarm) = (schedule.busy_until, schedule.alarm);
        if let Some(alarm) = alarm {
            self.run_at(pid, alarm);
        }
        let mut ready = Vec::new();
        self.wait(pid, &mut ready);
        if !ready.is_empty() {
            self.run_at(pid, after + 1_000);
        }
    }

    pub(crate) fn wake(&mut self, pid: u32) {
        let at = self.now + self.random.below(WAKE_NANOS_MAX);
        self.run_at(pid, at);
    }

    pub(crate) fn freeze(&mut self, pid: u32, until: u64) {
        if let Some(schedule) = self.schedules.get_mut(&pid) {
            schedule.frozen_until = until;
            schedule.at = None;
        }
        self.run_at(pid, until);
    }

    /// Reads a process's clock, in nanoseconds since it started. Each read advances the clock a
    /// little, to simulate the CPU time that the process uses.
    pub(crate) fn clock(&mut self, pid: u32) -> u64 {
        let now = self.now;
        let Some(schedule) = self.schedules.get_mut(&pid) else {
            return now;
        };
        schedule.spent += schedule.step;
        now + schedule.spent - schedule.started_at
    }

    pub(crate) fn set_alarm(&mut self, pid: u32, nanos: Option<u64>) {
        let now = self.now;
        if let Some(schedule) = self.schedules.get_mut(&pid) {
            schedule.alarm = nanos.map(|nanos| now + schedule.spent + nanos);
        }
    }

    /// The event that `wait` would report for one socket.
    pub(crate) fn ready(&self, id: SocketId) -> Option<Ready> {
        let socket = self.sockets.get(&id)?;
        socket.ready(self.free_of(socket))
    }

    pub(crate) fn wait(&mut self, pid: u32, ready: &mut Vec<Ready>) {
        let first = ready.len();
        let own = self.sockets.values().filter(|socket| socket.pid == pid);
        ready.extend(own.filter_map(|socket| socket.ready(self.free_of(socket))));
        if ready.len() > first + 1 {
            let rotation = self.random.below((ready.len() - first) as u64);
            ready[first..].rotate_left(rotation as usize);
        }
        let Some(schedule) = self.schedules.get(&pid) else {
            return;
        };
        let now = self.now + schedule.spent;
        if schedule.alarm.is_some_and(|alarm| alarm <= now) {
            ready.push(Ready {
                source: Source::Timer,
                readable: true,
                writable: false,
                broken: false,
                ended: false,
            });
        }
    }

    /// Stops scheduling a process. Its sockets close when their handles are dropped.
    pub(crate) fn stop(&mut self, pid: u32) {
        self.schedules.remove(&pid);
        self.certificates.remove(&pid);
    }
}
