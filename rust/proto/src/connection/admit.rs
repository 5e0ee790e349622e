//! Admission of an incoming message: checks its id, window and subject.

use super::Connection;
use super::message::{First, key_of};
use crate::error::{Error, Reason};
use crate::flow_control::request_slots;
use crate::frame::{Header, Kind};
use crate::request::Admission;
use crate::stream::Demand;

pub(super) fn over_window() -> Error {
    Error::new(Reason::OverWindow, "more than the window allows")
}

impl Connection {
    /// Whether a message may begin; `false` when it is dropped.
    pub(super) fn admit(
        &mut self,
        kind: Kind,
        header: &Header,
        first: &First,
    ) -> Result<bool, Error> {
        if self.assembly.contains(key_of(kind, header)) {
            return Err(Error::new(
                Reason::BadFrame,
                "a message begins before the last one ended",
            ));
        }
        match kind {
            Kind::Request => self.admit_request(header.id, first),
            Kind::Reply if self.asked.contains(header.id) => Ok(true),
            Kind::Reply => self.ignore().map(|()| false),
            Kind::Send => self.admit_send(header.subject, first),
            Kind::StreamOpen => self.admit_stream(header.id, first.bytes()),
            _ => self.admit_stream_data(header.id, first.bytes()),
        }
    }

    fn admit_request(&mut self, id: u64, first: &First) -> Result<bool, Error> {
        match self.take_slot(id, first.bytes()) {
            Admission::New => Ok(true),
            Admission::Duplicate => self.ignore().map(|()| false),
            Admission::OverWindow => Err(over_window()),
        }
    }

    /// Takes the place of a request in the window.
    #[inline]
    pub(super) fn take_slot(&mut self, id: u64, bytes: usize) -> Admission {
        let limits = &self.settings.limits;
        let slots = request_slots(limits.request_window_count);
        let output_taken = self.output.taken();
        let (held, shares) = (&mut self.theirs, limits.shares());
        self.taken
            .admit(id, bytes, slots, output_taken, held, shares)
    }

    fn admit_send(&mut self, subject: u16, first: &First) -> Result<bool, Error> {
        let limits = &self.settings.limits;
        let (window, shares) = (limits.subject_window(), limits.shares());
        let Some(subject) = self.announced.get_mut(subject) else {
            return Ok(false);
        };
        let credit = &mut subject.credit;
        if !credit.take(first.bytes(), window, &mut self.theirs, shares) {
            return Err(over_window());
        }
        Ok(true)
    }

    fn admit_stream_data(&mut self, id: u64, bytes: usize) -> Result<bool, Error> {
        let limits = &self.settings.limits;
        let (window, shares) = (limits.stream_window(), limits.shares());
        let Some(stream) = self.streams.get_mut(id) else {
            return self.ignore().map(|()| false);
        };
        if stream.peer_ended {
            return Err(Error::new(
                Reason::WrongState,
                "a message follows the end of its stream",
            ));
        }
        let received = &mut stream.received;
        if !received.take(bytes, window, &mut self.theirs, shares) {
            return Err(over_window());
        }
        stream.demand = Demand::None;
        Ok(!stream.reset_sent)
    }
}
