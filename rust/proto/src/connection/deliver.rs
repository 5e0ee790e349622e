//! Turns complete incoming messages into events.

use super::Connection;
use crate::assembly::Key;
use crate::error::{Error, Reason};
use crate::event::{Event, Metadata, Payload};
use crate::fault::{FaultCode, Retry};
use crate::frame::{Header, Kind, fault_body};
use crate::time::Time;

/// An incoming message whose payload is complete.
#[derive(Debug)]
pub(super) struct CompleteMessage {
    pub(super) subject: u16,
    pub(super) deadline: Option<Time>,
    pub(super) metadata: Option<Metadata>,
    pub(super) payload: Payload,
}

impl CompleteMessage {
    fn bytes(&self) -> usize {
        self.payload.len() + self.metadata.as_ref().map_or(0, |block| block.len())
    }
}

impl Connection {
    pub(super) fn deliver(
        &mut self,
        kind: Kind,
        id: u64,
        message: CompleteMessage,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let (subject, bytes) = (message.subject, message.bytes());
        let received = &mut self.statistics.received;
        match kind {
            Kind::Request => {
                received.requests.add(bytes);
                if self.must_postpone() {
                    self.postponed.insert(id, message);
                } else {
                    self.start_request(id, message, events);
                }
            }
            Kind::Reply => return self.deliver_reply(id, message.payload, events),
            Kind::Send => {
                received.sends.add(bytes);
                let (metadata, payload) = (message.metadata, message.payload);
                events.push(Event::Send {
                    subject,
                    metadata,
                    payload,
                });
            }
            Kind::StreamOpen => self.start_stream(id, message, events),
            _ => {
                received.streams.add(bytes);
                let payload = message.payload;
                events.push(Event::StreamData { id, payload });
            }
        }
        Ok(())
    }

    pub(super) fn start_request(
        &mut self,
        id: u64,
        message: CompleteMessage,
        events: &mut Vec<Event>,
    ) {
        let CompleteMessage {
            subject,
            deadline,
            metadata,
            payload,
        } = message;
        if deadline.is_some_and(|deadline| deadline <= self.now) {
            return self.decline(
                id,
                FaultCode::DeadlineExceeded,
                "the deadline passed in transit",
            );
        }
        self.incoming.start(id, deadline);
        events.push(Event::Request {
            id,
            subject,
            deadline,
            metadata,
            payload,
        });
    }

    /// Fails an incoming request without delivering it to the application, so that a retry is safe.
    pub(super) fn decline(&mut self, id: u64, code: FaultCode, text: &str) {
        self.statistics.dropped_unstarted += 1;
        self.put_fault(id, code, Retry::NotStarted, text);
    }

    pub(super) fn put_fault(&mut self, id: u64, code: FaultCode, retry: Retry, text: &str) {
        let body = fault_body(code, retry, text);
        self.output
            .put(Header::new(Kind::Fault, 0, 0, id), &[], &body);
        self.statistics.sent.faults.add(body.len());
        self.incoming
            .complete(id, self.output.written(), &mut self.held_locally);
    }

    fn deliver_reply(
        &mut self,
        id: u64,
        payload: Payload,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        self.statistics.received.replies.add(payload.len());
        if let Some(token) = self.complete_request(id)? {
            events.push(Event::Reply { token, payload });
        }
        Ok(())
    }

    /// Completes our request `id` because its reply or fault has arrived. Returns the token that
    /// identifies its caller, or `None` if the request is unknown or no longer awaited.
    pub(super) fn complete_request(&mut self, id: u64) -> Result<Option<u64>, Error> {
        if self.output.queues.contains(Key::Request(id)) {
            return Err(Error::new(
                Reason::WrongState,
                "a reply arrived before its request was fully sent",
            ));
        }
        match self.outgoing.complete(id, &mut self.held_by_peer) {
            None => self.drop_unknown_id().map(|()| None),
            Some(None) => {
                self.statistics.late_answers += 1;
                Ok(None)
            }
            Some(token) => Ok(token),
        }
    }
}
