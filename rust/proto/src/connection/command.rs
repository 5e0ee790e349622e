//! Outgoing replies and one-way messages, and the checks and framing that all messages share.

use bytes::Bytes;

use super::Connection;
use crate::assembly::Key;
use crate::event::{Body, SendError};
use crate::fault::{FaultCode, Retry};
use crate::flow_control::Flow;
use crate::frame::{Header, Kind, LAST, METADATA};
use crate::limits::FRAGMENT_BYTES_MAX;
use crate::metadata;
use crate::request::Status;
use crate::send_queues::{Item, message_fields};

impl Connection {
    /// Validates a new request, one-way message or stream opening against the connection's state
    /// and the peer's size limits. Flow control is checked separately.
    #[inline(always)]
    pub(super) fn check_message(
        &self,
        subject: u16,
        size: usize,
        metadata: &[u8],
    ) -> Result<(), SendError> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }
        if !self.subjects.contains(subject) {
            return Err(SendError::Unknown);
        }
        self.check_size(size)?;
        let too_long = metadata.len() > self.peer.metadata_bytes_max as usize;
        if too_long || !metadata.is_empty() && !metadata::is_well_formed(metadata) {
            return Err(SendError::BadMetadata);
        }
        Ok(())
    }

    pub(super) fn check_size(&self, size: usize) -> Result<(), SendError> {
        let limit = self.peer.message_bytes_max;
        if size > limit as usize {
            Err(SendError::Oversize { limit })
        } else {
            Ok(())
        }
    }

    /// Replies to an incoming request. If the request was cancelled, a `Cancelled` fault is sent
    /// instead of the payload, because the caller counts the request as outstanding until some
    /// response arrives.
    pub fn reply(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        if self.is_closed() {
            return Err(SendError::Closed);
        }
        match self.incoming.status(id) {
            Status::Running => {}
            Status::Cancelled => {
                self.put_fault(id, FaultCode::Cancelled, Retry::Failed, "");
                return Ok(());
            }
            _ => return Err(SendError::Unknown),
        }
        let size = body.size();
        self.check_size(size)?;
        self.statistics.sent.replies.add(size);
        if size > FRAGMENT_BYTES_MAX {
            self.incoming.begin_reply(id);
            self.put_message(
                Key::Reply(id),
                Header::new(Kind::Reply, 0, 0, id),
                &[],
                body,
            );
        } else {
            self.output
                .put(Header::new(Kind::Reply, LAST, 0, id), &[], body.as_slice());
            self.incoming
                .complete(id, self.output.written(), &mut self.held_locally);
        }
        Ok(())
    }

    /// Fails an incoming request. `text` is truncated to 1,024 bytes.
    pub fn fault(
        &mut self,
        id: u64,
        code: FaultCode,
        retry: Retry,
        text: &str,
    ) -> Result<(), SendError> {
        if self.is_closed() {
            return Err(SendError::Closed);
        }
        if !matches!(
            self.incoming.status(id),
            Status::Running | Status::Cancelled
        ) {
            return Err(SendError::Unknown);
        }
        self.put_fault(id, code, retry, text);
        Ok(())
    }

    /// Sends a one-way message.
    #[inline]
    pub fn send(&mut self, subject: u16, body: Body<'_>, metadata: &[u8]) -> Result<(), SendError> {
        let size = body.size();
        self.check_message(subject, size, metadata)?;
        let bytes = size + metadata.len();
        self.check_flow(Flow::Subject(subject), bytes)?;
        let subject = self.assign_number(subject)?;
        self.subjects.spend(subject, bytes, &mut self.held_by_peer);
        self.statistics.sent.sends.add(bytes);
        let header = Header::new(Kind::Send, 0, subject, 0);
        self.put_message(Key::Send(subject), header, metadata, body);
        Ok(())
    }

    /// Writes a message to the send buffer as a single frame. If the message needs fragments, or
    /// must follow queued messages of the same subject or stream, it goes into their send queue
    /// instead.
    #[inline(always)]
    pub(super) fn put_message(
        &mut self,
        key: Key,
        header: Header,
        metadata: &[u8],
        body: Body<'_>,
    ) {
        let payload = body.as_slice();
        if payload.len() > FRAGMENT_BYTES_MAX || self.output.queues.contains(key) {
            return self.queue_message(key, header, metadata, body.into_bytes());
        }
        if metadata.is_empty() {
            return self.output.put(
                Header {
                    flags: LAST,
                    ..header
                },
                &[],
                payload,
            );
        }
        let fields = message_fields(None, None, metadata);
        self.output.put(
            Header {
                flags: LAST | METADATA,
                ..header
            },
            &fields,
            payload,
        );
    }

    #[cold]
    pub(super) fn queue_message(&mut self, key: Key, header: Header, metadata: &[u8], body: Bytes) {
        self.output.queues.push(
            key,
            Item {
                header,
                metadata: metadata.into(),
                body,
                sent: 0,
            },
        );
    }
}
