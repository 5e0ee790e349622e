//! Incoming control frames: HELLO, SUBJECT, FAULT, CANCEL, PING and PONG.

use super::Connection;
use super::input::Frame;
use crate::assembly::Key;
use crate::buffer::Reader;
use crate::error::{Error, Reason};
use crate::event::Event;
use crate::fault::FaultCode;
use crate::frame::{Header, Kind, read_fault};
use crate::hello::Hello;
use crate::request::Status;
use crate::table::{Phase, Role};

impl Connection {
    pub(super) fn handle_hello(
        &mut self,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let hello = Hello::decode(frame.body())?;
        if hello.cluster != self.settings.cluster {
            let detail = format!("this node is not in cluster {:?}", hello.cluster);
            return Err(Error::new(Reason::WrongCluster, detail));
        }
        self.liveness
            .complete_handshake(hello.liveness_timeout_ms, self.now);
        self.output
            .queues
            .set_reply_bytes_max(hello.shares().replies());
        *self.peer = hello;
        self.hello_received = true;
        self.phase = Phase::Open;
        if self.role == Role::Acceptor {
            self.refusal = None;
            self.put_hello(0);
        }
        if let Some(body) = self.deferred_goaway.take() {
            self.put_goaway(&body);
        }
        events.push(Event::HandshakeComplete);
        self.reconsider_all();
        Ok(())
    }

    pub(super) fn handle_subject(
        &mut self,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let number = frame.header.subject;
        let Ok(name) = str::from_utf8(frame.body()) else {
            return Err(Error::new(
                Reason::BadSubject,
                "a subject's name is not UTF-8",
            ));
        };
        let max = self.settings.limits.subjects_advertised();
        let Some(subject) = self.peer_subjects.insert(number, name, max) else {
            return Err(Error::new(
                Reason::BadSubject,
                "a subject's number is neither the next one nor free",
            ));
        };
        events.push(Event::SubjectAnnounced { subject });
        Ok(())
    }

    pub(super) fn handle_fault(
        &mut self,
        frame: Frame<'_>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let id = frame.header.id;
        let (code, retry, text) = read_fault(frame.body())?;
        if id == 0 {
            return Err(Error::from_peer(code, self.hello_received, text.to_owned()));
        }
        self.assembly.remove(Key::Reply(id));
        self.statistics.received.faults.add(frame.len());
        if let Some(token) = self.complete_request(id)? {
            let text = frame.payload(3..frame.len());
            events.push(Event::Fault {
                token,
                code,
                retry,
                text,
                defect: None,
            });
        }
        Ok(())
    }

    /// Handles a CANCEL frame. The peer may send one for each request that we have accepted; any
    /// more count against the rate limit that stops floods of control frames.
    pub(super) fn handle_cancel(&mut self, id: u64, events: &mut Vec<Event>) -> Result<(), Error> {
        self.statistics.received.cancels += 1;
        if self.statistics.received.cancels > self.incoming.begun() {
            self.charge_overhead()?;
        }
        if !self.incoming.is_past(id) {
            return self.drop_unknown_id();
        }
        match self.incoming.status(id) {
            Status::Arriving => {
                self.assembly.remove(Key::Request(id));
                self.postponed.remove(&id);
                self.decline(id, FaultCode::Cancelled, "");
            }
            Status::Running => {
                self.incoming.cancel(id);
                events.push(Event::Cancelled { id });
            }
            Status::Free | Status::Cancelled | Status::Replying => {}
        }
        Ok(())
    }

    /// Responds to PING with PONG. Also sends all batched flow-control credit for one-way messages,
    /// so that none is withheld indefinitely (W-33).
    pub(super) fn handle_ping(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        self.charge_overhead()?;
        self.statistics.received.pings += 1;
        self.output
            .put_control(Header::new(Kind::Pong, 0, 0, 0), frame.body());
        self.liveness.note_pong_sent(self.now);
        self.report_subjects();
        Ok(())
    }

    pub(super) fn handle_pong(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let value = Reader::new(frame.body()).u64();
        if value.is_some_and(|value| self.liveness.pong(value, self.now)) {
            return Ok(());
        }
        self.charge_overhead()
    }
}
