//! Sends and receives flow-control credit in CREDIT frames, and responds to BLOCKED frames, with
//! which a stalled sender asks for credit (W-31, W-32).

use std::collections::BTreeSet;

use super::Connection;
use super::input::Frame;
use crate::error::{Error, Reason};
use crate::event::Event;
use crate::flow_control::{ACKNOWLEDGEMENT_DELAY_MS, Flow, LAZY_DELAY_MS, Total};
use crate::frame::{Header, Kind, credit_body, read_credit};
use crate::stream::Demand;
use crate::time::Time;

/// Tracks the flow-control credit that is being batched and has not been sent to the peer yet.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The subjects and streams whose batched credit must be sent if the peer asks with BLOCKED.
    pub(super) flows: BTreeSet<Flow>,
    /// The streams whose acknowledgement is delayed briefly, for batching (W-38).
    batched: Delayed,
    /// The streams whose acknowledgement is delayed for longer, as their senders permit (W-96).
    lazy: Delayed,
    /// The number of the peer's LAZY frames, of which too many count as flooding.
    pub(super) lazy_frames: u64,
    /// Whether the peer has asked for credit with a BLOCKED frame since we last sent CREDIT.
    pub(super) peer_is_blocked: bool,
    /// The number of CREDIT frames sent. Each entitles the peer to one more BLOCKED frame that does
    /// not count as flooding; `blocked_frames` counts those that it has used.
    credits: u64,
    blocked_frames: u64,
}

impl Reports {
    /// The time at which the next delayed acknowledgement must be sent.
    pub(super) fn due_at(&self) -> Option<Time> {
        self.batched
            .due_at
            .into_iter()
            .chain(self.lazy.due_at)
            .min()
    }
}

/// The ids of streams that owe an acknowledgement, and the time by which all of them are sent.
#[derive(Debug, Default)]
struct Delayed {
    ids: Vec<u64>,
    due_at: Option<Time>,
}

impl Delayed {
    fn push(&mut self, id: u64, due_at: Time) {
        self.ids.push(id);
        self.due_at.get_or_insert(due_at);
    }

    fn take(&mut self) -> Vec<u64> {
        std::mem::take(self).ids
    }

    fn take_due(&mut self, now: Time) -> Vec<u64> {
        match self.due_at.is_some_and(|at| at <= now) {
            true => self.take(),
            false => Vec::new(),
        }
    }
}

fn bad_credit() -> Error {
    Error::new(
        Reason::BadCredit,
        "a credit goes back or exceeds what was sent",
    )
}

impl Connection {
    pub(super) fn handle_credit(
        &mut self,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let (count, bytes) = read_credit(frame.body())?;
        let credit = Total { count, bytes };
        let flow = match frame.header {
            Header { subject: 0, id, .. } => {
                // This precedes the acknowledgement, so that a source gets both in one CREDIT.
                events.extend(self.unwatch_sink(id));
                self.handle_stream_credit(id, credit, events)?;
                Flow::Stream(id)
            }
            Header { subject, .. } => {
                self.handle_subject_credit(subject, credit)?;
                Flow::Subject(subject)
            }
        };
        // The peer treats any CREDIT as the response to our BLOCKED frame, so BLOCKED must be sent
        // again if a subject or stream still lacks credit.
        self.blocking.has_sent_blocked = false;
        self.reconsider(flow);
        self.ask_for_sinks();
        Ok(())
    }

    fn handle_subject_credit(&mut self, number: u16, credit: Total) -> Result<(), Error> {
        if !self.subjects.contains(number) {
            return Err(Error::new(Reason::BadSubject, "a credit is for no subject"));
        }
        let (window, held) = (self.peer.subject_window(), &mut self.held_by_peer);
        match self.subjects.advance(number, credit, window, held) {
            None => Err(bad_credit()),
            Some(0) => self.charge_overhead(),
            Some(_) => Ok(()),
        }
    }

    fn handle_stream_credit(
        &mut self,
        id: u64,
        credit: Total,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let window = self.peer.stream_window();
        let Some(stream) = self.streams.get_mut(id) else {
            return self.handle_late_frame(id);
        };
        let held = stream.sent.held();
        let messages = stream.sent.advance(credit, window, &mut self.held_by_peer);
        if messages.ok_or_else(bad_credit)? == 0 {
            stream.is_awaited |= held == stream.sent.held() && stream.sent.is_taken();
            stream.bare_credits += 1;
            // This CREDIT acknowledges no new message, so limit such frames against flooding. A
            // legitimate reader sends up to two per message (one when it waits for the message, one
            // when it takes the bytes), and one while it waits for the end of the stream.
            return match stream.bare_credits <= 2 * stream.sent.count() + 1 {
                true => Ok(()),
                false => self.charge_overhead(),
            };
        }
        if !stream.reset_sent {
            let count = credit.count;
            events.push(Event::StreamAcknowledged { id, count });
        }
        self.settle_stream(id);
        Ok(())
    }

    /// Handles the peer's BLOCKED frame, which asks for flow-control credit: sends all batched
    /// credit now, or as soon as there is some.
    pub(super) fn handle_blocked(&mut self, events: &mut Vec<Event>) -> Result<(), Error> {
        if self.reports.blocked_frames > self.reports.credits {
            self.charge_overhead()?;
        } else {
            self.reports.blocked_frames += 1;
        }
        self.reports.peer_is_blocked = true;
        self.notify_sources(events);
        self.respond_to_blocked();
        Ok(())
    }

    #[inline]
    pub(super) fn respond_to_blocked(&mut self) {
        if self.reports.peer_is_blocked {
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
        if let Some(subject) = self.peer_subjects.get_mut(number) {
            subject.credit.is_listed = false;
        }
        self.put_subject_credit(number);
    }

    /// Returns flow-control credit for `count` one-way messages that the application has consumed,
    /// with `bytes` of payload and metadata.
    ///
    /// CREDIT is batched. It is sent when half the window is consumed, after BLOCKED or PING, and
    /// immediately while the connection is draining.
    pub fn release_subject(&mut self, subject: u16, count: u32, bytes: u64) {
        let window = self.settings.limits.subject_window();
        let Some(number) = self.peer_subjects.number_of(subject) else {
            return;
        };
        let is_draining = self.is_draining();
        let Some(announced) = self.peer_subjects.get_mut(number) else {
            return;
        };
        announced.credit.release(count.into(), bytes);
        if announced.credit.is_due(window) || is_draining {
            self.put_subject_credit(number);
        } else {
            if !std::mem::replace(&mut announced.credit.is_listed, true) {
                self.reports.flows.insert(Flow::Subject(number));
            }
            self.respond_to_blocked();
        }
    }

    fn put_subject_credit(&mut self, number: u16) {
        let window = self.settings.limits.subject_window();
        let subject = self.peer_subjects.get_mut(number);
        let total =
            subject.and_then(|subject| subject.credit.report(window, &mut self.held_locally));
        if let Some(total) = total {
            self.put_credit(number, 0, total);
        }
    }

    pub(super) fn report_subjects(&mut self) {
        let (window, held) = (
            self.settings.limits.subject_window(),
            &mut self.held_locally,
        );
        let reports = self
            .peer_subjects
            .iter_mut()
            .filter_map(|(number, subject)| {
                let total = subject.credit.report(window, held)?;
                Some((number, total))
            });
        for (subject, total) in reports.collect::<Vec<_>>() {
            self.put_credit(subject, 0, total);
        }
    }

    fn put_credit(&mut self, subject: u16, id: u64, total: Total) {
        if !self.is_closed() {
            self.reports.peer_is_blocked = false;
            self.reports.credits += 1;
            let body = credit_body(total.count, total.bytes);
            self.output
                .put_control(Header::new(Kind::Credit, 0, subject, id), &body);
        }
    }

    /// Records that the application has finished processing `count` more messages of a stream, and
    /// has read `bytes` more from it.
    ///
    /// CREDIT is sent immediately if half the flow-control window or everything received is
    /// consumed. Otherwise finished messages are acknowledged after a short delay (W-32, W-38). A
    /// lazy stream has a longer delay, also when everything is consumed (W-96).
    pub fn release_stream(&mut self, id: u64, count: u32, bytes: u64) {
        let window = self.settings.limits.stream_window();
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        let is_first = count > 0 && !stream.received.owes_count();
        stream.received.release(count.into(), bytes);
        let is_lazy = stream.is_lazy;
        if (stream.received.is_idle() && !is_lazy) || stream.received.is_due(window) {
            self.flush_credit_stream(id);
        } else if is_first {
            let (delayed, millis) = match is_lazy {
                true => (&mut self.reports.lazy, LAZY_DELAY_MS),
                false => (&mut self.reports.batched, ACKNOWLEDGEMENT_DELAY_MS),
            };
            delayed.push(id, self.now.after_millis(millis));
        }
        self.list_stream(id);
        self.respond_to_blocked();
    }

    /// Notes that the application is waiting for the next message of a stream, and sends pending
    /// acknowledgements now, unless they are lazy.
    ///
    /// A peer that has sent BLOCKED is also notified that the reader is waiting. It may then use
    /// the part of the connection's byte budget that is reserved for awaited messages.
    pub fn await_stream(&mut self, id: u64) {
        let window = self.settings.limits.stream_window();
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        if stream.demand == Demand::None && stream.received.is_taken() {
            stream.demand = Demand::Unreported;
        }
        let is_owed = stream.received.owes_count() && !stream.is_lazy;
        if is_owed || stream.received.peer_expects_credit(window) {
            self.flush_credit_stream(id);
        }
        self.list_stream(id);
        self.respond_to_blocked();
    }

    #[inline]
    fn list_stream(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(id)
            && !std::mem::replace(&mut stream.received.is_listed, true)
        {
            self.reports.flows.insert(Flow::Stream(id));
        }
    }

    /// Responds to the peer's BLOCKED frame for one stream by sending the stream's batched credit.
    /// If the application is waiting for a message, the last CREDIT is then repeated, which signals
    /// that to the peer (W-32).
    fn report_stream(&mut self, id: u64) {
        self.flush_credit_stream(id);
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        stream.received.is_listed = false;
        let is_open = !stream.peer_ended && !stream.reset_sent;
        if stream.demand != Demand::Unreported || !is_open {
            return;
        }
        if stream.opening_end > self.output.sent() {
            // CREDIT is a control frame, so it would overtake this stream's STREAM_OPEN, which is
            // still in the send buffer. Keep the stream listed, to try again later.
            return self.list_stream(id);
        }
        stream.demand = Demand::Reported;
        let total = stream.received.reported();
        self.put_credit(0, id, total);
    }

    /// Sends a stream's pending credit now, without the usual batching.
    pub fn flush_credit_stream(&mut self, id: u64) {
        let window = self.settings.limits.stream_window();
        if let Some(stream) = self.streams.get_mut(id)
            && !stream.reset_sent
            && !stream.left
            && let Some(total) = stream.received.report(window, &mut self.held_locally)
        {
            self.put_credit(0, id, total);
            self.settle_stream(id);
        }
    }

    pub(super) fn report_overdue(&mut self) {
        let Reports { batched, lazy, .. } = &mut self.reports;
        for id in [batched.take_due(self.now), lazy.take_due(self.now)].concat() {
            self.flush_credit_stream(id);
        }
    }

    /// Sends the batched stream acknowledgements, and the lazy ones that are due, for a reader that
    /// may not let the timers run.
    pub fn flush_acknowledgements(&mut self, now: Time) {
        self.now = now;
        for id in self.reports.batched.take() {
            self.flush_credit_stream(id);
        }
        self.report_overdue();
    }

    /// Sends all delayed stream acknowledgements now.
    pub(super) fn report_streams(&mut self) {
        for id in [self.reports.batched.take(), self.reports.lazy.take()].concat() {
            self.flush_credit_stream(id);
        }
    }
}
