//! Starts and stops a process's workload, and draws its sizes and pauses.

use crate::transport::checker::Checker;
use crate::transport::identity::ProcessKind;
use crate::transport::plan::Workload;

use super::{Activity, Process, Task};

const MILLI: u64 = 1_000_000;

impl Process {
    pub(crate) fn start_workload(&mut self, now: u64) {
        let Workload {
            callers, senders, ..
        } = self.plan.workload;
        let (callers, senders) = match self.kind {
            ProcessKind::Visitor => (0, 1),
            _ => (callers, senders),
        };
        if self.kind == ProcessKind::Client {
            self.start_stream_writers(now);
        }
        for caller in 0..callers {
            self.schedule(now, 0, Task::SendRequest(caller));
        }
        self.start_senders(now, senders);
    }

    pub(crate) fn happens(&mut self, percent: u64) -> bool {
        self.random.below(100) < percent
    }

    /// Draws a message size: below 100 bytes, except for 2 % of messages.
    pub(crate) fn length(&mut self) -> u64 {
        let longest = match self.happens(2) {
            true => self.plan.workload.bytes,
            false => 100,
        };
        self.random.below(longest)
    }

    pub(crate) fn pause(&mut self) -> u64 {
        let pause = match self.activity {
            Activity::Busy => self.plan.workload.pause,
            _ => 100 * MILLI,
        };
        self.random.below(2 * pause + 1)
    }

    /// Stops the workload, and cancels all outstanding calls.
    pub(crate) fn stop_workload(&mut self, checker: &mut Checker) {
        self.activity = Activity::Idle;
        for token in self.outstanding.keys().copied().collect::<Vec<_>>() {
            self.cancel_call(checker, token);
        }
    }
}
