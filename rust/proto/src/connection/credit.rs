//! Credit in both directions, and room for those who were refused.

use super::Connection;
use super::input::Frame;
use crate::callers::NOBODY;
use crate::credit::{Total, cost};
use crate::error::{Error, Reason};
use crate::event::Event;
use crate::frame::{Header, Kind, credit_body, read_credit};
use crate::limits::UNASKED_BYTES_MAX;
use crate::room::Refused;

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
        match frame.header {
            Header { subject: 0, id, .. } => self.take_stream_credit(id, credit, events),
            Header { subject, .. } => self.take_subject_credit(subject, credit),
        }?;
        // Any credit answers BLOCKED: senders that still lack room have to ask again.
        (self.has_asked, self.ours.is_less) = (false, true);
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
            let is_news = match held - stream.sent.held() {
                0 => stream.peer_demand.replace(credit.count) != Some(credit.count),
                freed => freed > UNASKED_BYTES_MAX as u64,
            };
            return if is_news {
                Ok(())
            } else {
                self.spend_overhead()
            };
        }
        if !stream.reset_sent {
            let count = credit.count;
            events.push(Event::StreamAcknowledged { id, count });
        }
        self.settle_stream(id);
        Ok(())
    }

    /// Whether a one-way message may be sent.
    #[inline]
    pub(super) fn fits_subject(&self, subject: u16, bytes: usize) -> bool {
        let (window, shares) = (self.peer.subject_window(), self.peer.shares());
        let max = self.peer.subjects_max;
        let credit = self.subjects.credit(subject);
        credit.fits(bytes, window, &self.ours, shares) && self.subjects.may_hold(credit, max)
    }

    /// Whether a message may be sent on a stream.
    #[inline]
    pub(super) fn fits_stream(&mut self, id: u64, bytes: usize) -> bool {
        let (window, shares) = (self.peer.stream_window(), self.peer.shares());
        let stream = self.streams.get_mut(id);
        stream.is_some_and(|stream| stream.fits(bytes, window, &self.ours, shares))
    }

    /// Whether the peer will not say by itself that there is room: it tells only what is half a
    /// window.
    fn must_ask(&mut self, refused: Refused) -> bool {
        match refused {
            Refused::Subject(subject) => {
                let window = self.peer.subject_window();
                self.subjects.credit(subject).must_ask(window)
            }
            Refused::Stream(id) => {
                let window = self.peer.stream_window();
                let stream = self.streams.get_mut(id);
                stream.is_some_and(|stream| stream.sent.must_ask(window))
            }
            Refused::Opening(_) | Refused::Request => true,
        }
    }

    pub(super) fn wait_for_credit(&mut self, refused: Refused, bytes: usize) {
        self.room.wait_for_credit(refused, bytes);
        self.ask_for_credit(refused);
    }

    pub(super) fn ask_for_credit(&mut self, refused: Refused) {
        if !self.has_asked && self.greeted && self.must_ask(refused) {
            self.has_asked = true;
            self.output
                .put_control(Header::new(Kind::Blocked, 0, 0, 0), &[]);
        }
    }

    /// The peer has given room: whoever was refused and fits into it is told.
    pub(super) fn tell_room(&mut self, events: &mut Vec<Event>) {
        for (refused, bytes) in std::mem::take(&mut self.room.credit) {
            let fits = match refused {
                Refused::Subject(subject) => self.fits_subject(subject, bytes),
                Refused::Stream(id) => self.fits_stream(id, bytes),
                Refused::Opening(_) => self.ours.has_room(0, cost(bytes), self.peer.shares()),
                // Who was refused for the sake of other callers looks again after every answer.
                Refused::Request => true,
            };
            if fits {
                events.push(refused.event());
            } else {
                self.room.credit.push((refused, bytes));
                self.ask_for_credit(refused);
            }
        }
    }

    /// The peer waits for credit: it is told all that has been consumed, or as soon as something is.
    pub(super) fn take_blocked(&mut self) -> Result<(), Error> {
        if self.is_asked {
            return self.spend_overhead();
        }
        self.is_asked = true;
        self.answer_blocked();
        Ok(())
    }

    /// Tells all that has been consumed to a peer that waits for it.
    #[inline]
    pub(super) fn answer_blocked(&mut self) {
        if self.is_asked {
            self.report_subjects();
            let streams = self.streams.ids().collect::<Vec<_>>();
            streams.into_iter().for_each(|id| self.report_stream(id));
        }
    }

    /// The application has consumed `count` messages of the peer on a subject, with `bytes` of
    /// payload and metadata. The peer is told when half the window is consumed, when it waits for
    /// credit, or when it pings.
    pub fn release_subject(&mut self, subject: u16, count: u32, bytes: u64) {
        let window = self.settings.limits.subject_window();
        let Some(number) = self.announced.number_of(subject) else {
            return;
        };
        let Some(announced) = self.announced.get_mut(number) else {
            return;
        };
        announced.credit.release(count.into(), bytes);
        if announced.credit.is_due(window) || self.is_parting() {
            self.put_subject_credit(number);
        } else {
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

    pub(super) fn put_credit(&mut self, subject: u16, id: u64, total: Total) {
        if !self.is_closed() {
            self.is_asked = false;
            let body = credit_body(total.count, total.bytes);
            self.output
                .put_control(Header::new(Kind::Credit, 0, subject, id), &body);
        }
    }

    /// Gives the events that commands and the departure of output have caused. They make
    /// [`poll_timeout`](Self::poll_timeout) say [`Time::ZERO`](crate::time::Time::ZERO).
    pub fn poll_events(&mut self, events: &mut Vec<Event>) {
        self.push_due(events);
    }

    /// Whether events wait that no input has caused.
    pub(super) fn has_due(&self) -> bool {
        !self.pending.is_empty()
            || self.output_has_room()
            || self.request_has_room()
            || self.ours.is_less && !self.room.credit.is_empty()
            || self.has_ready()
    }

    fn output_has_room(&self) -> bool {
        let low = self.settings.limits.output_bytes_low;
        self.room.waits_for_output() && self.output.bytes() <= low
    }

    fn request_has_room(&self) -> bool {
        let waiting = self.room.requests.iter();
        self.room.waits_to_start && self.output.lanes.can_start()
            || waiting
                .copied()
                .any(|(subject, bytes)| self.fits_request(NOBODY, subject, bytes, &self.ours))
    }

    #[inline]
    pub(super) fn push_due(&mut self, events: &mut Vec<Event>) {
        events.append(&mut self.pending);
        if self.output_has_room() {
            self.room.tell_output(events);
        }
        if std::mem::take(&mut self.ours.is_less) && !self.room.credit.is_empty() {
            self.tell_room(events);
        }
        if self.request_has_room() {
            self.room.requests.clear();
            self.room.waits_to_start = false;
            events.push(Event::RequestRoom);
        }
        if self.has_ready() {
            self.start_postponed(events);
        }
    }
}
