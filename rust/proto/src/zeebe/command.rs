//! Outgoing requests, replies and one-way messages.

use super::deliver::status;
use super::{Connection, Stage, heartbeat, wire};
use crate::event::{Body, SendError};
use crate::fault::FaultCode;
use crate::frame;
use crate::limits::{
    REQUEST_OUTPUT_FACTOR, SUBJECT_NAME_BYTES_MAX, SUBJECTS_CEILING, ZEEBE_OUTSTANDING_COUNT_MAX,
};
use crate::time::Time;

const NO_METADATA: &str = "Zeebe's protocol carries no metadata";

impl Connection {
    /// Returns the local number by which `request` and `send` identify the subject `name`.
    pub fn subject(&mut self, name: &str) -> Result<u16, SendError> {
        if let Some(number) = self.names.find(name) {
            return Ok(number);
        }
        if name.is_empty() || name.len() > SUBJECT_NAME_BYTES_MAX {
            return Err(SendError::Limit("subject_name_bytes_max"));
        }
        let number = self.names.insert(name, SUBJECTS_CEILING);
        number.ok_or(SendError::Limit("subjects_max"))
    }

    fn check_message(&self, subject: u16, size: usize, metadata: &[u8]) -> Result<(), SendError> {
        if !metadata.is_empty() {
            return Err(SendError::Unsupported(NO_METADATA));
        }
        self.check_size(size)?;
        if let Some(refusal) = self.refusal() {
            return Err(refusal);
        }
        let is_known = self.names.contains(subject);
        is_known.then_some(()).ok_or(SendError::Unknown)
    }

    fn check_size(&self, size: usize) -> Result<(), SendError> {
        let limit = self.settings.limits.zeebe_message_bytes_max;
        let fits = size <= limit as usize;
        fits.then_some(()).ok_or(SendError::Oversize { limit })
    }

    /// Sends a request, and returns its id for [`cancel`](Self::cancel). The outcome arrives as an
    /// event with `token`. The deadline is enforced locally and not transmitted.
    pub fn request(
        &mut self,
        now: Time,
        subject: u16,
        body: &Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
        token: u64,
    ) -> Result<u64, SendError> {
        self.now = now;
        let length = body.size();
        self.check_message(subject, length, metadata)?;
        if self.output.bytes() >= REQUEST_OUTPUT_FACTOR * self.settings.limits.output_bytes_high {
            self.blocked.insert(None);
            return Err(SendError::WouldBlock);
        }
        if self.outgoing.len() >= ZEEBE_OUTSTANDING_COUNT_MAX {
            self.awaits_replies = true;
            return Err(SendError::NoCredit);
        }
        self.put_address();
        let id = self.outgoing.insert(token, deadline, self.output.written());
        self.statistics.sent.requests.add(length);
        self.output.put_request(id, body, self.names.name(subject));
        Ok(id)
    }

    /// Cancels our request locally, and returns the token that identifies its caller. A late reply
    /// is dropped. The peer is not notified, because Zeebe's protocol has no cancellation.
    pub fn cancel(&mut self, now: Time, id: u64) -> Option<u64> {
        self.now = now;
        let token = self.outgoing.abandon(id)?;
        self.statistics.sent.cancels += 1;
        Some(token)
    }

    /// Replies to an incoming request.
    pub fn reply(&mut self, id: u64, body: &Body<'_>) -> Result<(), SendError> {
        let (wire, _) = self.find_served(id)?;
        let length = body.size();
        self.check_size(length)?;
        self.statistics.sent.replies.add(length);
        self.put_reply(id, wire, body, status::OK);
        Ok(())
    }

    /// Fails an incoming request. Zeebe has three error statuses: no handler, protocol violation
    /// and handler failure. Any other `code` is sent as a handler failure and named in the text.
    /// The text is truncated to 1,024 bytes.
    pub fn fault(&mut self, id: u64, code: FaultCode, text: &str) -> Result<(), SendError> {
        let (wire, subject) = self.find_served(id)?;
        self.statistics.sent.faults.add(text.len());
        let (status, detail) = match code {
            FaultCode::NoHandler => (status::NO_HANDLER, self.peer_names.name(subject).to_owned()),
            FaultCode::Protocol => (status::PROTOCOL_EXCEPTION, text.to_owned()),
            FaultCode::HandlerFailure => (status::HANDLER_EXCEPTION, text.to_owned()),
            _ if text.is_empty() => (status::HANDLER_EXCEPTION, code.to_string()),
            _ => (status::HANDLER_EXCEPTION, format!("{code}: {text}")),
        };
        let body = Body::Borrowed(frame::truncate_text(&detail).as_bytes());
        self.put_reply(id, wire, &body, status);
        Ok(())
    }

    fn find_served(&self, id: u64) -> Result<(u64, u16), SendError> {
        if self.stage == Stage::Closed {
            return Err(SendError::Closed);
        }
        self.incoming.find(id).ok_or(SendError::Unknown)
    }

    /// Sends a one-way message. On the wire it is a request, whose reply, if any, is dropped.
    pub fn send(
        &mut self,
        subject: u16,
        body: &Body<'_>,
        metadata: &[u8],
    ) -> Result<(), SendError> {
        let length = body.size();
        self.check_message(subject, length, metadata)?;
        if self.output.bytes() >= self.settings.limits.output_bytes_high {
            self.blocked.insert(Some(subject));
            return Err(SendError::WouldBlock);
        }
        self.statistics.sent.sends.add(length);
        self.put_address();
        let id = self.outgoing.next_one_way_id();
        self.sends.note_queued(id);
        self.output.put_request(id, body, self.names.name(subject));
        if self.draining {
            self.put_barrier();
        }
        Ok(())
    }

    /// Treats an incoming request as a one-way message, which looks the same on the wire. It gets
    /// no reply, and counts against the limit on unconsumed messages until
    /// [`release_subject`](Self::release_subject). Returns `false` if the request is unknown.
    pub fn treat_as_one_way(&mut self, id: u64) -> bool {
        self.incoming.treat_as_one_way(id)
    }

    /// Records that the application has consumed one-way messages, which may let reading resume.
    pub fn release_subject(&mut self, count: u32, bytes: u64) {
        self.incoming.release(count, bytes);
        self.update_full();
    }

    /// Starts a graceful shutdown. Calls in flight continue. The protocol has no GOAWAY, so new
    /// incoming requests are failed one by one.
    ///
    /// A dialer that has sent one-way messages follows them with a *barrier*: a heartbeat setup
    /// request, to which every Zeebe version replies. That reply proves that the peer has read all
    /// earlier messages (W-79).
    pub fn goaway(&mut self) {
        let was_draining = std::mem::replace(&mut self.draining, true);
        if !was_draining && self.refusal().is_none() && self.statistics.sent.sends.messages > 0 {
            self.put_barrier();
        }
    }

    fn put_barrier(&mut self) {
        let offer = heartbeat::setup_request(self.settings.limits.liveness_timeout_ms);
        self.barrier = Some(self.put_internal_request(heartbeat::SETUP_SUBJECT, &offer, true));
    }

    /// Sends a request on behalf of the connection itself, such as a heartbeat, and returns its id.
    pub(super) fn put_internal_request(
        &mut self,
        subject: &str,
        payload: &[u8],
        expects_reply: bool,
    ) -> u64 {
        self.put_address();
        let id = self.outgoing.next_internal_id(expects_reply);
        self.output
            .put_request(id, &Body::Borrowed(payload), subject);
        id
    }

    pub(super) fn send_heartbeat(&mut self) {
        self.statistics.sent.pings += 1;
        let expects_reply = self.heartbeat.note_sent(self.now);
        self.put_internal_request(heartbeat::HEARTBEAT_SUBJECT, &[], expects_reply);
    }

    /// Writes our advertised address, unless that was done already. Zeebe's protocol requires it
    /// once, before our first request or reply (W-71).
    #[inline]
    pub(super) fn put_address(&mut self) {
        if !std::mem::replace(&mut self.address_sent, true) {
            wire::put_address(self.output.end(), self.version, &self.settings.advertise);
        }
    }

    /// The next bytes to send, at most about 64 KiB, or an empty slice if there are none.
    pub fn poll_output(&mut self, now: Time) -> &[u8] {
        self.now = self.now.max(now);
        self.output.chunk()
    }

    /// Marks the bytes last returned by [`poll_output`](Self::poll_output) as sent.
    pub fn consume_output(&mut self) {
        self.output.consume();
        match self.output.bytes() {
            0 => self.sends.note_written(),
            // Heartbeats and their replies wait behind this backlog, so its progress stands in for
            // them.
            _ => self.liveness.note_progress(self.now),
        }
        self.incoming.note_sent(self.output.sent());
        self.update_full();
    }

    /// Clears the flag `full`, which pauses reading from the socket, if the limits on incoming
    /// requests and messages allow another one.
    fn update_full(&mut self) {
        if self.full {
            let limits = &self.settings.limits;
            let (requests, sends) = (limits.request_window(), limits.subject_window());
            self.incoming.decide();
            self.full = !self.incoming.fits(0, requests, sends);
        }
    }

    /// Whether the peer has left so much output unread that none of its requests may start.
    #[must_use]
    pub fn has_unread_replies(&self) -> bool {
        self.output.bytes() as u64 > self.settings.limits.shares().replies()
    }

    /// The number of bytes waiting to be sent.
    #[inline]
    #[must_use]
    pub fn output_bytes(&self) -> usize {
        self.output.bytes()
    }
}
