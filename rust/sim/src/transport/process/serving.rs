//! The handlers of a process, and a gateway's forwarding.

use ztransport_engine::Refusal;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use crate::transport::checker::Checker;
use crate::transport::driver::{MessageCredit, PeerHandle, RequestKey};
use crate::transport::identity::ProcessKind;
use crate::transport::payload::{Behaviour, behaviour_of, build_payload, number_of};

use super::{Process, Task};

impl Process {
    /// Dispatches an incoming request by the process's role and the subject.
    pub(crate) fn serve(
        &mut self,
        checker: &mut Checker,
        request: RequestKey,
        handle: PeerHandle,
        subject: &str,
        payload: &[u8],
        deadline: Option<Time>,
    ) {
        let number = number_of(payload);
        match (self.kind, subject) {
            (ProcessKind::Gateway, "work") => {
                let brokers = self.dials.len() as u64;
                let broker = self.dials[(number % brokers) as usize].1;
                let broker = broker.filter(|handle| self.driver.is_up(*handle));
                self.forward(checker, request, broker, subject, payload, deadline);
            }
            (ProcessKind::Gateway, "core") => {
                let broker = self.dials[0].1;
                self.forward(checker, request, broker, subject, payload, deadline);
            }
            (ProcessKind::Gateway, "job") => {
                let worker = self
                    .workers
                    .get(number as usize % self.workers.len().max(1));
                let worker = worker.map(|(_, handle)| *handle);
                self.forward(checker, request, worker, subject, payload, deadline);
            }
            (ProcessKind::Gateway, "register") => {
                self.workers.push((request, handle));
                let nanos = self.random.below(self.plan.workload.work * 100);
                self.start_handler(checker, request, number, Behaviour::After(nanos));
            }
            (_, "ping") => self.start_handler(checker, request, number, Behaviour::Now),
            (ProcessKind::Broker, "work" | "core") | (ProcessKind::Worker, "job") => {
                self.start_handler(checker, request, number, behaviour_of(payload));
            }
            _ => self.refuse(request, FaultCode::NoHandler),
        }
    }

    /// Fails a request without running a handler, and tells the caller that it was not started, so
    /// that a retry is safe.
    fn refuse(&mut self, request: RequestKey, code: FaultCode) {
        self.driver.fault(request, code, Retry::NotStarted);
    }

    fn forward(
        &mut self,
        checker: &mut Checker,
        request: RequestKey,
        to: Option<PeerHandle>,
        subject: &str,
        payload: &[u8],
        deadline: Option<Time>,
    ) {
        let Some(to) = to else {
            return self.refuse(request, FaultCode::Unavailable);
        };
        checker.cover("a call was forwarded");
        match self.driver.forward(request, to, subject, payload, deadline) {
            Ok(()) => {}
            Err(Refusal::NoPeer) => self.refuse(request, FaultCode::Unavailable),
            Err(_) => self.refuse(request, FaultCode::Overloaded),
        }
    }

    fn start_handler(
        &mut self,
        checker: &mut Checker,
        request: RequestKey,
        number: u64,
        behaviour: Behaviour,
    ) {
        checker.begin_handler(number, self.pid);
        self.handling.insert(request, number);
        match behaviour {
            Behaviour::Now => self.reply(checker, request),
            Behaviour::After(nanos) => {
                self.driver.engine.note_task();
                self.schedule(checker.now, nanos, Task::Reply(request));
            }
            Behaviour::Fail => {
                self.finish_handler(checker, request);
                self.driver
                    .fault(request, FaultCode::HandlerFailure, Retry::Failed);
            }
        }
    }

    /// Records that a handler has ended. Returns its request number, unless it had already ended.
    fn finish_handler(&mut self, checker: &mut Checker, request: RequestKey) -> Option<u64> {
        self.workers
            .retain(|(registration, _)| *registration != request);
        let number = self.handling.remove(&request)?;
        checker.end_handler(number, self.pid);
        Some(number)
    }

    pub(crate) fn reply(&mut self, checker: &mut Checker, request: RequestKey) {
        if let Some(number) = self.finish_handler(checker, request) {
            let bytes = self.length();
            self.driver
                .reply(request, &build_payload(number, Behaviour::Now, bytes));
        }
    }

    /// Ends a handler whose caller has cancelled. An error reply is still sent, because that
    /// returns the request's flow-control credit to the caller.
    pub(crate) fn abort(&mut self, checker: &mut Checker, request: RequestKey) {
        if self.finish_handler(checker, request).is_some() {
            checker.cover("a handler was cancelled");
            self.driver
                .fault(request, FaultCode::Cancelled, Retry::Unknown);
        }
    }

    /// Handles a received one-way message. Each belongs to a numbered sequence (a lane). A gateway
    /// forwards the odd-numbered sequences to a broker and consumes the others itself, so that both
    /// paths are tested.
    pub(crate) fn on_message(
        &mut self,
        checker: &mut Checker,
        subject: &str,
        payload: &[u8],
        credit: MessageCredit,
    ) {
        let (lane, rest) = payload.split_at(payload.len().min(8));
        let lane = number_of(lane);
        if self.kind == ProcessKind::Gateway && lane % 2 == 1 {
            let broker = lane as usize / 2 % self.dials.len();
            return self.forward_message(checker, broker, subject, payload, credit);
        }
        checker.arrive(lane, number_of(rest));
        self.driver.consume(credit);
    }

    fn forward_message(
        &mut self,
        checker: &mut Checker,
        broker: usize,
        subject: &str,
        payload: &[u8],
        credit: MessageCredit,
    ) {
        let (to, handle) = self.dials[broker];
        let (lane, rest) = payload.split_at(payload.len().min(8));
        checker.record_forward(self.pid, number_of(lane), number_of(rest), to);
        let sent = handle.map(|handle| self.driver.forward_send(credit, handle, subject, payload));
        if !matches!(sent, Some(Ok(()))) {
            checker.excuse_loss(self.slot);
            self.driver.consume(credit);
        }
    }
}
