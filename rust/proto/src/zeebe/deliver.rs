//! Delivers or refuses incoming requests, replies and heartbeats.

use super::input::{Received, WRONG_DIRECTION};
use super::outgoing::ReplyMatch;
use super::wire::{Head, Kind};
use super::{Connection, heartbeat};
use crate::error::{Error, Reason};
use crate::event::{Body, Event, Payload};
use crate::fault::{FaultCode, Retry};
use crate::limits::{SUBJECT_NAME_BYTES_MAX, TEXT_BYTES_MAX};
use crate::table::Role;

/// The status byte that ends a reply (W-75).
pub(super) mod status {
    pub(in super::super) const OK: u8 = 0;
    pub(in super::super) const NO_HANDLER: u8 = 1;
    pub(in super::super) const HANDLER_EXCEPTION: u8 = 2;
    pub(in super::super) const PROTOCOL_EXCEPTION: u8 = 3;
}

impl Connection {
    #[inline]
    pub(super) fn handle_request(
        &mut self,
        head: &Head,
        received: Received<'_>,
        subject: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let Ok(name) = str::from_utf8(subject) else {
            return Err(Error::new(Reason::BadSubject, "a subject is not UTF-8"));
        };
        if let Some(number) = self.peer_names.find(name).filter(|_| !self.draining) {
            self.start(head, number, received, events);
        } else {
            self.handle_uncommon_request(head, name, received, events);
        }
        Ok(())
    }

    #[inline]
    fn start(
        &mut self,
        head: &Head,
        subject: u16,
        received: Received<'_>,
        events: &mut Vec<Event>,
    ) {
        let payload = received.into_payload();
        self.statistics.received.requests.add(head.length);
        let id = self.incoming.begin(head.id, subject, head.length);
        events.push(Event::Request {
            id,
            subject,
            deadline: None,
            metadata: None,
            payload,
        });
    }

    /// The slow path for requests: a subject's first request, heartbeats, and any request during a
    /// graceful shutdown.
    fn handle_uncommon_request(
        &mut self,
        head: &Head,
        name: &str,
        received: Received<'_>,
        events: &mut Vec<Event>,
    ) {
        match name {
            heartbeat::SETUP_SUBJECT => self.reply_to_setup(head, received.as_slice(), events),
            heartbeat::HEARTBEAT_SUBJECT => self.reply_to_heartbeat(head),
            _ if self.draining => self.decline(head, "the node is shutting down"),
            _ if name.is_empty() || name.len() > SUBJECT_NAME_BYTES_MAX => {
                self.reply_directly(head, name.as_bytes(), status::NO_HANDLER);
            }
            _ => match self
                .peer_names
                .insert(name, self.settings.limits.subjects_max)
            {
                Some(subject) => {
                    events.push(Event::SubjectAnnounced { subject });
                    self.start(head, subject, received, events);
                }
                None => self.decline(head, "more subjects on one connection than subjects_max"),
            },
        }
    }

    fn decline(&mut self, head: &Head, text: &'static str) {
        self.statistics.dropped_unstarted += 1;
        self.reply_directly(head, text.as_bytes(), status::HANDLER_EXCEPTION);
    }

    /// Replies to a request without involving the application. Like any other reply, this one
    /// counts against the limit on incoming requests until it is sent, so a peer that never reads
    /// cannot make the send buffer grow without bound.
    fn reply_directly(&mut self, head: &Head, payload: &[u8], status: u8) {
        let id = self.incoming.begin(head.id, 0, head.length);
        self.put_reply(id, head.id, &Body::Borrowed(payload), status);
    }

    /// A dialer closes at the reply to its barrier. So that reply waits until the application has
    /// seen the earlier `events`, or the dialer would miss the refusal of a one-way message (W-79).
    fn reply_to_setup(&mut self, head: &Head, payload: &[u8], events: &[Event]) {
        let reply = self.heartbeat.reply_to_setup(payload);
        let id = self.incoming.begin(head.id, 0, head.length);
        self.held_barriers.push((id, head.id, reply));
        if self.statistics.received.requests.messages == 0 || events.is_empty() {
            self.confirm();
        }
    }

    /// Records that all requests parsed so far have reached the application, and replies to the
    /// barriers that followed them.
    #[inline]
    pub fn confirm(&mut self) {
        for (id, wire, reply) in std::mem::take(&mut self.held_barriers) {
            self.put_reply(id, wire, &Body::Borrowed(&reply), status::OK);
            self.confirmed_id = id;
        }
    }

    /// Counts the refusal of the request `id` if it comes too late for a dialer that has shut down.
    pub fn note_refusal(&mut self, id: u64) {
        let is_late = id < self.confirmed_id || self.input_ended;
        self.statistics.late_refusals += u64::from(is_late && self.is_open(id));
    }

    /// Handles a request that arrives on a connection that we dialled, where normally only replies
    /// arrive. Only the heartbeats of some Zeebe 8.7 releases are allowed, and they get no reply
    /// (W-82).
    pub(super) fn handle_listener_heartbeat(&mut self, subject: &[u8]) -> Result<(), Error> {
        if subject != heartbeat::HEARTBEAT_SUBJECT.as_bytes() {
            return Err(Error::new(Reason::WrongState, WRONG_DIRECTION));
        }
        let limits = &self.settings.limits;
        let timeout_ms = limits.liveness_timeout_ms;
        let interval_ms = limits.zeebe_heartbeat_interval_ms.min(timeout_ms / 3);
        let interval_ms = (interval_ms > 0).then_some(interval_ms);
        self.heartbeat
            .note_listener_heartbeat(interval_ms, timeout_ms);
        self.statistics.received.pings += 1;
        Ok(())
    }

    fn reply_to_heartbeat(&mut self, head: &Head) {
        self.heartbeat.note_heartbeat();
        self.statistics.received.pings += 1;
        self.reply_directly(head, &[], status::OK);
    }

    #[inline]
    pub(super) fn handle_reply(
        &mut self,
        head: &Head,
        received: Received<'_>,
        status: u8,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        if status > status::PROTOCOL_EXCEPTION {
            return Err(Error::new(
                Reason::BadFrame,
                "a reply has an unknown status",
            ));
        }
        match self.match_reply(head.id)? {
            ReplyMatch::Waiting(token) => self.deliver_reply(token, status, received, events),
            ReplyMatch::Internal if self.heartbeat.is_setup(head.id) => {
                self.handle_setup_reply(status, received.as_slice());
            }
            ReplyMatch::OneWay => {
                let failure = (status != status::OK).then(|| failure(status, received.as_slice()));
                self.sends.note_reply(failure.map(|(_, _, text)| text));
            }
            _ => {}
        }
        Ok(())
    }

    /// Matches and counts a reply whose payload is discarded as it arrives. Returns the token of
    /// its caller, if one still waits.
    pub(super) fn discard_reply(&mut self, id: u64) -> Result<Option<u64>, Error> {
        match self.match_reply(id)? {
            ReplyMatch::Waiting(token) => return Ok(Some(token)),
            // The status follows the payload, but only a success has so large a one.
            ReplyMatch::OneWay => self.sends.note_reply(None),
            _ => {}
        }
        Ok(None)
    }

    /// Matches a reply to its request, and counts it.
    #[inline]
    fn match_reply(&mut self, id: u64) -> Result<ReplyMatch, Error> {
        let found = self.outgoing.complete(id);
        match found {
            ReplyMatch::Waiting(_) => {}
            ReplyMatch::Internal => drop(self.barrier.take_if(|barrier| *barrier == id)),
            ReplyMatch::Late | ReplyMatch::OneWay => self.statistics.late_answers += 1,
            ReplyMatch::Unknown => return self.drop_unknown_id().map(|()| found),
        }
        self.sends.note_read_until(id);
        Ok(found)
    }

    #[inline]
    fn deliver_reply(
        &mut self,
        token: u64,
        status: u8,
        received: Received<'_>,
        events: &mut Vec<Event>,
    ) {
        let bytes = received.as_slice().len();
        if status == status::OK {
            self.statistics.received.replies.add(bytes);
            let payload = received.into_payload();
            events.push(Event::Reply { token, payload });
        } else {
            self.statistics.received.faults.add(bytes);
            events.push(fault(token, status, received.as_slice()));
        }
    }

    fn handle_setup_reply(&mut self, status: u8, payload: &[u8]) {
        let limits = &self.settings.limits;
        let (is_ok, timeout_ms) = (status == status::OK, limits.liveness_timeout_ms);
        let interval_ms = limits.zeebe_heartbeat_interval_ms.min(timeout_ms / 3);
        self.heartbeat
            .handle_setup_reply(is_ok, payload, interval_ms, timeout_ms);
    }

    /// Counts a dropped reply that matches no request. Fails after `unknown_ids_max` of them.
    #[cold]
    fn drop_unknown_id(&mut self) -> Result<(), Error> {
        self.statistics.ignored_ids += 1;
        if self.statistics.ignored_ids > self.settings.limits.unknown_ids_max.into() {
            return Err(Error::new(
                Reason::UnknownIds,
                "too many replies to unknown ids",
            ));
        }
        Ok(())
    }

    /// Fails the call of a frame whose payload exceeds the size limit: a request gets an error
    /// reply, and a reply becomes a fault event. The payload is discarded as it arrives, and the
    /// connection stays open (W-76).
    pub(super) fn refuse_oversize(
        &mut self,
        head: &Head,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let limit = self.settings.limits.zeebe_message_bytes_max;
        let text = format!(
            "{} bytes are more than the {limit} of zeebe_message_bytes_max",
            head.length
        );
        match (head.kind, self.role) {
            (Kind::Request, Role::Acceptor) => {
                self.statistics.dropped_unstarted += 1;
                let id = self.incoming.begin(head.id, 0, 0);
                let body = Body::Borrowed(text.as_bytes());
                self.put_reply(id, head.id, &body, status::HANDLER_EXCEPTION);
            }
            _ => {
                if let Some(token) = self.discard_reply(head.id)? {
                    let (code, retry) = (FaultCode::Limit, Retry::Failed);
                    let text = Payload::Whole(Vec::from(text).into());
                    events.push(Event::Fault {
                        token,
                        code,
                        retry,
                        text,
                        defect: None,
                    });
                }
            }
        }
        Ok(())
    }

    /// Writes the reply to an incoming request. `id` is our local id for the request, and `wire`
    /// the id that the peer gave it.
    #[inline]
    pub(super) fn put_reply(&mut self, id: u64, wire: u64, body: &Body<'_>, status: u8) {
        self.put_address();
        self.output.put_reply(wire, body, status);
        let bytes = body.as_slice().len();
        self.incoming.complete(id, self.output.written(), bytes);
    }
}

/// Converts a reply's error status to a fault event.
#[cold]
fn fault(token: u64, status: u8, detail: &[u8]) -> Event {
    let (code, retry, text) = failure(status, detail);
    let text = Payload::Whole(text.into_bytes().into());
    Event::Fault {
        token,
        code,
        retry,
        text,
        defect: None,
    }
}

/// Interprets a reply's error status. For NO_HANDLER, the reply's payload is the subject.
#[cold]
fn failure(status: u8, detail: &[u8]) -> (FaultCode, Retry, String) {
    let detail = String::from_utf8_lossy(&detail[..detail.len().min(TEXT_BYTES_MAX)]);
    match status {
        status::NO_HANDLER => {
            let text = format!("no handler for {detail}");
            (FaultCode::NoHandler, Retry::NotStarted, text)
        }
        status::HANDLER_EXCEPTION => (
            FaultCode::HandlerFailure,
            Retry::Failed,
            detail.into_owned(),
        ),
        _ => (FaultCode::Protocol, Retry::Unknown, detail.into_owned()),
    }
}
