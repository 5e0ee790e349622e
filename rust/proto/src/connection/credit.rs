//! CREDIT frames in both directions.

use std::collections::BTreeSet;

use super::Connection;
use super::input::Frame;
use crate::error::{Error, Reason};
use crate::event::Event;
use crate::flow_control::{ACKNOWLEDGEMENT_DELAY_MS, Flow, Total};
use crate::frame::{Header, Kind, credit_body, read_credit};
use crate::stream::Demand;
use crate::time::Time;

/// Credit that has not been sent to the peer yet.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// Flows with something to report after BLOCKED.
    pub(super) flows: BTreeSet<Flow>,
    /// Streams whose count has advanced, and when that is sent at the latest.
    counts: Vec<u64>,
    pub(super) due_at: Option<Time>,
    /// Whether the peer has sent BLOCKED since our last credit.
    is_asked: bool,
    /// CREDIT frames sent and BLOCKED frames received: each credit entitles the peer to ask again.
    credits: u64,
    questions: u64,
}

fn bad_credit() -> Error {
    Error::new(
        Reason::BadCredit,
        "a credit goes back or exceeds what was sent",
    )
}

impl Connection {
    pub(super) fn take_credit(
        &mut self,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let (count, bytes) = read_credit(frame.body())?;
        let credit = Total { count, bytes };
        let flow = match frame.header {
            Header { subject: 0, id, .. } => {
                self.take_stream_credit(id, credit, events)?;
                Flow::Stream(id)
            }
            Header { subject, .. } => {
                self.take_subject_credit(subject, credit)?;
                Flow::Subject(subject)
            }
        };
        // Any credit answers BLOCKED: flows that are still blocked have to ask again.
        self.blocking.has_asked = false;
        self.reconsider(flow);
        Ok(())
    }

    fn take_subject_credit(&mut self, number: u16, credit: Total) -> Result<(), Error> {
        if !self.subjects.contains(number) {
            return Err(Error::new(Reason::BadSubject, "a credit is for no subject"));
        }
        let (window, held) = (self.peer.subject_window(), &mut self.ours);
        match self.subjects.advance(number, credit, window, held) {
            None => Err(bad_credit()),
            Some(0) => self.spend_overhead(),
            Some(_) => Ok(()),
        }
    }

    fn take_stream_credit(
        &mut self,
        id: u64,
        credit: Total,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let window = self.peer.stream_window();
        let Some(stream) = self.streams.get_mut(id) else {
            return self.take_late(id);
        };
        let held = stream.sent.held();
        let messages = stream.sent.advance(credit, window, &mut self.ours);
        if messages.ok_or_else(bad_credit)? == 0 {
            stream.is_awaited |= held == stream.sent.held() && stream.sent.is_taken();
            stream.bare_credits += 1;
            // A reader waits for each message and takes it, and waits for the end.
            return match stream.bare_credits <= 2 * stream.sent.count() + 1 {
                true => Ok(()),
                false => self.spend_overhead(),
            };
        }
        if !stream.reset_sent {
            let count = credit.count;
            events.push(Event::StreamAcknowledged { id, count });
        }
        self.settle_stream(id);
        Ok(())
    }

    /// The peer waits for credit: it gets all there is, now or as soon as there is some.
    pub(super) fn take_blocked_frame(&mut self) -> Result<(), Error> {
        if self.reports.questions > self.reports.credits {
            self.spend_overhead()?;
        } else {
            self.reports.questions += 1;
        }
        self.reports.is_asked = true;
        self.answer_blocked();
        Ok(())
    }

    #[inline]
    pub(super) fn answer_blocked(&mut self) {
        if self.reports.is_asked {
            for flow in std::mem::take(&mut self.reports.flows) {
                match flow {
                    Flow::Subject(number) => self.report_subject(number),
                    Flow::Stream(id) => self.report_stream(id),
                    Flow::Opening(_) => {}
                }
            }
        }
    }

    fn report_subject(&mut self, number: u16) {
        if let Some(subject) = self.announced.get_mut(number) {
            subject.credit.is_listed = false;
        }
        self.put_subject_credit(number);
    }

    /// The application has consumed `count` messages of the peer on a subject, with `bytes` of
    /// payload and metadata. The peer is told when half the window is consumed, when it waits for
    /// credit, or when it pings.
    pub fn release_subject(&mut self, subject: u16, count: u32, bytes: u64) {
        let window = self.settings.limits.subject_window();
        let Some(number) = self.announced.number_of(subject) else {
            return;
        };
        let is_parting = self.is_parting();
        let Some(announced) = self.announced.get_mut(number) else {
            return;
        };
        announced.credit.release(count.into(), bytes);
        if announced.credit.is_due(window) || is_parting {
            self.put_subject_credit(number);
        } else {
            if !std::mem::replace(&mut announced.credit.is_listed, true) {
                self.reports.flows.insert(Flow::Subject(number));
            }
            self.answer_blocked();
        }
    }

    /// Tells the peer now what has been consumed on a subject.
    pub fn flush_credit(&mut self, subject: u16) {
        if let Some(number) = self.announced.number_of(subject) {
            self.put_subject_credit(number);
        }
    }

    fn put_subject_credit(&mut self, number: u16) {
        let window = self.settings.limits.subject_window();
        let subject = self.announced.get_mut(number);
        let total = subject.and_then(|subject| subject.credit.report(window, &mut self.theirs));
        if let Some(total) = total {
            self.put_credit(number, 0, total);
        }
    }

    pub(super) fn report_subjects(&mut self) {
        let (window, held) = (self.settings.limits.subject_window(), &mut self.theirs);
        let reports = self.announced.iter_mut().filter_map(|(number, subject)| {
            let total = subject.credit.report(window, held)?;
            Some((number, total))
        });
        for (subject, total) in reports.collect::<Vec<_>>() {
            self.put_credit(subject, 0, total);
        }
    }

    fn put_credit(&mut self, subject: u16, id: u64, total: Total) {
        if !self.is_closed() {
            self.reports.is_asked = false;
            self.reports.credits += 1;
            let body = credit_body(total.count, total.bytes);
            self.output
                .put_control(Header::new(Kind::Credit, 0, subject, id), &body);
        }
    }

    /// The application has finished `count` more messages of a stream, and has taken `bytes` more.
    /// The peer learns of it as W-32 and W-38 say.
    pub fn release_stream(&mut self, id: u64, count: u32, bytes: u64) {
        let window = self.settings.limits.stream_window();
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        let is_first = count > 0 && !stream.received.owes_count();
        stream.received.release(count.into(), bytes);
        if stream.received.is_idle() || stream.received.is_due(window) {
            self.flush_credit_stream(id);
        } else if is_first {
            self.reports.counts.push(id);
            let due_at = self.now.after_millis(ACKNOWLEDGEMENT_DELAY_MS);
            self.reports.due_at.get_or_insert(due_at);
        }
        self.list_stream(id);
        self.answer_blocked();
    }

    /// The application waits for the next message of a stream. The peer learns what it has finished
    /// and, after BLOCKED, that it waits.
    pub fn await_stream(&mut self, id: u64) {
        let window = self.settings.limits.stream_window();
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        if stream.demand == Demand::None && stream.received.is_taken() {
            stream.demand = Demand::Unreported;
        }
        if stream.received.owes_count() || stream.received.is_relied_on(window) {
            self.flush_credit_stream(id);
        }
        self.list_stream(id);
        self.answer_blocked();
    }

    #[inline]
    fn list_stream(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(id)
            && !std::mem::replace(&mut stream.received.is_listed, true)
        {
            self.reports.flows.insert(Flow::Stream(id));
        }
    }

    /// Sends the credit of a stream, and repeats it if the reader waits.
    fn report_stream(&mut self, id: u64) {
        self.flush_credit_stream(id);
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        stream.received.is_listed = false;
        let is_open = !stream.peer_ended && !stream.reset_sent;
        let is_understood = self.peer.has_byte_credit() || stream.received.is_settled();
        if stream.demand != Demand::Unreported || !is_open || !is_understood {
            return;
        }
        if stream.opening_end > self.output.taken() {
            // A control frame would overtake the stream's OPEN.
            return self.list_stream(id);
        }
        stream.demand = Demand::Reported;
        let total = stream.received.reported();
        self.put_credit(0, id, total);
    }

    /// Sends the credit of a stream now.
    pub fn flush_credit_stream(&mut self, id: u64) {
        let window = self.settings.limits.stream_window();
        if let Some(stream) = self.streams.get_mut(id)
            && !stream.reset_sent
            && (self.peer.has_byte_credit() || stream.received.has_legacy_news())
            && let Some(total) = stream.received.report(window, &mut self.theirs)
        {
            self.put_credit(0, id, total);
            self.settle_stream(id);
        }
    }

    pub(super) fn report_overdue(&mut self) {
        if self.reports.due_at.is_some_and(|at| at <= self.now) {
            self.flush_acknowledgements();
        }
    }

    /// Sends the count of every stream on which it has advanced.
    pub fn flush_acknowledgements(&mut self) {
        self.reports.due_at = None;
        for id in std::mem::take(&mut self.reports.counts) {
            self.flush_credit_stream(id);
        }
    }
}
