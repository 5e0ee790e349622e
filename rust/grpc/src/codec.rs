//! Implements the engine's [`ExternalCodec`] interface for a server connection.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Waker};

use h2::Reason as Http2Reason;
use ztransport_proto::error::{Error, Reason};
use ztransport_proto::event::{Body, Event, SendError};
use ztransport_proto::external::{CallOption, CodecFactory, ExternalCodec, SendProgress};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::hello::{Hello, Settings};
use ztransport_proto::limits::{LOCAL_STALL_MS, REQUEST_BATCH_MAX};
use ztransport_proto::statistics::Statistics;
use ztransport_proto::table::State;
use ztransport_proto::time::Time;

use crate::call::{Call, Stage};
use crate::connection::{Connection, Http};
use crate::frames::PREFACE;
use crate::message::Encoding;
use crate::metadata;
use crate::server::Server;
use crate::status::{ABORTED, Status, UNAVAILABLE};

const INVALID_HEADER: SendError = SendError::Unsupported(
    "metadata names must have only a-z, 0-9, \"-\", \"_\" and \".\", and cannot be those of the \
     protocol, such as grpc-status, content-type or connection; values must be text unless the \
     name ends in -bin",
);
const LATE_HEADER: SendError =
    SendError::Unsupported("the headers were sent with the first message: use trailers");
const INVALID_ENCODING: SendError =
    SendError::Unsupported("the compression must be \"gzip\", \"deflate\" or None");

impl CodecFactory for Server {
    fn preface(&self) -> &'static [u8] {
        PREFACE
    }

    fn accept(self: Arc<Self>, settings: Arc<Settings>, now: Time) -> Box<dyn ExternalCodec> {
        Box::new(Connection::new(self, settings, now))
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Connection")
            .field("calls", &self.calls.len())
            .field("statistics", &self.statistics)
            .finish_non_exhaustive()
    }
}

impl ExternalCodec for Connection {
    fn handle_input(
        &mut self,
        now: Time,
        input: &[u8],
        events: &mut Vec<Event>,
        events_max: usize,
    ) -> Result<usize, Error> {
        self.set_time(now);
        self.register_new_calls(events);
        if !input.is_empty() {
            (self.guard.received_at, self.guard.backlog) = (now, None);
            self.statistics.received.wire_bytes += input.len() as u64;
            self.feed(input)?;
        }
        self.drive(events, events_max)?;
        self.report_progress();
        if let Http::Closed = self.http {
            self.pipe.buffers().input.clear();
        }
        Ok(input.len())
    }

    fn handle_end(&mut self, now: Time, _: usize, events: &mut Vec<Event>) -> Result<(), Error> {
        self.set_time(now);
        self.has_ended = true;
        self.pipe.buffers().has_ended = true;
        // The client has disconnected, so an error in its last frames no longer matters.
        let _ = self.drive(events, REQUEST_BATCH_MAX);
        match self.http {
            Http::Handshake(_) => Err(Error::new(Reason::NoHello, "no HTTP/2 preface came")),
            _ => Ok(()),
        }
    }

    fn handle_timeout(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error> {
        let late = now.saturating_since(self.timeout_at());
        let was_stalled = late > u64::from(LOCAL_STALL_MS) * 1_000_000;
        if was_stalled {
            // The event loop was stalled, so that time does not count as the client's silence.
            self.guard.received_at = self.guard.received_at.after_nanos(late).min(now);
        }
        self.set_time(now);
        self.check_keepalive()?;
        self.check_idle();
        if self.is_goaway_overdue() {
            self.end_abruptly(Http2Reason::NO_ERROR);
        }
        self.register_new_calls(events);
        while let Some(id) = self.deadlines.pop_due(now) {
            self.handle_call_timer(id as u32, was_stalled, events);
        }
        self.drive(events, REQUEST_BATCH_MAX)
    }

    fn poll_timeout(&self) -> Option<Time> {
        let has_work = self.has_more_work
            || !self.pending_events.is_empty()
            || !self.woken.is_empty()
            || self.startable().is_some()
            || self.is_goaway_overdue()
            || self.memory.admission.grantable().is_some();
        Some(if has_work {
            Time::ZERO
        } else {
            self.timeout_at()
        })
    }

    fn next_deadline(&self) -> Option<Time> {
        Some(self.timeout_at())
    }

    fn needs_send_progress(&self, now: Time) -> bool {
        self.keepalive_at() <= now
    }

    fn note_send_progress(&mut self, progress: SendProgress) {
        self.guard.progress = progress;
    }

    fn peer_progress_at(&self) -> Option<Time> {
        self.guard.moved_at
    }

    fn poll_output(&mut self, now: Time) -> &[u8] {
        if self.pending_output.is_empty() {
            self.flush_counters(now);
            self.start_timers(now);
            self.resize_windows();
            for id in std::mem::take(&mut self.headers_due) {
                if let Ok(call) = self.running(id.into()) {
                    call.response.send_headers();
                }
            }
            self.is_dirty = false;
            if let Http::Open(http) = &mut self.http {
                // Polling `h2` for output may also make it read input or close the connection. This
                // method cannot emit events, so flag that work for the next call of `drive`.
                let unread = self.pipe.buffers().input.len();
                let context = &mut Context::from_waker(Waker::noop());
                self.has_more_work |= http.poll_closed(context).is_ready();
                self.has_more_work |= self.pipe.buffers().input.len() < unread;
            }
            self.pending_output = self.take_output();
        }
        &self.pending_output
    }

    fn consume_output(&mut self) {
        self.statistics.sent.wire_bytes += self.pending_output.len() as u64;
        self.pending_output.clear();
    }

    fn output_bytes(&self) -> usize {
        let buffers = self.pipe.buffers();
        let unknown = self.is_dirty || buffers.is_blocked;
        (self.pending_output.len() + buffers.output.len()).max(unknown.into())
    }

    fn is_full(&self) -> bool {
        !self.pipe.buffers().input.is_empty()
    }

    fn has_unread_replies(&self) -> bool {
        self.is_unread_limit_exceeded(0)
    }

    fn protocol(&self) -> &'static str {
        "grpc"
    }

    fn state(&self) -> State {
        match self.http {
            Http::Handshake(_) => State::Handshaking,
            Http::Closed => State::Closed,
            Http::Open(_) if self.is_going_away || self.has_ended => State::Draining,
            Http::Open(_) => State::Open,
        }
    }

    fn peer(&self) -> Option<&Hello> {
        (!matches!(self.http, Http::Handshake(_))).then_some(&self.hello)
    }

    fn peer_subject(&self, subject: u16) -> &str {
        self.names.name(subject)
    }

    fn is_drained(&self) -> bool {
        let is_quiet = match &self.http {
            Http::Open(http) => !http.has_streams() && !self.is_going_away,
            Http::Handshake(_) | Http::Closed => true,
        };
        is_quiet && self.calls.is_empty() && self.output_bytes() == 0
    }

    fn statistics(&self) -> Statistics {
        let mut statistics = self.statistics;
        statistics.held_bytes = self.memory.admission.held_bytes() + self.memory.windows.buffered;
        for call in self.calls.values() {
            let is_open = u64::from(call.stage != Stage::Finishing);
            match call.is_stream {
                true => statistics.streams_open += is_open,
                false => statistics.requests_running += is_open,
            }
        }
        statistics.output_bytes = self.output_bytes() as u64;
        statistics
    }

    fn refuse(&mut self, error: &Error) {
        self.end_abruptly(match error.kind() {
            Reason::IdentityNotAllowed => Http2Reason::INADEQUATE_SECURITY,
            _ => Http2Reason::PROTOCOL_ERROR,
        });
    }

    /// Starts a graceful shutdown with GOAWAY. The fault code and text are ignored, because `h2`
    /// cannot attach them to that frame.
    fn goaway(&mut self, _: FaultCode, _: &str) {
        if std::mem::replace(&mut self.is_going_away, true) {
            return;
        }
        self.is_dirty = true;
        if let Http::Open(http) = &mut self.http {
            http.graceful_shutdown();
        }
    }

    /// Fails all calls because the connection is about to close. Clients retry UNAVAILABLE, so only
    /// calls that have not started get that status, and resumable ones whose client knows from a
    /// response that they have. The others get ABORTED.
    fn end_all(&mut self) {
        let aborted = Status::new(ABORTED, "the server closed during the call");
        let unavailable = Status::new(UNAVAILABLE, "the server closed before the call started");
        let resume = Status::new(UNAVAILABLE, aborted.text.clone());
        for id in self.calls.keys().copied().collect::<Vec<_>>() {
            let status = match &self.calls[&id] {
                call if call.is_unstarted() => &unavailable,
                call if call.may_resume() => &resume,
                _ => &aborted,
            };
            self.abort(id, status, &mut Vec::new());
            self.remove(id);
        }
    }

    fn is_awaited(&self, id: u64) -> bool {
        (self.calls.get(&(id as u32))).is_some_and(|call| call.is_running())
    }

    fn is_open(&self, id: u64) -> bool {
        (self.calls.get(&(id as u32))).is_some_and(|call| call.stage != Stage::Finishing)
    }

    fn reply(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        let length = self.check_size(&body)?;
        if let Some(call) = self.pending_request(id)? {
            call.response.send(&body, true);
            self.statistics.sent.replies.add(length);
            self.finish(id as u32, &Status::ok());
        }
        Ok(())
    }

    fn fault(
        &mut self,
        id: u64,
        code: FaultCode,
        retry: Retry,
        text: &str,
    ) -> Result<(), SendError> {
        if self.pending_request(id)?.is_some() {
            self.finish(id as u32, &Status::of_fault(code, retry, text));
        }
        Ok(())
    }

    fn set_call_option(&mut self, id: u64, option: CallOption<'_>) -> Result<(), SendError> {
        let trailer_bytes_max = self.trailer_bytes_max();
        let call = self.running(id)?;
        let headers = |block| metadata::write(block).ok_or(INVALID_HEADER);
        match option {
            CallOption::Headers { block, flush } => {
                if !call.response.add_headers(headers(block)?) {
                    return Err(LATE_HEADER);
                }
                if flush {
                    self.headers_due.push(id as u32);
                    self.is_dirty = true;
                }
            }
            CallOption::Trailers(block) => {
                call.response.trailer_bytes_max = trailer_bytes_max;
                call.response.add_trailers(headers(block)?);
            }
            CallOption::Resumable => call.is_resumable = true,
            CallOption::Compression(name) => {
                let encoding = Encoding::parse(name.as_bytes()).map_err(|_| INVALID_ENCODING)?;
                call.response.set_compression(encoding);
            }
        }
        Ok(())
    }

    fn stream_send(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        let length = self.check_size(&body)?;
        let call = self.running(id)?;
        if call.response.waiting_bytes() > 0 {
            call.is_blocked = true;
            return Err(SendError::WouldBlock);
        }
        call.response.send(&body, false);
        self.statistics.sent.streams.add(length);
        self.send_now(id as u32);
        Ok(())
    }

    /// Sends the OK status. In gRPC, that also ends the client's half of the call.
    fn stream_finish(&mut self, id: u64) -> Result<(), SendError> {
        self.running(id)?;
        self.finish(id as u32, &Status::ok());
        self.pending_events
            .extend([Event::StreamEnd { id }, Event::StreamClosed { id }]);
        Ok(())
    }

    fn stream_reset(&mut self, id: u64, code: FaultCode, retry: Retry, text: &str) {
        let Ok(call) = self.running(id) else { return };
        let mut status = Status::of_fault(code, retry, text);
        if code == FaultCode::ShuttingDown && call.may_resume() {
            status.code = UNAVAILABLE;
        }
        self.finish(id as u32, &status);
    }

    fn release_stream(&mut self, id: u64, count: u32, _: u64) {
        if let Some(call) = self.calls.get_mut(&(id as u32)).filter(|_| count > 0) {
            call.request.consume(count as usize, &mut self.memory);
            self.is_dirty |= call.request.credit(&mut self.memory);
        }
    }

    fn await_stream(&mut self, id: u64) {
        if let Ok(call) = self.running(id) {
            call.request.is_awaited = true;
            if call.request.has_input() {
                self.woken.push(id as u32);
            }
        }
    }
}

impl Connection {
    /// Checks a response's size against our own limit, since clients do not advertise theirs.
    fn check_size(&self, body: &Body<'_>) -> Result<usize, SendError> {
        let (length, limits) = (body.size(), &self.settings.limits);
        let limit = match limits.grpc_response_bytes_max {
            0 => limits.message_bytes_max,
            own => own,
        };
        let fits = length <= limit as usize;
        fits.then_some(length).ok_or(SendError::Oversize { limit })
    }

    fn running(&mut self, id: u64) -> Result<&mut Call, SendError> {
        let call = self.calls.get_mut(&(id as u32)).map(Box::as_mut);
        call.filter(|call| call.is_running())
            .ok_or(SendError::Unknown)
    }

    /// Looks up the unary call that a handler is replying to. If the call was cancelled or has
    /// failed in the meantime, this removes it and returns `None`.
    fn pending_request(&mut self, id: u64) -> Result<Option<&mut Call>, SendError> {
        let call = self.calls.get(&(id as u32));
        match call.map(|call| (call.stage, call.is_stream)) {
            Some((Stage::Running, false)) => self.running(id).map(Some),
            Some((Stage::Abandoned, false)) => {
                self.remove(id as u32);
                Ok(None)
            }
            _ => Err(SendError::Unknown),
        }
    }

    fn set_time(&mut self, now: Time) {
        self.memory.elapse(now.saturating_since(self.now));
        self.now = self.now.max(now);
    }

    fn timeout_at(&self) -> Time {
        let goaway = self.goaway_until.filter(|until| *until > self.now);
        let throttle = self.memory.throttled_millis();
        let throttle = throttle.map(|millis| self.now.after_millis(millis));
        let others = [self.deadlines.next(), goaway, throttle, self.idle_at()];
        (others.into_iter().flatten()).fold(self.keepalive_at(), Time::min)
    }
}
