//! The client's state for one call: sends its request and turns its response into events.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::{Reason, SendStream};
use ztransport_proto::event::{Body, Event, Metadata, Payload};
use ztransport_proto::fault::{Defect, FaultCode};
use ztransport_proto::statistics::Traffic;
use ztransport_proto::time::Time;

use super::frames::ServerFrames;
use super::outcome::Fault;
use super::response::{Part, Response};
use super::retry::{REPLAY_BYTES_MAX, RefusalBackoff};
use super::upload::{Data, Upload};
use crate::limits::{CLIENT_FRAME_BYTES_MAX, PREFIX_BYTES, SMALL_BYTES_MAX, UNREAD_MESSAGES_MAX};
use crate::message::{framed, prefix};
use crate::status::INTERNAL;

#[derive(Debug)]
pub(super) struct Call {
    id: u64,
    /// The opaque value by which events identify a unary call to its caller; `None` for a stream.
    pub(super) token: Option<u64>,
    pub(super) deadline: Option<Time>,
    request: SendStream<Data>,
    response: Response,
    waker: Waker,
    sent_bytes: usize,
    /// The progress of a stream's messages; `None` for a unary call.
    pub(super) upload: Option<Box<Upload>>,
    pub(super) is_finished: bool,
    /// Whether a send was refused for lack of credit, so that the sender waits for an event.
    is_blocked: bool,
    /// A unary call's response headers, kept with `reply` until the status arrives.
    headers: Option<Metadata>,
    reply: Option<Vec<u8>>,
    /// Whether `headers` have arrived and not yet been reported in a `ReplyHeaders` event.
    has_new_headers: bool,
    /// The count and bytes of stream messages that were delivered but not yet consumed.
    unread: (usize, usize),
}

/// The connection state that a call needs to process its response.
pub(super) struct ReceiveContext<'a> {
    pub(super) message_bytes_max: u32,
    pub(super) window_bytes: usize,
    pub(super) now: Time,
    pub(super) server: &'a ServerFrames,
    pub(super) backoff: &'a mut RefusalBackoff,
    pub(super) events: &'a mut Vec<Event>,
    pub(super) traffic: &'a mut Traffic,
}

impl Call {
    pub(super) fn new(response: Response, request: SendStream<Data>, waker: Waker) -> Self {
        Self {
            id: request.stream_id().as_u32().into(),
            token: None,
            deadline: None,
            request,
            response,
            waker,
            sent_bytes: 0,
            upload: None,
            is_finished: false,
            is_blocked: false,
            headers: None,
            reply: None,
            has_new_headers: false,
            unread: (0, 0),
        }
    }

    /// Polls the response once, only so that `h2` registers the call's waker. The request has not
    /// been sent yet, so no response can be lost here.
    pub(super) fn watch(&mut self) {
        let _ = (self.response).poll(&mut Context::from_waker(&self.waker), 0);
    }

    /// Queues a message.
    pub(super) fn send(&mut self, body: &Body<'_>, is_last: bool) {
        self.sent_bytes += PREFIX_BYTES + body.size();
        let mut wire = match body.shared() {
            Some(message) if message.len() > SMALL_BYTES_MAX => {
                let prefix = Bytes::copy_from_slice(&prefix(false, message.len()));
                self.queue(prefix, false);
                message.clone()
            }
            _ => framed(body.as_slice()),
        };
        while wire.len() > CLIENT_FRAME_BYTES_MAX {
            self.queue(wire.split_to(CLIENT_FRAME_BYTES_MAX), false);
        }
        self.queue(wire, is_last);
    }

    /// Passes data to `h2`, which never joins two pieces into one frame. Errors are ignored: they
    /// mean that the server has ended the call, which the response reports.
    fn queue(&mut self, bytes: Bytes, is_last: bool) {
        let written = self.upload.as_ref().map(|it| Arc::clone(&it.written));
        let _ = self.request.send_data(Data { bytes, written }, is_last);
    }

    pub(super) fn finish(&mut self) {
        self.is_finished = true;
        self.queue(Bytes::new(), true);
    }

    /// Whether another message may be queued on this call. If not, a `StreamCredit` event follows
    /// when flow-control credit returns. The call's first `REPLAY_BYTES_MAX` bytes are queued
    /// without waiting for credit.
    pub(super) fn check_writable(&mut self) -> bool {
        self.is_blocked = self.sent_bytes > REPLAY_BYTES_MAX && !self.has_credit();
        !self.is_blocked
    }

    /// Whether the server's flow-control windows have capacity beyond the queued data.
    fn has_credit(&mut self) -> bool {
        let context = &mut Context::from_waker(&self.waker);
        self.request.reserve_capacity(1);
        while self.request.capacity() == 0 {
            let polled = self.request.poll_capacity(context);
            if !matches!(polled, Poll::Ready(Some(Ok(_)))) {
                return false;
            }
        }
        // Give back the byte that was reserved to test for credit, so that an idle call holds none
        // of the connection's flow-control window.
        self.request.reserve_capacity(0);
        true
    }

    /// Cancels the call with RST_STREAM, and discards its queued data.
    pub(super) fn reset(&mut self) {
        self.request.send_reset(Reason::CANCEL);
    }

    /// Records that the application has consumed `count` stream messages of `bytes` in total.
    pub(super) fn release(&mut self, count: usize, bytes: usize) {
        let (messages, held) = self.unread;
        self.unread = (messages.saturating_sub(count), held.saturating_sub(bytes));
    }

    /// Returns flow-control credit to the server, unless the application has too many messages
    /// unconsumed. The result is whether any credit was returned.
    ///
    /// Messages are delivered as they arrive, so that none is lost with the connection. Only the
    /// credit withheld here limits how many pile up.
    pub(super) fn credit(&mut self, window_bytes: usize) -> bool {
        let (messages, bytes) = self.unread;
        messages < UNREAD_MESSAGES_MAX && bytes < window_bytes / 2 && self.response.credit()
    }

    /// Whether reading this call's response must pause until the application consumes messages.
    /// Flow control keeps uncompressed messages below the limit used here, but compressed ones can
    /// expand beyond it.
    pub(super) fn is_paused(&self, window_bytes: usize, message_bytes_max: u32) -> bool {
        self.unread.1 > 2 * window_bytes + message_bytes_max as usize
    }

    /// Turns the received parts of the response into events. Returns whether the call has ended.
    pub(super) fn receive(&mut self, with: &mut ReceiveContext<'_>) -> bool {
        while !self.is_paused(with.window_bytes, with.message_bytes_max) {
            let context = &mut Context::from_waker(&self.waker);
            let Poll::Ready(part) = self.response.poll(context, with.message_bytes_max) else {
                break;
            };
            match part.and_then(|part| self.deliver(part, with)) {
                Ok(false) => {}
                Ok(true) => {
                    with.backoff.record_call_end(with.now, false);
                    return true;
                }
                Err(mut fault) => {
                    let is_refused = fault.code == FaultCode::Overloaded;
                    with.backoff.record_call_end(with.now, is_refused);
                    if is_refused && with.backoff.has_reached_limit {
                        fault.code = FaultCode::Unavailable;
                    }
                    if fault.code == FaultCode::ShuttingDown
                        && let Some(goaway) = with.server.goaway()
                    {
                        fault.text = goaway.cause;
                    }
                    self.reset();
                    self.fail(None, fault, with.events);
                    return true;
                }
            }
        }
        if let (Some(token), true) = (self.token, std::mem::take(&mut self.has_new_headers)) {
            let metadata = self.headers.clone();
            with.events.push(Event::ReplyHeaders { token, metadata });
        }
        if self.is_blocked && self.check_writable() {
            with.events.push(Event::StreamCredit { id: self.id });
        }
        false
    }

    /// Handles one part of the response: its headers, a message or its status. Returns whether that
    /// part ended the call.
    fn deliver(&mut self, part: Part, with: &mut ReceiveContext<'_>) -> Result<bool, Fault> {
        let id = self.id;
        match (part, self.token) {
            (Part::Headers(metadata), Some(_)) => {
                (self.headers, self.has_new_headers) = (metadata, true);
            }
            (Part::Headers(metadata), None) => {
                with.events.push(Event::StreamHeaders { id, metadata });
            }
            (Part::Message(message), Some(_)) => {
                if self.reply.replace(message).is_some() {
                    let text = "the server sent several replies to a unary call: open a stream";
                    return Err(Fault::local(INTERNAL, text).with(Defect::ReplyCount));
                }
            }
            (Part::Message(message), None) => {
                with.traffic.streams.add(message.len());
                self.unread = (self.unread.0 + 1, self.unread.1 + message.len());
                let payload = Payload::Whole(message.into());
                with.events.push(Event::StreamData { id, payload });
            }
            (Part::End(trailers, fault), _) => {
                self.end(trailers, fault, with)?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn end(
        &mut self,
        trailers: Option<Metadata>,
        fault: Option<Fault>,
        with: &mut ReceiveContext<'_>,
    ) -> Result<(), Fault> {
        // If the server ended the call before a large request was fully sent, the unsent rest would
        // keep the HTTP/2 stream open, so reset the stream.
        if self.sent_bytes > SMALL_BYTES_MAX {
            self.reset();
        }
        if let Some(fault) = fault {
            with.traffic.faults.add(fault.text.len());
            self.fail(trailers, fault, with.events);
            return Ok(());
        }
        let Some(token) = self.token else {
            self.deliver_metadata(trailers, with.events);
            let id = self.id;
            (with.events).extend([Event::StreamEnd { id }, Event::StreamClosed { id }]);
            return Ok(());
        };
        let text = "the server sent no reply to a unary call";
        let missing = || Fault::local(INTERNAL, text).with(Defect::ReplyCount);
        let reply = self.reply.take().ok_or_else(missing)?;
        with.traffic.replies.add(reply.len());
        self.deliver_metadata(trailers, with.events);
        let payload = Payload::Whole(reply.into());
        with.events.push(Event::Reply { token, payload });
        Ok(())
    }

    fn deliver_metadata(&mut self, trailers: Option<Metadata>, events: &mut Vec<Event>) {
        match (self.token, self.headers.take(), trailers) {
            (None, _, Some(metadata)) => events.push(Event::StreamTrailers {
                id: self.id,
                metadata,
            }),
            (None, _, None) | (Some(_), None, None) => {}
            (Some(token), headers, trailers) => events.push(Event::ReplyMetadata {
                token,
                headers,
                trailers,
            }),
        }
    }

    /// Emits the events that end the call with `fault`.
    pub(super) fn fail(
        &mut self,
        trailers: Option<Metadata>,
        fault: Fault,
        events: &mut Vec<Event>,
    ) {
        self.deliver_metadata(trailers, events);
        let Fault {
            code,
            retry,
            text,
            defect,
        } = fault;
        let text = Payload::Whole(text.into_bytes().into());
        events.push(match self.token {
            Some(token) => Event::Fault {
                token,
                code,
                retry,
                text,
                defect,
            },
            None => Event::StreamFailed {
                id: self.id,
                code,
                retry,
                text,
                defect,
            },
        });
    }
}
