//! The client workload: requests and one-way messages.

use ztransport_engine::Refusal;
use ztransport_proto::fault::{FaultCode, Retry};

use super::checker::{Checker, Outcome};
use super::driver::Link;
use super::payload::{Behaviour, is_whole, number_of, question};
use super::plan::{ProcessKind, Workload, one_of};
use super::process::{Activity, Process, Stage, Task};

const MILLI: u64 = 1_000_000;
/// A question that is answered late is answered after so long.
pub(super) const HOLD_NANOS_MAX: u64 = 600_000 * MILLI;

/// A call of the core must be answered in half of this time.
const TRIAL_NANOS_MAX: u64 = 4_000 * MILLI;

/// A sender that floods its peer sends about so much.
const FLOOD_BYTES: u64 = 32 << 20;

/// A call that the engine did not take.
const REFUSED: Outcome = Outcome::Error(FaultCode::Overloaded, Retry::NotStarted);

/// The caller that waits for a call's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asker {
    /// One task that asks, waits, and asks again.
    Caller(usize),
    /// A worker that has registered at whom it dials by this number.
    Registration(usize),
    /// The storm itself, at a time. The answer must come soon.
    Trial(u64),
}

/// One task that sends one-way messages to one peer, on one subject.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sender {
    dial: usize,
    /// Its lane in the book, for as long as the peer lives.
    lane: Option<(Link, u64)>,
    /// What it could not send yet of its last burst.
    rest: Option<Burst>,
    is_waiting: bool,
}

/// Messages that are sent one after the other.
#[derive(Clone, Copy, Debug)]
struct Burst {
    left: u64,
    /// Bytes of each at most, where all are long.
    bytes: Option<u64>,
}

impl Process {
    pub(super) fn hire(&mut self, now: u64) {
        let Workload {
            callers, senders, ..
        } = self.plan.workload;
        let (callers, senders) = match self.trade {
            ProcessKind::Visitor => (0, 1),
            _ => (callers, senders),
        };
        if self.trade == ProcessKind::Client {
            self.hire_writers(now);
        }
        for caller in 0..callers {
            self.later(now, 0, Task::Ask(caller));
        }
        for sender in 0..senders {
            let dial = self.random.below(self.dials.len() as u64) as usize;
            self.senders.push(Sender {
                dial,
                lane: None,
                rest: None,
                is_waiting: false,
            });
            self.later(now, 0, Task::Send(sender));
        }
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.random.below(100) < percent
    }

    /// Bytes of the next message.
    pub(super) fn length(&mut self) -> u64 {
        let longest = match self.chance(2) {
            true => self.plan.workload.bytes,
            false => 100,
        };
        self.random.below(longest)
    }

    /// What a sender sends at once. Few bursts are long, and few of these fill every window.
    fn burst(&mut self) -> Burst {
        let Workload { bytes, burst, .. } = self.plan.workload;
        if self.activity == Activity::Busy && self.chance(3) {
            return Burst {
                left: (FLOOD_BYTES * 2 / bytes).min(2_000),
                bytes: Some(bytes),
            };
        }
        let most = if self.chance(2) { burst } else { 10 };
        Burst {
            left: 1 + self.random.below(most),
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

    pub(super) fn ask(&mut self, checker: &mut Checker, caller: usize) {
        if self.stage != Stage::Working || self.activity == Activity::Silent {
            return;
        }
        let dial = self.random.below(self.dials.len() as u64) as usize;
        let Some(link) = self.dials[dial].1 else {
            return self.later(checker.now, 50 * MILLI, Task::Ask(caller));
        };
        let workload = self.plan.workload;
        // Who gives up must be able to say so.
        let may_hold = self.activity == Activity::Busy && workload.holds > 0 && !self.speaks_zeebe;
        let is_held = may_hold && self.random.below(workload.holds) == 0;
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
        let timeout = self.chance(workload.deadlines).then(|| self.patience());
        let subject = one_of(&mut self.random, &["work", "work", "job", "ping"]);
        let bytes = self.length();
        let number = checker.ask(self.owner, self.place, timeout);
        // A full window of Zeebe's protocol stops everything on its connection.
        if subject == "ping" && self.driver.is_up(link) && !self.speaks_zeebe {
            checker.expect_soon(number, self.dials[dial].0);
        }
        let payload = question(number, behaviour, bytes);
        match self.driver.request(link, subject, &payload, timeout) {
            Ok(token) => {
                self.asked.insert(token, (Asker::Caller(caller), number));
                if is_held || self.chance(workload.impatience) {
                    let patience = self.patience();
                    self.later(checker.now, patience, Task::GiveUp(token));
                }
            }
            Err(_) => {
                checker.end(number, REFUSED);
                self.go_on(checker, Asker::Caller(caller));
            }
        }
    }

    /// Often short, seldom long.
    fn patience(&mut self) -> u64 {
        let longest = one_of(&mut self.random, &[5, 100, 1_000, 10_000]) * MILLI;
        MILLI + self.random.below(longest)
    }

    /// What an asker does after its call.
    fn go_on(&mut self, checker: &Checker, asker: Asker) {
        let pause = self.pause().max(MILLI / 10);
        match asker {
            Asker::Caller(caller) => self.later(checker.now, pause, Task::Ask(caller)),
            Asker::Registration(dial) => self.later(checker.now, pause, Task::Register(dial)),
            Asker::Trial(_) => {}
        }
    }

    pub(super) fn give_up(&mut self, checker: &mut Checker, token: u64) {
        let Some((asker, number)) = self.asked.remove(&token) else {
            return;
        };
        self.driver.withdraw(token);
        checker.end(number, Outcome::GivenUp);
        self.go_on(checker, asker);
    }

    pub(super) fn ended(
        &mut self,
        checker: &mut Checker,
        token: u64,
        result: Result<Vec<u8>, (FaultCode, Retry)>,
    ) {
        let Some((asker, number)) = self.asked.remove(&token) else {
            return;
        };
        let outcome = match result {
            Ok(answer) => {
                if !is_whole(&answer) {
                    checker.accuse("answers", &format!("the answer to {number} is damaged"));
                }
                Outcome::Answer(number_of(&answer))
            }
            Err((code, retry)) => Outcome::Error(code, retry),
        };
        if self.speaks_zeebe && matches!(outcome, Outcome::Answer(_)) {
            checker.mark("a call was answered in Zeebe's protocol");
        }
        if let Asker::Trial(began) = asker {
            self.judge(checker, checker.now - began, outcome);
        }
        checker.end(number, outcome);
        self.go_on(checker, asker);
    }

    /// Asks the core's broker through the core's gateway.
    pub(super) fn try_core(&mut self, checker: &mut Checker) {
        let number = checker.ask(self.owner, self.place, Some(TRIAL_NANOS_MAX));
        let Some(link) = self.dials[0].1 else {
            return checker.accuse("recovery", "a client of the core has no gateway");
        };
        let payload = question(number, Behaviour::Now, 0);
        let asked = self
            .driver
            .request(link, "core", &payload, Some(TRIAL_NANOS_MAX));
        match asked {
            Ok(token) => {
                let asker = Asker::Trial(checker.now);
                self.asked.insert(token, (asker, number));
            }
            Err(refusal) => {
                checker.accuse("recovery", &format!("a call of the core: {refusal:?}"));
            }
        }
    }

    fn judge(&self, checker: &mut Checker, took: u64, outcome: Outcome) {
        let is_late = took > TRIAL_NANOS_MAX / 2;
        if matches!(outcome, Outcome::Answer(_)) && !is_late {
            return checker.mark("the core has answered");
        }
        let text = format!(
            "a call of the core, from place {}, ended as {outcome:?} after {} ms",
            self.place,
            took / MILLI
        );
        checker.accuse("recovery", &text);
    }

    /// Nobody asks any more, and who waits gives up.
    pub(super) fn fall_silent(&mut self, checker: &mut Checker) {
        self.activity = Activity::Silent;
        for token in self.asked.keys().copied().collect::<Vec<_>>() {
            self.give_up(checker, token);
        }
    }

    // One-way messages.

    pub(super) fn send(&mut self, checker: &mut Checker, index: usize) {
        if self.stage != Stage::Working || self.activity == Activity::Silent {
            return;
        }
        let Sender { dial, lane, .. } = self.senders[index];
        let Some(link) = self.dials[dial].1.filter(|link| self.driver.is_up(*link)) else {
            return self.later(checker.now, 50 * MILLI, Task::Send(index));
        };
        let lane = match lane.filter(|(known, _)| *known == link) {
            Some((_, lane)) => lane,
            None => checker.open_lane(self.owner, [self.place, self.dials[dial].0]),
        };
        self.senders[index].lane = Some((link, lane));
        let subject = format!("event-{index}");
        let rest = self.senders[index].rest.take();
        let mut burst = rest.unwrap_or_else(|| self.burst());
        while burst.left > 0 {
            let bytes = match burst.bytes {
                Some(longest) => self.random.below(longest),
                None => self.length(),
            };
            let payload = message(lane, checker.next_on(lane), bytes);
            match self.driver.send(link, &subject, &payload) {
                Ok(()) => checker.sent(lane),
                Err(Refusal::WouldBlock) => {
                    checker.mark("a one-way message had to wait");
                    let sender = &mut self.senders[index];
                    (sender.rest, sender.is_waiting) = (Some(burst), true);
                    return;
                }
                Err(_) => break,
            }
            burst.left -= 1;
        }
        if self.trade == ProcessKind::Visitor {
            return self.leave(checker.now);
        }
        if self.activity == Activity::Busy && self.random.below(200) == 0 {
            checker.mark("a peer was closed");
            self.driver.close(link);
        }
        let pause = 50 * MILLI + self.pause();
        self.later(checker.now, pause, Task::Send(index));
    }

    /// There is room again: who was refused tries.
    pub(super) fn send_again(&mut self, checker: &Checker, link: Link) {
        for index in 0..self.senders.len() {
            let sender = &mut self.senders[index];
            if sender.lane.is_some_and(|(known, _)| known == link)
                && std::mem::take(&mut sender.is_waiting)
            {
                self.later(checker.now, 0, Task::Send(index));
            }
        }
    }

    // Workers.

    /// Asks a gateway for jobs. The answer comes when there are no more.
    pub(super) fn register(&mut self, checker: &mut Checker, dial: usize) {
        let link = self.dials[dial].1.filter(|_| self.stage == Stage::Working);
        let Some(link) = link.filter(|_| self.activity != Activity::Silent) else {
            return;
        };
        let asker = Asker::Registration(dial);
        if self.asked.values().any(|(known, _)| *known == asker) {
            return;
        }
        let number = checker.ask(self.owner, self.place, None);
        let payload = question(number, Behaviour::After(HOLD_NANOS_MAX), 0);
        match self.driver.request(link, "register", &payload, None) {
            Ok(token) => drop(self.asked.insert(token, (asker, number))),
            Err(_) => checker.end(number, REFUSED),
        }
    }
}

/// A one-way message: the number of its lane, then its own.
fn message(lane: u64, number: u64, bytes: u64) -> Vec<u8> {
    let rest = question(number, Behaviour::Now, bytes);
    [&lane.to_le_bytes()[..], &rest].concat()
}
