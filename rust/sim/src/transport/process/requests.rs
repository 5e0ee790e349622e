//! The requests that simulated processes send: ordinary client calls, registrations of workers at
//! gateways, and probes that check recovery from faults.

use ztransport_proto::fault::{FaultCode, Retry};

use crate::transport::checker::{Checker, Outcome};
use crate::transport::payload::{Behaviour, build_payload, is_intact, number_of};
use crate::transport::plan::one_of;

use super::{Activity, Process, Stage, Task};

const MILLI: u64 = 1_000_000;
/// The delay of a long-polling handler, which outlasts the run unless it is cancelled.
pub(crate) const HOLD_NANOS_MAX: u64 = 600_000 * MILLI;

/// The timeout of a request that checks whether the cluster has recovered from its faults. The
/// reply must arrive within half of this time.
const RECOVERY_TIMEOUT_NANOS: u64 = 4_000 * MILLI;

/// The outcome of a call that the engine refused to send.
const REFUSED: Outcome = Outcome::Error(FaultCode::Overloaded, Retry::NotStarted);

/// The task that made a call, which determines what happens after its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The client task with this index, which sends one request after another.
    Task(usize),
    /// A worker's registration at the gateway with this index in `dials`.
    Registration(usize),
    /// A request sent at this time to check that the cluster has recovered. It must succeed
    /// promptly.
    RecoveryProbe(u64),
}

impl Process {
    pub(crate) fn send_request(&mut self, checker: &mut Checker, caller: usize) {
        if self.stage != Stage::Working || self.activity == Activity::Idle {
            return;
        }
        let dial = self.random.below(self.dials.len() as u64) as usize;
        let Some(handle) = self.dials[dial].1 else {
            return self.schedule(checker.now, 50 * MILLI, Task::SendRequest(caller));
        };
        let workload = self.plan.workload;
        // Zeebe's protocol cannot cancel a call, so it gets no long-polling requests.
        let may_hold =
            self.activity == Activity::Busy && workload.long_polls > 0 && !self.speaks_zeebe;
        let is_held = may_hold && self.random.below(workload.long_polls) == 0;
        let behaviour = match is_held {
            true => Behaviour::After(HOLD_NANOS_MAX),
            false => {
                let longest = match self.activity {
                    Activity::Busy => workload.work,
                    _ => MILLI,
                };
                let nanos = 1 + self.random.below(longest);
                one_of(
                    &mut self.random,
                    &[
                        Behaviour::Now,
                        Behaviour::After(nanos),
                        Behaviour::After(nanos),
                        Behaviour::Fail,
                    ],
                )
            }
        };
        let timeout = self
            .happens(workload.deadlines)
            .then(|| self.random_timeout());
        let subject = one_of(&mut self.random, &["work", "work", "job", "ping"]);
        let bytes = self.length();
        let number = checker.begin_call(self.pid, self.slot, timeout);
        // A "ping" is answered immediately, so require a quick reply. Zeebe's protocol is exempt:
        // other traffic that exhausts its flow control blocks the whole connection.
        if subject == "ping" && self.driver.is_up(handle) && !self.speaks_zeebe {
            checker.expect_prompt_reply(number, self.dials[dial].0);
        }
        let payload = build_payload(number, behaviour, bytes);
        match self.driver.request(handle, subject, &payload, timeout) {
            Ok(token) => {
                self.outstanding
                    .insert(token, (Caller::Task(caller), number));
                if is_held || self.happens(workload.cancel_percent) {
                    let random_timeout = self.random_timeout();
                    self.schedule(checker.now, random_timeout, Task::Cancel(token));
                }
            }
            Err(_) => {
                checker.end_call(number, REFUSED);
                self.schedule_next(checker, Caller::Task(caller));
            }
        }
    }

    /// Draws a timeout between 1 ms and 10 s, with short ones more likely.
    fn random_timeout(&mut self) -> u64 {
        let longest = one_of(&mut self.random, &[5, 100, 1_000, 10_000]) * MILLI;
        MILLI + self.random.below(longest)
    }

    /// Schedules a caller's next call after its previous one has ended.
    fn schedule_next(&mut self, checker: &Checker, caller_kind: Caller) {
        let pause = self.pause().max(MILLI / 10);
        match caller_kind {
            Caller::Task(caller) => self.schedule(checker.now, pause, Task::SendRequest(caller)),
            Caller::Registration(dial) => self.schedule(checker.now, pause, Task::Register(dial)),
            Caller::RecoveryProbe(_) => {}
        }
    }

    pub(crate) fn cancel_call(&mut self, checker: &mut Checker, token: u64) {
        let Some((caller_kind, number)) = self.outstanding.remove(&token) else {
            return;
        };
        self.driver.withdraw(token);
        checker.end_call(number, Outcome::Cancelled);
        self.schedule_next(checker, caller_kind);
    }

    pub(crate) fn on_call_ended(
        &mut self,
        checker: &mut Checker,
        token: u64,
        result: Result<Vec<u8>, (FaultCode, Retry)>,
    ) {
        let Some((caller_kind, number)) = self.outstanding.remove(&token) else {
            return;
        };
        let outcome = match result {
            Ok(reply) => {
                if !is_intact(&reply) {
                    checker
                        .report_violation("answers", &format!("the reply to {number} is corrupt"));
                }
                Outcome::Reply(number_of(&reply))
            }
            Err((code, retry)) => Outcome::Error(code, retry),
        };
        if self.speaks_zeebe && matches!(outcome, Outcome::Reply(_)) {
            checker.cover("a call was answered in Zeebe's protocol");
        }
        if let Caller::RecoveryProbe(began) = caller_kind {
            self.check_recovery(checker, checker.now - began, outcome);
        }
        checker.end_call(number, outcome);
        self.schedule_next(checker, caller_kind);
    }

    /// Checks recovery from faults: sends a request that must succeed, through the gateway to the
    /// broker that no longer suffer any.
    pub(crate) fn probe_recovery(&mut self, checker: &mut Checker) {
        let number = checker.begin_call(self.pid, self.slot, Some(RECOVERY_TIMEOUT_NANOS));
        let Some(handle) = self.dials[0].1 else {
            return checker.report_violation("recovery", "a client of the core has no gateway");
        };
        let payload = build_payload(number, Behaviour::Now, 0);
        let sent = self
            .driver
            .request(handle, "core", &payload, Some(RECOVERY_TIMEOUT_NANOS));
        match sent {
            Ok(token) => {
                let caller_kind = Caller::RecoveryProbe(checker.now);
                self.outstanding.insert(token, (caller_kind, number));
            }
            Err(refusal) => {
                checker.report_violation("recovery", &format!("a call of the core: {refusal:?}"));
            }
        }
    }

    fn check_recovery(&self, checker: &mut Checker, took: u64, outcome: Outcome) {
        let is_late = took > RECOVERY_TIMEOUT_NANOS / 2;
        if matches!(outcome, Outcome::Reply(_)) && !is_late {
            return checker.cover("the core has answered");
        }
        let text = format!(
            "a call of the core, from slot {}, ended as {outcome:?} after {} ms",
            self.slot,
            took / MILLI
        );
        checker.report_violation("recovery", &text);
    }

    /// Registers a worker at a gateway. The call stays open for as long as the gateway sends it
    /// jobs.
    pub(crate) fn register(&mut self, checker: &mut Checker, dial: usize) {
        let handle = self.dials[dial].1.filter(|_| self.stage == Stage::Working);
        let Some(handle) = handle.filter(|_| self.activity != Activity::Idle) else {
            return;
        };
        let caller_kind = Caller::Registration(dial);
        if self
            .outstanding
            .values()
            .any(|(known, _)| *known == caller_kind)
        {
            return;
        }
        let number = checker.begin_call(self.pid, self.slot, None);
        let payload = build_payload(number, Behaviour::After(HOLD_NANOS_MAX), 0);
        match self.driver.request(handle, "register", &payload, None) {
            Ok(token) => drop(self.outstanding.insert(token, (caller_kind, number))),
            Err(_) => checker.end_call(number, REFUSED),
        }
    }
}
