//! The handlers of a process, and a gateway's forwarding.

use ztransport_engine::Refusal;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use super::book::Book;
use super::desk::{Asked, Link, Place};
use super::plan::Trade;
use super::process::{Process, Task};
use super::question::{Wish, number_of, question, wish_of};

impl Process {
    /// A request has come.
    pub(super) fn serve(
        &mut self,
        book: &mut Book,
        asked: Asked,
        link: Link,
        subject: &str,
        payload: &[u8],
        deadline: Option<Time>,
    ) {
        let number = number_of(payload);
        match (self.trade, subject) {
            (Trade::Gateway, "work") => {
                let brokers = self.dials.len() as u64;
                let broker = self.dials[(number % brokers) as usize].1;
                let broker = broker.filter(|link| self.desk.is_up(*link));
                self.forward(book, asked, broker, subject, payload, deadline);
            }
            (Trade::Gateway, "core") => {
                let broker = self.dials[0].1;
                self.forward(book, asked, broker, subject, payload, deadline);
            }
            (Trade::Gateway, "job") => {
                let worker = self
                    .workers
                    .get(number as usize % self.workers.len().max(1));
                let worker = worker.map(|(_, link)| *link);
                self.forward(book, asked, worker, subject, payload, deadline);
            }
            (Trade::Gateway, "register") => {
                self.workers.push((asked, link));
                let nanos = self.random.below(self.plan.habits.work * 100);
                self.handle(book, asked, number, Wish::After(nanos));
            }
            (_, "ping") => self.handle(book, asked, number, Wish::Now),
            (Trade::Broker, "work" | "core") | (Trade::Worker, "job") => {
                self.handle(book, asked, number, wish_of(payload));
            }
            _ => self.refuse(asked, FaultCode::NoHandler),
        }
    }

    /// Refuses a request that no handler has seen.
    fn refuse(&mut self, asked: Asked, code: FaultCode) {
        self.desk.fault(asked, code, Retry::NotStarted);
    }

    fn forward(
        &mut self,
        book: &mut Book,
        asked: Asked,
        to: Option<Link>,
        subject: &str,
        payload: &[u8],
        deadline: Option<Time>,
    ) {
        let Some(to) = to else {
            return self.refuse(asked, FaultCode::Unavailable);
        };
        book.mark("a call was forwarded");
        match self.desk.forward(asked, to, subject, payload, deadline) {
            Ok(()) => {}
            Err(Refusal::NoPeer) => self.refuse(asked, FaultCode::Unavailable),
            Err(_) => self.refuse(asked, FaultCode::Overloaded),
        }
    }

    fn handle(&mut self, book: &mut Book, asked: Asked, number: u64, wish: Wish) {
        book.begin(number, self.owner);
        self.handling.insert(asked, number);
        match wish {
            Wish::Now => self.answer(book, asked),
            Wish::After(nanos) => {
                self.desk.engine.note_task();
                self.later(book.now, nanos, Task::Answer(asked));
            }
            Wish::Fail => {
                self.forget(book, asked);
                self.desk
                    .fault(asked, FaultCode::HandlerFailure, Retry::Failed);
            }
        }
    }

    /// The handler is done, or was cancelled: it works no longer.
    fn forget(&mut self, book: &mut Book, asked: Asked) -> Option<u64> {
        self.workers
            .retain(|(registration, _)| *registration != asked);
        let number = self.handling.remove(&asked)?;
        book.stop(number, self.owner);
        Some(number)
    }

    pub(super) fn answer(&mut self, book: &mut Book, asked: Asked) {
        if let Some(number) = self.forget(book, asked) {
            let bytes = self.length();
            self.desk.reply(asked, &question(number, Wish::Now, bytes));
        }
    }

    /// The handler's task was cancelled. It still answers, which frees its place.
    pub(super) fn abort(&mut self, book: &mut Book, asked: Asked) {
        if self.forget(book, asked).is_some() {
            book.mark("a handler was cancelled");
            self.desk.fault(asked, FaultCode::Cancelled, Retry::Unknown);
        }
    }

    /// A one-way message has come. Gateways pass half of the lanes on to their brokers.
    pub(super) fn take(&mut self, book: &mut Book, subject: &str, payload: &[u8], place: Place) {
        let (lane, rest) = payload.split_at(payload.len().min(8));
        let lane = number_of(lane);
        if self.trade == Trade::Gateway && lane % 2 == 1 {
            let broker = lane as usize / 2 % self.dials.len();
            return self.send_on(book, broker, subject, payload, place);
        }
        book.arrive(lane, number_of(rest));
        self.desk.consume(place);
    }

    fn send_on(
        &mut self,
        book: &mut Book,
        broker: usize,
        subject: &str,
        payload: &[u8],
        place: Place,
    ) {
        let (to, link) = self.dials[broker];
        let (lane, rest) = payload.split_at(payload.len().min(8));
        book.pass_on(self.owner, number_of(lane), number_of(rest), to);
        let sent = link.map(|link| self.desk.forward_send(place, link, subject, payload));
        if !matches!(sent, Some(Ok(()))) {
            book.lose(self.place);
            self.desk.consume(place);
        }
    }
}
