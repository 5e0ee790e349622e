//! The handlers of a process, and a gateway's forwarding.

use ztransport_engine::Refusal;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use super::checker::Checker;
use super::driver::{Asked, Link, Place};
use super::payload::{Behaviour, number_of, question, wish_of};
use super::plan::ProcessKind;
use super::process::{Process, Task};

impl Process {
    /// A request has come.
    pub(super) fn serve(
        &mut self,
        checker: &mut Checker,
        asked: Asked,
        link: Link,
        subject: &str,
        payload: &[u8],
        deadline: Option<Time>,
    ) {
        let number = number_of(payload);
        match (self.trade, subject) {
            (ProcessKind::Gateway, "work") => {
                let brokers = self.dials.len() as u64;
                let broker = self.dials[(number % brokers) as usize].1;
                let broker = broker.filter(|link| self.driver.is_up(*link));
                self.forward(checker, asked, broker, subject, payload, deadline);
            }
            (ProcessKind::Gateway, "core") => {
                let broker = self.dials[0].1;
                self.forward(checker, asked, broker, subject, payload, deadline);
            }
            (ProcessKind::Gateway, "job") => {
                let worker = self
                    .workers
                    .get(number as usize % self.workers.len().max(1));
                let worker = worker.map(|(_, link)| *link);
                self.forward(checker, asked, worker, subject, payload, deadline);
            }
            (ProcessKind::Gateway, "register") => {
                self.workers.push((asked, link));
                let nanos = self.random.below(self.plan.workload.work * 100);
                self.handle(checker, asked, number, Behaviour::After(nanos));
            }
            (_, "ping") => self.handle(checker, asked, number, Behaviour::Now),
            (ProcessKind::Broker, "work" | "core") | (ProcessKind::Worker, "job") => {
                self.handle(checker, asked, number, wish_of(payload));
            }
            _ => self.refuse(asked, FaultCode::NoHandler),
        }
    }

    /// Refuses a request that no handler has seen.
    fn refuse(&mut self, asked: Asked, code: FaultCode) {
        self.driver.fault(asked, code, Retry::NotStarted);
    }

    fn forward(
        &mut self,
        checker: &mut Checker,
        asked: Asked,
        to: Option<Link>,
        subject: &str,
        payload: &[u8],
        deadline: Option<Time>,
    ) {
        let Some(to) = to else {
            return self.refuse(asked, FaultCode::Unavailable);
        };
        checker.mark("a call was forwarded");
        match self.driver.forward(asked, to, subject, payload, deadline) {
            Ok(()) => {}
            Err(Refusal::NoPeer) => self.refuse(asked, FaultCode::Unavailable),
            Err(_) => self.refuse(asked, FaultCode::Overloaded),
        }
    }

    fn handle(&mut self, checker: &mut Checker, asked: Asked, number: u64, behaviour: Behaviour) {
        checker.begin(number, self.owner);
        self.handling.insert(asked, number);
        match behaviour {
            Behaviour::Now => self.answer(checker, asked),
            Behaviour::After(nanos) => {
                self.driver.engine.note_task();
                self.later(checker.now, nanos, Task::Answer(asked));
            }
            Behaviour::Fail => {
                self.forget(checker, asked);
                self.driver
                    .fault(asked, FaultCode::HandlerFailure, Retry::Failed);
            }
        }
    }

    /// The handler is done, or was cancelled: it works no longer.
    fn forget(&mut self, checker: &mut Checker, asked: Asked) -> Option<u64> {
        self.workers
            .retain(|(registration, _)| *registration != asked);
        let number = self.handling.remove(&asked)?;
        checker.stop(number, self.owner);
        Some(number)
    }

    pub(super) fn answer(&mut self, checker: &mut Checker, asked: Asked) {
        if let Some(number) = self.forget(checker, asked) {
            let bytes = self.length();
            self.driver
                .reply(asked, &question(number, Behaviour::Now, bytes));
        }
    }

    /// The handler's task was cancelled. It still answers, which frees its place.
    pub(super) fn abort(&mut self, checker: &mut Checker, asked: Asked) {
        if self.forget(checker, asked).is_some() {
            checker.mark("a handler was cancelled");
            self.driver
                .fault(asked, FaultCode::Cancelled, Retry::Unknown);
        }
    }

    /// A one-way message has come. Gateways pass half of the lanes on to their brokers.
    pub(super) fn take(
        &mut self,
        checker: &mut Checker,
        subject: &str,
        payload: &[u8],
        place: Place,
    ) {
        let (lane, rest) = payload.split_at(payload.len().min(8));
        let lane = number_of(lane);
        if self.trade == ProcessKind::Gateway && lane % 2 == 1 {
            let broker = lane as usize / 2 % self.dials.len();
            return self.send_on(checker, broker, subject, payload, place);
        }
        checker.arrive(lane, number_of(rest));
        self.driver.consume(place);
    }

    fn send_on(
        &mut self,
        checker: &mut Checker,
        broker: usize,
        subject: &str,
        payload: &[u8],
        place: Place,
    ) {
        let (to, link) = self.dials[broker];
        let (lane, rest) = payload.split_at(payload.len().min(8));
        checker.pass_on(self.owner, number_of(lane), number_of(rest), to);
        let sent = link.map(|link| self.driver.forward_send(place, link, subject, payload));
        if !matches!(sent, Some(Ok(()))) {
            checker.lose(self.place);
            self.driver.consume(place);
        }
    }
}
