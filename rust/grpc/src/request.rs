//! The receiving half of a server's call: reassembles messages, reserves their memory and returns
//! flow-control credit. See [`crate::flow_control`] for the design.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::BytesMut;
use h2::RecvStream;
use ztransport_proto::limits::Limits;

use crate::flow_control::{
    Admission, Class, Reservation, SMALL_BYTES_MAX, TINY_BYTES_MAX, Ticket, Windows,
};
use crate::limits::{INFLATE_RATIO_MAX, UNREAD_MESSAGES_MAX};
use crate::message::{Reader, too_long};
use crate::policy::Policy;
use crate::status::{INTERNAL, Status};

/// Accounts for the memory that received messages use on one connection.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) admission: Admission,
    pub(crate) windows: Windows,
    /// The rate limit against decompression bombs, as the level of a leaky bucket. It counts the
    /// output bytes beyond [`INFLATE_RATIO_MAX`] times the compressed size.
    pub(crate) inflated: u64,
    inflated_max: u64,
    message_max: u32,
}

impl Memory {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            admission: Admission::new(limits),
            windows: Windows::new(limits),
            inflated: 0,
            inflated_max: limits.connection_bytes_max,
            message_max: limits.message_bytes_max,
        }
    }

    fn set_inflated(&mut self, bytes: u64) {
        self.inflated = bytes;
        self.admission.is_throttled = bytes > self.inflated_max;
    }

    /// Drains the leaky bucket that rate-limits decompression, by `connection_bytes_max` for each
    /// second in the elapsed `nanos`.
    pub(crate) fn elapse(&mut self, nanos: u64) {
        if self.inflated > 0 {
            let paid = u128::from(nanos) * u128::from(self.inflated_max) / 1_000_000_000;
            self.set_inflated(self.inflated - paid.min(self.inflated.into()) as u64);
        }
    }

    /// The time until decompression may resume; `None` if it is not throttled.
    pub(crate) fn throttled_millis(&self) -> Option<u64> {
        let debt = self.inflated.saturating_sub(self.inflated_max);
        (debt > 0).then(|| debt * 1_000 / self.inflated_max + 1)
    }
}

/// The reason why a call can receive no more data.
#[derive(Debug)]
pub(crate) enum ReceiveError {
    Cancelled,
    Invalid(Status),
}

/// The resources held by a delivered message until the application consumes it.
#[derive(Debug, Default)]
struct Unread {
    /// The message's bytes whose flow-control credit is withheld until the application consumes it.
    withheld: usize,
    reservation: Option<Reservation>,
}

#[derive(Debug)]
pub(crate) struct Request {
    /// The `h2` stream on which the request's data arrives; `None` once the call is closed.
    body: Option<RecvStream>,
    has_ended: bool,
    /// Reassembles the current message. Bytes received after it wait in `following`.
    reader: Reader,
    following: BytesMut,
    /// Whether the current message has its memory reserved, or is too small to need that.
    /// Flow-control credit for its bytes is then returned as they arrive.
    is_admitted: bool,
    /// The memory reserved for the current message as it arrives on the wire. `inflation` is the
    /// memory reserved for its decompressed form.
    reservation: Option<Reservation>,
    inflation: Option<Reservation>,
    ticket: Option<Ticket>,
    /// The memory reserved for a unary call's request message, held until the handler ends.
    held: Option<Reservation>,
    unread: VecDeque<Unread>,
    unread_bytes: usize,
    /// Received bytes whose flow-control credit has not been returned.
    withheld: usize,
    /// Total bytes received for this call.
    pub(crate) received: u64,
    /// Whether the handler of a stream waits for a message.
    pub(crate) is_awaited: bool,
}

impl Request {
    pub(crate) fn new(body: RecvStream, reader: Reader, memory: &mut Memory) -> Self {
        memory.windows.receiving += 1;
        Self {
            body: Some(body),
            has_ended: false,
            reader,
            following: BytesMut::new(),
            is_admitted: false,
            reservation: None,
            inflation: None,
            ticket: None,
            held: None,
            unread: VecDeque::new(),
            unread_bytes: 0,
            withheld: 0,
            received: 0,
            is_awaited: false,
        }
    }

    /// Takes all of this call's DATA frames out of `h2`, even if the application is not ready for
    /// them. Left in `h2`, each frame would keep a whole read buffer alive, and too many small
    /// frames would make it end the connection.
    pub(crate) fn receive(
        &mut self,
        context: &mut Context<'_>,
        memory: &mut Memory,
    ) -> Result<(), ReceiveError> {
        while let Some(body) = self.body.as_mut().filter(|_| !self.has_ended) {
            match body.poll_data(context) {
                Poll::Pending => break,
                Poll::Ready(Some(Err(_))) => return Err(ReceiveError::Cancelled),
                Poll::Ready(None) => self.end(memory),
                Poll::Ready(Some(Ok(mut chunk))) => {
                    self.withheld += chunk.len();
                    self.received += chunk.len() as u64;
                    memory.windows.buffered += chunk.len() as u64;
                    let filled = self.reader.fill(&mut chunk, memory.message_max);
                    filled.map_err(ReceiveError::Invalid)?;
                    self.following.extend_from_slice(&chunk);
                }
            }
        }
        Ok(())
    }

    fn end(&mut self, memory: &mut Memory) {
        memory.windows.receiving -= u64::from(!self.has_ended);
        self.has_ended = true;
    }

    /// Whether the client has half-closed and every message was delivered.
    pub(crate) fn is_drained(&self) -> bool {
        self.has_ended && self.reader.partial_bytes() == 0
    }

    pub(crate) fn is_buffering(&self) -> bool {
        self.withheld > 0
    }

    /// Whether the call is queued for a memory reservation.
    pub(crate) fn is_queued(&self) -> bool {
        self.ticket.is_some()
    }

    /// Whether memory is reserved for bytes that have not arrived.
    pub(crate) fn is_arriving(&self) -> bool {
        self.reservation.is_some() && !self.reader.is_complete()
    }

    /// Whether any bytes of an undelivered message are buffered.
    pub(crate) fn has_input(&self) -> bool {
        self.reader.partial_bytes() > 0
    }

    /// Takes the single request message of a unary call, once any memory that it needs is reserved
    /// and the client has half-closed.
    pub(crate) fn only_message(
        &mut self,
        id: u32,
        policy: &Policy,
        memory: &mut Memory,
    ) -> Result<Option<Vec<u8>>, Status> {
        self.check_end()?;
        if !self.following.is_empty() || self.is_drained() {
            return Err(policy.not_unary(INTERNAL, "a unary call needs exactly one message"));
        }
        self.admit(id, Class::Large, memory);
        if !(self.is_admitted && self.has_ended) {
            return Ok(None);
        }
        let taken = self.take(id, memory)?;
        Ok(taken.map(|(message, unread)| {
            self.held = unread.reservation;
            message
        }))
    }

    /// Takes the next message of a stream, if it is ready. A message that fits the HTTP/2 stream
    /// window is delivered before the handler asks for it. A larger one gets its memory only when
    /// the handler reads, so that unread streams reserve none.
    pub(crate) fn next_message(
        &mut self,
        id: u32,
        memory: &mut Memory,
    ) -> Result<Option<Vec<u8>>, Status> {
        self.check_end()?;
        let is_awaited = self.is_awaited && self.unread.is_empty();
        if !self.reader.is_complete() {
            if is_awaited {
                self.admit(id, Class::Awaited, memory);
            }
            return Ok(None);
        }
        if self.unread.len() >= UNREAD_MESSAGES_MAX || self.reader.is_compressed() && !is_awaited {
            return Ok(None);
        }
        let Some((message, unread)) = self.take(id, memory)? else {
            return Ok(None);
        };
        self.is_awaited = false;
        self.unread_bytes += unread.withheld;
        self.unread.push_back(unread);
        self.reader.fill(&mut self.following, memory.message_max)?;
        if self.following.is_empty() {
            self.following = BytesMut::new();
        }
        Ok(Some(message))
    }

    fn check_end(&self) -> Result<(), Status> {
        match self.has_ended && self.has_input() && !self.reader.is_complete() {
            true => Err(Status::new(INTERNAL, "the call ends inside a message")),
            false => Ok(()),
        }
    }

    /// Requests memory for the current message once its length is known. `class` is the priority of
    /// that request, unless the message is small enough for `Class::Small`.
    fn admit(&mut self, id: u32, class: Class, memory: &mut Memory) {
        let is_new = !self.is_admitted && self.ticket.is_none();
        let Some(length) = self.reader.length().filter(|_| is_new) else {
            return;
        };
        let length = length as u64;
        if length <= TINY_BYTES_MAX {
            self.is_admitted = true;
        } else if length <= SMALL_BYTES_MAX {
            self.reserve(id, Class::Small, length, memory);
        } else {
            self.reserve(id, class, length, memory);
        }
    }

    fn reserve(&mut self, id: u32, class: Class, bytes: u64, memory: &mut Memory) {
        match memory.admission.try_reserve(class, bytes) {
            Some(reservation) => self.grant(reservation),
            None => self.ticket = Some(memory.admission.enqueue(id, class, bytes)),
        }
    }

    /// Stores the memory reservation that this call was granted. Unless it is for decompression,
    /// the rest of the current message may now arrive.
    pub(crate) fn grant(&mut self, reservation: Reservation) {
        self.ticket = None;
        if reservation.class == Class::Inflate {
            self.inflation = Some(reservation);
        } else {
            (self.is_admitted, self.reservation) = (true, Some(reservation));
            self.reader.reserve();
        }
    }

    /// Takes the completely received message, decompressed. Returns `None` while it waits for
    /// memory to decompress into.
    fn take(&mut self, id: u32, memory: &mut Memory) -> Result<Option<(Vec<u8>, Unread)>, Status> {
        if self
            .ticket
            .as_ref()
            .is_some_and(Ticket::is_for_decompression)
        {
            return Ok(None);
        }
        // The whole message may have fitted the stream window, and arrived while it was still
        // queued for memory. Cancel any such queue entry.
        memory.admission.cancel(self.ticket.take());
        let withheld = self.partial_withheld();
        let message = match self.reader.is_compressed() {
            true => self.inflate(id, memory)?,
            false => self.reader.finish(u64::MAX)?,
        };
        Ok(message.map(|message| {
            self.is_admitted = false;
            let reservation = self.reservation.take();
            (
                message,
                Unread {
                    withheld,
                    reservation,
                },
            )
        }))
    }

    /// Decompresses the current message. The output size is unknown, so this first tries with a
    /// small limit, and then reserves `message_bytes_max` of memory. Returns `None` while it waits
    /// for that memory.
    fn inflate(&mut self, id: u32, memory: &mut Memory) -> Result<Option<Vec<u8>>, Status> {
        let max = memory.message_max;
        if self.inflation.is_none() {
            let small = memory.admission.try_reserve(Class::Small, SMALL_BYTES_MAX);
            let limit = small.as_ref().map_or(TINY_BYTES_MAX, |_| SMALL_BYTES_MAX);
            if let Some(message) = self.inflate_within(limit, small, memory)? {
                return Ok(Some(message));
            }
            self.reserve(id, Class::Inflate, max.into(), memory);
        }
        let Some(reservation) = self.inflation.take() else {
            return Ok(None);
        };
        let free_bytes = self.reader.partial_bytes() as u64 * INFLATE_RATIO_MAX;
        let message = self.inflate_within(max.into(), Some(reservation), memory);
        let bytes = match &message {
            Ok(Some(message)) => message.len() as u64,
            _ => max.into(),
        };
        memory.set_inflated(memory.inflated + bytes.saturating_sub(free_bytes));
        let message = message?.ok_or_else(|| too_long("a decompressed message", max));
        message.map(Some)
    }

    /// Decompresses the current message to at most `limit` bytes. On success, the memory
    /// `reservation` replaces that of the compressed form; otherwise it is released.
    fn inflate_within(
        &mut self,
        limit: u64,
        mut reservation: Option<Reservation>,
        memory: &mut Memory,
    ) -> Result<Option<Vec<u8>>, Status> {
        let message = self.reader.finish(limit);
        if let Ok(Some(message)) = &message {
            if let Some(reservation) = &mut reservation {
                memory.admission.shrink(reservation, message.len() as u64);
            }
            std::mem::swap(&mut self.reservation, &mut reservation);
        }
        memory.admission.release(reservation);
        message
    }

    /// Releases the resources of `count` stream messages that the application has consumed.
    pub(crate) fn consume(&mut self, count: usize, memory: &mut Memory) {
        self.is_awaited = false;
        for unread in self.unread.drain(..count.min(self.unread.len())) {
            self.unread_bytes -= unread.withheld;
            memory.admission.release(unread.reservation);
        }
    }

    fn partial_withheld(&self) -> usize {
        match self.is_admitted {
            true => 0,
            false => self.reader.partial_bytes(),
        }
    }

    /// Returns flow-control credit to the client for the bytes that have reserved memory or that
    /// the application has consumed. The result is whether any credit was returned.
    pub(crate) fn credit(&mut self, memory: &mut Memory) -> bool {
        let kept = self.unread_bytes + self.partial_withheld() + self.following.len();
        let bytes = self.withheld - kept;
        if let Some(body) = self.body.as_mut().filter(|_| bytes > 0) {
            // Releasing credit fails only if the stream is gone, in which case `h2` has already
            // released it.
            let _ = body.flow_control().release_capacity(bytes);
        }
        self.withheld = kept;
        memory.windows.buffered -= bytes as u64;
        bytes > 0
    }

    /// Releases all of the call's reserved memory and withheld flow-control credit. Data that
    /// arrives later is discarded.
    pub(crate) fn close(&mut self, memory: &mut Memory) {
        self.end(memory);
        self.consume(usize::MAX, memory);
        memory.admission.cancel(self.ticket.take());
        for reservation in [&mut self.reservation, &mut self.inflation, &mut self.held] {
            memory.admission.release(reservation.take());
        }
        (self.reader, self.following) = (Reader::default(), BytesMut::new());
        self.credit(memory);
        self.body = None;
    }
}
