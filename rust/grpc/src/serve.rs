//! The connection as its driver sees it: the events and commands that all codecs share.

use std::fmt;
use std::task::{Context, Waker};

use h2::{Ping, Reason as Http2Reason};
use ztransport_proto::error::{Error, Reason};
use ztransport_proto::event::{Body, Event, SendError};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::guest::Guest;
use ztransport_proto::hello::Hello;
use ztransport_proto::limits::{LATE_MS, REQUESTS_AT_ONCE};
use ztransport_proto::statistics::Statistics;
use ztransport_proto::table::State;
use ztransport_proto::time::Time;

use crate::call::{Call, Stage};
use crate::connection::{Connection, Http};
use crate::limits::{BYTES_PER_OVERHEAD_FRAME, FAREWELL_MS, OVERHEAD_FRAMES_PER_MESSAGE};
use crate::message::framed;
use crate::metadata;
use crate::status::Status;

const NO_HEADER: SendError = SendError::Unsupported(
    "HTTP/2 carries names of a-z, 0-9, \"-\", \"_\" and \".\" that do not begin with grpc-, and text; \
     for other bytes let the name end in -bin",
);
const LATE_HEADER: SendError =
    SendError::Unsupported("the headers have left with the first message: use trailers");

impl fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Connection")
            .field("calls", &self.calls.len())
            .field("statistics", &self.statistics)
            .finish_non_exhaustive()
    }
}

impl Guest for Connection {
    fn handle_input(
        &mut self,
        now: Time,
        input: &[u8],
        events: &mut Vec<Event>,
        events_max: usize,
    ) -> Result<usize, Error> {
        self.pass(now);
        self.watch_fresh(events);
        if !input.is_empty() {
            self.heard = now;
            self.statistics.received.wire_bytes += input.len() as u64;
            self.pipe.ends().input.extend_from_slice(input);
            self.check_overhead(input)?;
        }
        self.drive(events, events_max)?;
        if self.swollen > self.settings.limits.connection_bytes_max {
            self.end_abruptly(Http2Reason::ENHANCE_YOUR_CALM);
            let detail = "the client's packed messages are little but the work of unpacking them";
            return Err(Error::new(Reason::Flood, detail));
        }
        if let Http::Over = self.http {
            // Nobody reads what still comes.
            self.pipe.ends().input.clear();
        }
        Ok(input.len())
    }

    fn handle_end(&mut self, now: Time, _: usize, events: &mut Vec<Event>) -> Result<(), Error> {
        self.now = now;
        self.has_ended = true;
        self.pipe.ends().has_ended = true;
        // How the client's last frames ended tells nothing that its end does not.
        let _ = self.drive(events, REQUESTS_AT_ONCE);
        match self.http {
            Http::Greeting(_) => Err(Error::new(Reason::NoHello, "no HTTP/2 preface came")),
            _ => Ok(()),
        }
    }

    fn handle_timeout(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error> {
        let late = self
            .next_deadline()
            .map_or(0, |at| now.saturating_since(at));
        if late > u64::from(LATE_MS) * 1_000_000 {
            // The driver itself stood still: that is not held against the client.
            self.heard = self.heard.after_nanos(late).min(now);
        }
        self.pass(now);
        self.check_life()?;
        while let Some(id) = self.deadlines.pop_due(now) {
            self.due(id as u32, events);
        }
        self.drive(events, REQUESTS_AT_ONCE)
    }

    fn poll_timeout(&self) -> Option<Time> {
        match self.is_cut_short || !self.later.is_empty() || !self.woken.is_empty() {
            true => Some(Time::ZERO),
            false => self.next_deadline(),
        }
    }

    fn poll_output(&mut self, _: Time) -> &[u8] {
        if self.lent.is_empty() {
            self.is_stirred = false;
            if let Http::Open(http) = &mut self.http {
                // How it ends is told in the next turn.
                let context = &mut Context::from_waker(Waker::noop());
                self.is_cut_short |= http.poll_closed(context).is_ready();
            }
            self.lent = self.take_output();
        }
        &self.lent
    }

    fn consume_output(&mut self) {
        self.statistics.sent.wire_bytes += self.lent.len() as u64;
        self.lent.clear();
    }

    fn output_bytes(&self) -> usize {
        let ends = self.pipe.ends();
        let unknown = self.is_stirred || ends.is_blocked;
        (self.lent.len() + ends.output.len()).max(unknown.into())
    }

    fn is_full(&self) -> bool {
        !self.pipe.ends().input.is_empty()
    }

    fn protocol(&self) -> &'static str {
        "grpc"
    }

    fn state(&self) -> State {
        match self.http {
            Http::Greeting(_) => State::Greeting,
            Http::Over => State::Closed,
            Http::Open(_) if self.farewell_by.is_some() || self.has_ended => State::Draining,
            Http::Open(_) => State::Open,
        }
    }

    fn peer(&self) -> Option<&Hello> {
        (!matches!(self.http, Http::Greeting(_))).then_some(&self.hello)
    }

    fn peer_subject(&self, subject: u16) -> &str {
        self.names.name(subject)
    }

    fn peer_subjects_count(&self) -> u16 {
        self.names.len()
    }

    fn is_drained(&self) -> bool {
        let is_quiet = match &self.http {
            Http::Open(http) => {
                !http.has_streams() && self.farewell_by.is_none_or(|by| by <= self.now)
            }
            Http::Greeting(_) | Http::Over => true,
        };
        is_quiet && self.calls.is_empty() && self.output_bytes() == 0
    }

    fn statistics(&self) -> Statistics {
        let mut statistics = self.statistics;
        let is_open = |call: &&Call| call.stage != Stage::Leaving;
        statistics.held_bytes = self.held;
        let open = self.calls.values().filter(is_open);
        let (streams, requests): (Vec<_>, Vec<_>) = open.partition(|call| call.is_stream);
        statistics.streams_open = streams.len() as u64;
        statistics.requests_running = requests.len() as u64;
        statistics.output_bytes = self.output_bytes() as u64;
        statistics
    }

    fn refuse(&mut self, error: &Error) {
        self.end_abruptly(match error.kind() {
            Reason::IdentityNotAllowed => Http2Reason::INADEQUATE_SECURITY,
            _ => Http2Reason::PROTOCOL_ERROR,
        });
    }

    /// The client begins its next calls elsewhere. HTTP/2 has no text for it.
    fn goaway(&mut self, _: FaultCode, _: &str) {
        if self.farewell_by.is_some() {
            return;
        }
        self.farewell_by = Some(self.now.after_millis(FAREWELL_MS));
        self.is_stirred = true;
        if let Http::Open(http) = &mut self.http {
            http.graceful_shutdown();
        }
    }

    fn end_all(&mut self) {
        let running = self.calls.iter().filter(|(_, call)| call.is_awaited());
        let running: Vec<_> = running
            .map(|(id, call)| (u64::from(*id), call.is_stream))
            .collect();
        let (code, text) = (FaultCode::ShuttingDown, "the server closed during the call");
        for (id, is_stream) in running {
            match is_stream {
                true => self.stream_reset(id, code, Retry::NotStarted, text),
                false => drop(self.fault(id, code, Retry::Unknown, text)),
            }
        }
    }

    fn is_awaited(&self, id: u64) -> bool {
        self.calls.get(&(id as u32)).is_some_and(Call::is_awaited)
    }

    fn reply(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        self.check_size(body.as_slice())?;
        let message = framed(body.as_slice());
        let is_sent = self.answer(id, |call| {
            call.answer.reply(message);
            call.answer.finish(&Status::ok());
        })?;
        if is_sent {
            self.statistics.sent.replies.add(body.as_slice().len());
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
        let status = Status::of_fault(code, retry, text);
        if self.answer(id, |call| call.answer.finish(&status))? {
            self.statistics.sent.faults.add(text.len());
        }
        Ok(())
    }

    fn set_metadata(&mut self, id: u64, block: &[u8], is_last: bool) -> Result<(), SendError> {
        let call = self
            .calls
            .get_mut(&(id as u32))
            .filter(|call| call.is_awaited());
        let call = call.ok_or(SendError::Unknown)?;
        let headers = metadata::write(block).ok_or(NO_HEADER)?;
        let is_taken = call.answer.add(headers, is_last);
        is_taken.then_some(()).ok_or(LATE_HEADER)
    }

    fn stream_send(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        self.check_size(body.as_slice())?;
        let (id, length) = (id as u32, body.as_slice().len());
        let call = self.calls.get_mut(&id).filter(|call| call.is_awaited());
        let call = call.ok_or(SendError::Unknown)?;
        if call.answer.waiting_bytes() > 0 {
            call.is_refused = true;
            return Err(SendError::WouldBlock);
        }
        call.answer.send(framed(body.as_slice()));
        self.statistics.sent.streams.add(length);
        self.push_out(id);
        Ok(())
    }

    /// For gRPC, the server's end is the end of the call.
    fn stream_finish(&mut self, id: u64) -> Result<(), SendError> {
        self.end_stream(id, &Status::ok())
            .ok_or(SendError::Unknown)?;
        self.later
            .extend([Event::StreamEnd { id }, Event::StreamClosed { id }]);
        Ok(())
    }

    /// A stream that ends because this side leaves is begun again elsewhere.
    fn stream_reset(&mut self, id: u64, code: FaultCode, retry: Retry, text: &str) {
        let retry = match code {
            FaultCode::ShuttingDown => Retry::NotStarted,
            _ => retry,
        };
        let status = Status::of_fault(code, retry, text);
        let _ = self.end_stream(id, &status);
    }

    fn release_stream(&mut self, id: u64, count: u32, bytes: u64) {
        let Some(call) = self.calls.get_mut(&(id as u32)) else {
            return;
        };
        call.release(count, bytes);
        call.count_held(&mut self.held);
        self.is_stirred = true;
    }
}

impl Connection {
    /// A client does not say how much it takes: both ways, this node's limit holds.
    fn check_size(&self, message: &[u8]) -> Result<(), SendError> {
        let limit = self.settings.limits.message_bytes_max;
        let fits = message.len() <= limit as usize;
        fits.then_some(()).ok_or(SendError::Oversize { limit })
    }

    /// Answers a request of the application's. One whose client is gone only loses its place: then it
    /// is `false`.
    fn answer(&mut self, id: u64, act: impl FnOnce(&mut Call)) -> Result<bool, SendError> {
        let id = id as u32;
        let call = self.calls.get_mut(&id).filter(|call| !call.is_stream);
        let call = call.ok_or(SendError::Unknown)?;
        match call.stage {
            Stage::Running => {
                act(call);
                call.stage = Stage::Leaving;
                self.push_out(id);
                Ok(true)
            }
            Stage::Abandoned => {
                self.remove(id);
                Ok(false)
            }
            Stage::Arriving | Stage::Leaving => Err(SendError::Unknown),
        }
    }

    fn end_stream(&mut self, id: u64, status: &Status) -> Option<()> {
        let id = id as u32;
        let call = self.calls.get_mut(&id).filter(|call| call.is_awaited())?;
        call.stage = Stage::Leaving;
        call.answer.finish(status);
        self.push_out(id);
        Some(())
    }

    /// Gives to `h2` what the client has room for; most answers leave at once and need no waker.
    fn push_out(&mut self, id: u32) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let waker = match call.answer.waiting_bytes() {
            0 => Waker::noop().clone(),
            _ => call.waker(id, &self.woken),
        };
        self.send(id, &waker, &mut Vec::new());
    }

    /// Time passes, and pays for what was unpacked: `connection_bytes_max` in a second.
    fn pass(&mut self, now: Time) {
        let nanos = u128::from(now.saturating_since(self.now));
        let paid = nanos * u128::from(self.settings.limits.connection_bytes_max) / 1_000_000_000;
        self.swollen -= u64::try_from(paid).map_or(self.swollen, |paid| paid.min(self.swollen));
        self.now = self.now.max(now);
    }

    /// Frames without content are free only beside messages, but for those that end all calls.
    fn check_overhead(&mut self, input: &[u8]) -> Result<(), Error> {
        let (sent, received) = (&self.statistics.sent, &self.statistics.received);
        let answers = sent.replies.messages + sent.faults.messages + self.abandoned;
        let messages = answers + sent.streams.messages + received.streams.messages;
        let explained = messages * u64::from(OVERHEAD_FRAMES_PER_MESSAGE)
            + sent.wire_bytes / BYTES_PER_OVERHEAD_FRAME;
        for _ in 0..self.frames.pass(input) {
            if !self.overhead.spend(self.now, explained) {
                self.end_abruptly(Http2Reason::ENHANCE_YOUR_CALM);
                let detail = "the client sends more frames without content than calls explain";
                return Err(Error::new(Reason::Flood, detail));
            }
        }
        Ok(())
    }

    fn end_abruptly(&mut self, reason: Http2Reason) {
        self.is_stirred = true;
        self.pipe.ends().input.clear();
        if let Http::Open(http) = &mut self.http {
            http.abrupt_shutdown(reason);
        }
    }

    /// Asks for a sign of life when nothing was heard, and ends a connection that gives none.
    fn check_life(&mut self) -> Result<(), Error> {
        let limits = &self.settings.limits;
        if self.silent_at() <= self.now {
            return Err(match self.http {
                Http::Greeting(_) => Error::new(Reason::NoHello, "no HTTP/2 preface came in time"),
                _ => Error::new(Reason::Silent, "no answer to a PING came for too long"),
            });
        }
        let quiet = self.heard.max(self.pinged);
        if quiet.after_millis(limits.ping_interval_ms.into()) <= self.now {
            self.pinged = self.now;
            if let Some(ping) = &mut self.ping {
                let _ = ping.poll_pong(&mut Context::from_waker(Waker::noop()));
                let _ = ping.send_ping(Ping::opaque());
                self.statistics.sent.pings += 1;
                self.is_stirred = true;
            }
        }
        Ok(())
    }

    fn silent_at(&self) -> Time {
        let limits = &self.settings.limits;
        self.heard.after_millis(match self.http {
            Http::Greeting(_) => limits.hello_timeout_ms.into(),
            _ => limits.liveness_timeout_ms.into(),
        })
    }

    fn next_deadline(&self) -> Option<Time> {
        let limits = &self.settings.limits;
        let quiet = self.heard.max(self.pinged);
        let ping = quiet.after_millis(limits.ping_interval_ms.into());
        let farewell = self.farewell_by.filter(|by| *by > self.now);
        let all = [
            Some(self.silent_at()),
            Some(ping),
            self.deadlines.next(),
            farewell,
        ];
        all.into_iter().flatten().min()
    }
}
