//! The client workload: requests and one-way messages.

use ztransport_engine::Refusal;
use ztransport_proto::fault::{FaultCode, Retry};

use super::checker::{Checker, Outcome};
use super::driver::PeerHandle;
use super::payload::{Behaviour, build_payload, is_intact, number_of};
use super::plan::{ProcessKind, Workload, one_of};
use super::process::{Activity, Process, Stage, Task};

const MILLI: u64 = 1_000_000;
/// The delay of a long-polling handler, which outlasts the run unless it is cancelled.
pub(super) const HOLD_NANOS_MAX: u64 = 600_000 * MILLI;

/// The timeout of a recovery probe. The reply must arrive within half of it.
const RECOVERY_TIMEOUT_NANOS: u64 = 4_000 * MILLI;

/// The approximate number of bytes in a burst that floods the peer.
const FLOOD_BYTES: u64 = 32 << 20;

/// The outcome of a call that the engine refused to send.
const REFUSED: Outcome = Outcome::Error(FaultCode::Overloaded, Retry::NotStarted);

/// The origin of a call, which determines what follows its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    /// The client task with this index, which sends one request after another.
    Task(usize),
    /// A worker's registration at the gateway with this index in `dials`.
    Registration(usize),
    /// A recovery probe sent at this time, which must succeed promptly.
    RecoveryProbe(u64),
}

/// One task that sends one-way messages to one peer, on one subject.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sender {
    dial: usize,
    /// The sender's current peer, and the checker's lane for it. A new peer gets a new lane.
    lane: Option<(PeerHandle, u64)>,
    /// The remainder of a burst that flow control interrupted.
    rest: Option<Burst>,
    is_waiting: bool,
}

/// One-way messages that are sent back to back.
#[derive(Clone, Copy, Debug)]
struct Burst {
    left: u64,
    /// For a flood, the maximum size of each message; otherwise sizes follow the workload.
    bytes: Option<u64>,
}

impl Process {
    pub(super) fn start_workload(&mut self, now: u64) {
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
        for sender in 0..senders {
            let dial = self.random.below(self.dials.len() as u64) as usize;
            self.senders.push(Sender {
                dial,
                lane: None,
                rest: None,
                is_waiting: false,
            });
            self.schedule(now, 0, Task::Send(sender));
        }
    }

    fn happens(&mut self, percent: u64) -> bool {
        self.random.below(100) < percent
    }

    /// Draws a message size: below 100 bytes, except for 2 % of messages.
    pub(super) fn length(&mut self) -> u64 {
        let longest = match self.happens(2) {
            true => self.plan.workload.bytes,
            false => 100,
        };
        self.random.below(longest)
    }

    /// Draws a sender's next burst. Most are short; a few are large enough to exhaust every
    /// flow-control window.
    fn burst(&mut self) -> Burst {
        let Workload { bytes, burst, .. } = self.plan.workload;
        if self.activity == Activity::Busy && self.happens(3) {
            return Burst {
                left: (FLOOD_BYTES * 2 / bytes).min(2_000),
                bytes: Some(bytes),
            };
        }
        let max = if self.happens(2) { burst } else { 10 };
        Burst {
            left: 1 + self.random.below(max),
            bytes: None,
        }
    }

    fn pause(&mut self) -> u64 {
        let pause = match self.activity {
            Activity::Busy => self.plan.workload.pause,
            _ => 100 * MILLI,
        };
        self.random.below(2 * pause + 1)
    }

    pub(super) fn send_request(&mut self, checker: &mut Checker, caller: usize) {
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
        // In Zeebe's protocol a full window blocks the whole connection, so no promptness is
        // required.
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

    pub(super) fn cancel_call(&mut self, checker: &mut Checker, token: u64) {
        let Some((caller_kind, number)) = self.outstanding.remove(&token) else {
            return;
        };
        self.driver.withdraw(token);
        checker.end_call(number, Outcome::Cancelled);
        self.schedule_next(checker, caller_kind);
    }

    pub(super) fn on_call_ended(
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

    /// Sends a recovery probe through the core's gateway to the core's broker.
    pub(super) fn probe_recovery(&mut self, checker: &mut Checker) {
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

    /// Stops the workload, and cancels all outstanding calls.
    pub(super) fn stop_workload(&mut self, checker: &mut Checker) {
        self.activity = Activity::Idle;
        for token in self.outstanding.keys().copied().collect::<Vec<_>>() {
            self.cancel_call(checker, token);
        }
    }

    // One-way messages.

    pub(super) fn send(&mut self, checker: &mut Checker, index: usize) {
        if self.stage != Stage::Working || self.activity == Activity::Idle {
            return;
        }
        let Sender { dial, lane, .. } = self.senders[index];
        let Some(handle) = self.dials[dial]
            .1
            .filter(|handle| self.driver.is_up(*handle))
        else {
            return self.schedule(checker.now, 50 * MILLI, Task::Send(index));
        };
        let lane = match lane.filter(|(known, _)| *known == handle) {
            Some((_, lane)) => lane,
            None => checker.open_lane(self.pid, [self.slot, self.dials[dial].0]),
        };
        self.senders[index].lane = Some((handle, lane));
        let subject = format!("event-{index}");
        let rest = self.senders[index].rest.take();
        let mut burst = rest.unwrap_or_else(|| self.burst());
        while burst.left > 0 {
            let bytes = match burst.bytes {
                Some(longest) => self.random.below(longest),
                None => self.length(),
            };
            let payload = message(lane, checker.next_on(lane), bytes);
            match self.driver.send(handle, &subject, &payload) {
                Ok(()) => checker.sent(lane),
                Err(Refusal::WouldBlock) => {
                    checker.cover("a one-way message had to wait");
                    let sender = &mut self.senders[index];
                    (sender.rest, sender.is_waiting) = (Some(burst), true);
                    return;
                }
                Err(_) => break,
            }
            burst.left -= 1;
        }
        if self.kind == ProcessKind::Visitor {
            return self.leave(checker.now);
        }
        if self.activity == Activity::Busy && self.random.below(200) == 0 {
            checker.cover("a peer was closed");
            self.driver.close(handle);
        }
        let pause = 50 * MILLI + self.pause();
        self.schedule(checker.now, pause, Task::Send(index));
    }

    /// Wakes the senders that were waiting for credit from this peer.
    pub(super) fn send_again(&mut self, checker: &Checker, handle: PeerHandle) {
        for index in 0..self.senders.len() {
            let sender = &mut self.senders[index];
            if sender.lane.is_some_and(|(known, _)| known == handle)
                && std::mem::take(&mut sender.is_waiting)
            {
                self.schedule(checker.now, 0, Task::Send(index));
            }
        }
    }

    /// Registers a worker at a gateway. The call stays open for as long as the gateway sends it
    /// jobs.
    pub(super) fn register(&mut self, checker: &mut Checker, dial: usize) {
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

/// Builds a one-way message: the lane number, followed by a payload with its sequence number.
fn message(lane: u64, number: u64, bytes: u64) -> Vec<u8> {
    let rest = build_payload(number, Behaviour::Now, bytes);
    [&lane.to_le_bytes()[..], &rest].concat()
}
