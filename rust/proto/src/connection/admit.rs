//! Decides whether to accept an incoming message, by its id, flow-control window and subject.

use super::Connection;
use super::message::{FirstFragment, key_of};
use crate::error::{Error, Reason};
use crate::flow_control::request_slots;
use crate::frame::{Header, Kind};
use crate::request::Admission;
use crate::stream::Demand;

pub(super) fn over_window() -> Error {
    Error::new(Reason::OverWindow, "more than the window allows")
}

impl Connection {
    /// Checks an incoming message's first frame against flow control, and counts the message as
    /// received. Returns `false` if the message is to be dropped, and an error if the peer has
    /// violated the protocol.
    pub(super) fn admit(
        &mut self,
        kind: Kind,
        header: &Header,
        first: &FirstFragment,
    ) -> Result<bool, Error> {
        if self.assembly.contains(key_of(kind, header)) {
            return Err(Error::new(
                Reason::BadFrame,
                "a message begins before the last one ended",
            ));
        }
        match kind {
            Kind::Request => self.admit_request(header.id, first),
            Kind::Reply if self.outgoing.contains(header.id) => Ok(true),
            Kind::Reply => self.drop_unknown_id().map(|()| false),
            Kind::Send => self.admit_send(header.subject, first),
            Kind::StreamOpen => self.admit_stream(header.id, first.bytes()),
            _ => self.admit_stream_data(header.id, first.bytes()),
        }
    }

    fn admit_request(&mut self, id: u64, first: &FirstFragment) -> Result<bool, Error> {
        match self.allocate_slot(id, first.bytes()) {
            Admission::New => Ok(true),
            Admission::Duplicate => self.drop_unknown_id().map(|()| false),
            Admission::OverWindow => Err(over_window()),
        }
    }

    /// Checks an incoming request of `bytes` against the flow-control limits on requests, and
    /// allocates its slot in the table of incoming requests.
    #[inline]
    pub(super) fn allocate_slot(&mut self, id: u64, bytes: usize) -> Admission {
        let limits = &self.settings.limits;
        let slots = request_slots(limits.request_window_count);
        let output_sent = self.output.sent();
        let (held, shares) = (&mut self.held_locally, limits.shares());
        self.incoming
            .admit(id, bytes, slots, output_sent, held, shares)
    }

    fn admit_send(&mut self, subject: u16, first: &FirstFragment) -> Result<bool, Error> {
        let limits = &self.settings.limits;
        let (window, shares) = (limits.subject_window(), limits.shares());
        let Some(subject) = self.peer_subjects.get_mut(subject) else {
            return Ok(false);
        };
        let credit = &mut subject.credit;
        if !credit.charge(first.bytes(), window, &mut self.held_locally, shares) {
            return Err(over_window());
        }
        Ok(true)
    }

    fn admit_stream_data(&mut self, id: u64, bytes: usize) -> Result<bool, Error> {
        let limits = &self.settings.limits;
        let (window, shares) = (limits.stream_window(), limits.shares());
        let Some(stream) = self.streams.get_mut(id) else {
            return self.drop_unknown_id().map(|()| false);
        };
        if stream.peer_ended {
            return Err(Error::new(
                Reason::WrongState,
                "a message follows the end of its stream",
            ));
        }
        let received = &mut stream.received;
        if !received.charge(bytes, window, &mut self.held_locally, shares) {
            return Err(over_window());
        }
        stream.demand = Demand::None;
        Ok(!stream.reset_sent)
    }
}
