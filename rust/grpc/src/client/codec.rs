//! Implements the engine's [`ExternalCodec`] interface for a client connection.

use std::fmt;

use ztransport_proto::error::{Error, Reason};
use ztransport_proto::event::{Body, Event, SendError};
use ztransport_proto::external::{ExternalCodec, GoAway, SendProgress};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::hello::Hello;
use ztransport_proto::limits::LOCAL_STALL_MS;
use ztransport_proto::statistics::Statistics;
use ztransport_proto::table::State;
use ztransport_proto::time::Time;

use super::call::Call;
use super::connection::Connection;

const INVALID_METHOD: SendError =
    SendError::Unsupported("a gRPC method must be named by its path, as in package.Service/Method");

impl fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Connection")
            .field("target", &self.target)
            .field("calls", &self.calls.len())
            .finish_non_exhaustive()
    }
}

impl ExternalCodec for Connection {
    fn handle_input(
        &mut self,
        now: Time,
        input: &[u8],
        events: &mut Vec<Event>,
        _: usize,
    ) -> Result<usize, Error> {
        if !input.is_empty() && self.http.is_some() {
            // Write queued calls before `h2` reads this input, which may hold a PING. A server that
            // is shutting down refuses the calls that follow our acknowledgement of its PING.
            if self.is_dirty {
                self.poll_http();
            }
            self.statistics.received.pings += u64::from(self.liveness.received(now));
            self.statistics.received.wire_bytes += input.len() as u64;
            // `h2` may read nothing until a full socket has drained, so reports bypass it.
            let (is_for_h2, reported) =
                (!self.server.has_only_reports(input), self.server.received);
            self.server.scan(input)?;
            if self.server.received > reported {
                self.liveness.moved_at = Some(now);
            }
            if is_for_h2 {
                self.pipe.buffers().input.extend_from_slice(input);
                self.poll_http();
            }
        }
        self.drive(now, events).map(|()| input.len())
    }

    fn handle_end(&mut self, now: Time, _: usize, events: &mut Vec<Event>) -> Result<(), Error> {
        if !self.is_established {
            let detail = "it closed the connection in the HTTP/2 handshake, as a TLS server does \
                that is dialled in plaintext, or without the client certificate that it needs";
            return Err(Error::new(Reason::Truncated, detail));
        }
        let driven = self.drive(now, events);
        self.close(events);
        driven
    }

    fn handle_timeout(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error> {
        let late = now.saturating_since(self.timeout_at());
        if late > u64::from(LOCAL_STALL_MS) * 1_000_000 {
            self.liveness.stalled(now, late);
        }
        self.check_liveness(now)?;
        self.drive(now, events)
    }

    fn poll_timeout(&self) -> Option<Time> {
        let has_work = !self.pending_events.is_empty()
            || !self.woken.is_empty()
            || self.error.is_some() && !self.is_awaiting_readers();
        Some(match has_work {
            true => Time::ZERO,
            false => self.timeout_at(),
        })
    }

    fn next_deadline(&self) -> Option<Time> {
        Some(self.timeout_at())
    }

    fn needs_send_progress(&self, now: Time) -> bool {
        self.liveness_due_at() <= now
    }

    fn note_send_progress(&mut self, progress: SendProgress) {
        self.liveness.note_progress(progress);
    }

    fn peer_progress_at(&self) -> Option<Time> {
        self.liveness.moved_at
    }

    fn poll_progress(&mut self, now: Time, id: u64, progress: SendProgress) -> Option<Time> {
        let (queued, sent) = (self.output_bytes() as u64, self.statistics.sent.wire_bytes);
        let kernel = (progress.delivered, progress.accepted + queued);
        let server = (self.server.received, sent + queued);
        let upload = self.stream(id).ok()?.upload.as_mut()?;
        upload.poll(now, [kernel, server])
    }

    fn poll_output(&mut self, _: Time) -> &[u8] {
        if self.pending_output.is_empty() {
            if self.is_dirty || self.pipe.buffers().is_blocked {
                self.poll_http();
            }
            self.pending_output = self.pipe.buffers().take_output();
            self.last_written = self.calls.keys().next_back().copied().unwrap_or_default();
        }
        &self.pending_output
    }

    fn consume_output(&mut self) {
        self.statistics.sent.wire_bytes += self.pending_output.len() as u64;
        self.pending_output.clear();
    }

    fn output_bytes(&self) -> usize {
        let buffers = self.pipe.buffers();
        let unknown = self.http.is_some() && (self.is_dirty || buffers.is_blocked);
        (self.pending_output.len() + buffers.output.len()).max(unknown.into())
    }

    fn is_full(&self) -> bool {
        match self.http {
            Some(_) => !self.pipe.buffers().input.is_empty(),
            // Leave the end of input unread, because it would close the connection.
            None => self.is_awaiting_readers(),
        }
    }

    fn protocol(&self) -> &'static str {
        "grpc"
    }

    fn state(&self) -> State {
        match self.http {
            _ if !self.is_established => State::Handshaking,
            _ if self.is_going_away => State::Draining,
            Some(_) => State::Open,
            None => State::Closed,
        }
    }

    fn has_ended(&self) -> bool {
        self.is_established && (self.is_going_away || self.http.is_none())
    }

    fn has_received_goaway(&self) -> bool {
        self.is_going_away
    }

    fn received_goaway(&self) -> Option<GoAway> {
        self.server.goaway()
    }

    fn peer(&self) -> Option<&Hello> {
        self.is_established.then_some(&self.hello)
    }

    fn is_drained(&self) -> bool {
        self.calls.is_empty() && self.pending_events.is_empty() && self.output_bytes() == 0
    }

    fn statistics(&self) -> Statistics {
        Statistics {
            requests_in_flight: self.requests as u64,
            streams_open: (self.calls.len() - self.requests) as u64,
            output_bytes: self.output_bytes() as u64,
            ..self.statistics
        }
    }

    fn refuse(&mut self, _: &Error) {
        self.http = None;
    }

    /// Does nothing: a gRPC server starts no calls, so it needs no GOAWAY.
    fn goaway(&mut self, _: FaultCode, _: &str) {}

    /// Does nothing: the server cancels all calls when the connection closes.
    fn end_all(&mut self) {}

    fn subject(&mut self, name: &str) -> Result<u16, SendError> {
        let (number, is_new) = self.names.number(name);
        let index = usize::from(number) - 1;
        if is_new {
            self.uris.resize(self.names.len().into(), None);
            self.uris[index] = self.target.uri(name);
        }
        (self.uris[index].as_ref().map(|_| number)).ok_or(INVALID_METHOD)
    }

    fn has_capacity(&self) -> bool {
        self.has_slot(true) && self.has_slot(false)
    }

    fn request(
        &mut self,
        now: Time,
        subject: u16,
        body: Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
        token: u64,
    ) -> Result<u64, SendError> {
        let length = self.check_size(&body)?;
        let (id, call) = self.start(now, subject, deadline, metadata, Some(token))?;
        call.send(&body, true);
        self.statistics.sent.requests.add(length + metadata.len());
        Ok(id)
    }

    fn cancel(&mut self, _: Time, id: u64) -> Option<u64> {
        self.cancel_call(id as u32)?.token
    }

    fn outstanding(&self) -> usize {
        self.requests
    }

    fn take_outstanding(&mut self) -> Vec<(u64, Retry)> {
        // Discard the output, so that a call reported as not started is never sent.
        self.http = None;
        self.pipe.buffers().output.clear();
        self.requests = 0;
        let last_written = self.last_written;
        let retry = |id| match id > last_written {
            true => Retry::NotStarted,
            false => Retry::Unknown,
        };
        let calls = std::mem::take(&mut self.calls).into_iter();
        calls
            .filter_map(|(id, call)| Some((call.token?, retry(id))))
            .collect()
    }

    fn open_stream(
        &mut self,
        now: Time,
        subject: u16,
        body: Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
    ) -> Result<u64, SendError> {
        let length = self.check_size(&body)?;
        let (id, _) = self.start(now, subject, deadline, metadata, None)?;
        if length > 0 {
            self.stream_send(id, body)?;
        }
        Ok(id)
    }

    fn stream_send(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        let length = self.check_size(&body)?;
        let call = self.stream(id)?;
        if call.is_finished {
            return Err(SendError::Unknown);
        }
        if !call.check_writable() {
            return Err(SendError::WouldBlock);
        }
        call.send(&body, false);
        self.statistics.sent.streams.add(length);
        self.is_dirty = true;
        Ok(())
    }

    fn stream_finish(&mut self, id: u64) -> Result<(), SendError> {
        self.stream(id)?.finish();
        self.is_dirty = true;
        Ok(())
    }

    /// Cancels the stream. RST_STREAM cannot carry the fault's code or text.
    fn stream_reset(&mut self, id: u64, _: FaultCode, _: Retry, _: &str) {
        self.cancel_call(id as u32);
    }

    fn release_stream(&mut self, id: u64, count: u32, bytes: u64) {
        let window_bytes = self.window_bytes as usize;
        let message_bytes_max = self.settings.limits.message_bytes_max;
        let Ok(call) = self.stream(id) else { return };
        let was_paused = call.is_paused(window_bytes, message_bytes_max);
        call.release(count as usize, bytes as usize);
        self.is_dirty |= call.credit(window_bytes);
        if was_paused {
            self.woken.push(id as u32);
        }
    }
}

impl Connection {
    /// Checks a request's size against our own `message_bytes_max`, since servers do not advertise
    /// theirs.
    fn check_size(&self, body: &Body<'_>) -> Result<usize, SendError> {
        let (length, limit) = (body.size(), self.settings.limits.message_bytes_max);
        let fits = length <= limit as usize;
        fits.then_some(length).ok_or(SendError::Oversize { limit })
    }

    fn stream(&mut self, id: u64) -> Result<&mut Call, SendError> {
        let call = self.calls.get_mut(&(id as u32)).map(Box::as_mut);
        call.filter(|call| call.token.is_none())
            .ok_or(SendError::Unknown)
    }

    /// Sends a keepalive probe to a silent server, and fails the connection if it stays silent.
    ///
    /// The probe is a SETTINGS frame with an unchanged value, which must be acknowledged. PING is
    /// unsuitable: gRPC servers disconnect clients that send it more often than every few minutes.
    fn check_liveness(&mut self, now: Time) -> Result<(), Error> {
        if now < self.liveness_due_at() {
            return Ok(());
        }
        if !self.is_established {
            let detail = "it does not answer the HTTP/2 preface";
            return Err(Error::new(Reason::NoHello, detail));
        }
        if self.http.is_none() && self.is_going_away {
            // The server has finished, and owes no reply.
            self.liveness.received(now);
            return Ok(());
        }
        if self.liveness.is_probing() {
            if self.pipe.buffers().is_blocked {
                self.liveness.note_blocked(now, self.output_bytes());
            }
            return match self.liveness.has_timed_out(now, &self.settings.limits) {
                true => Err(Error::new(Reason::Silent, "the server does not respond")),
                false => Ok(()),
            };
        }
        self.liveness.probed(now, self.output_bytes());
        self.statistics.sent.pings += 1;
        // Sending SETTINGS fails while an earlier one is unacknowledged. That is harmless, because
        // the earlier one serves as the probe.
        if let Some(http) = &mut self.http {
            self.is_dirty |= http.set_initial_window_size(self.window_bytes).is_ok();
        }
        Ok(())
    }

    fn liveness_due_at(&self) -> Time {
        let limits = &self.settings.limits;
        match self.is_established {
            true => self.liveness.due_at(limits, self.requests > 0),
            false => self.liveness.handshake_due_at(limits),
        }
    }

    fn timeout_at(&self) -> Time {
        let others = [
            self.deadlines.next(),
            self.backoff.paused_until,
            self.turns.held_until,
        ];
        (others.into_iter().flatten()).fold(self.liveness_due_at(), Time::min)
    }
}
