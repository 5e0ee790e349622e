//! A server connection: drives `h2` from memory buffers, and finishes, cancels and aborts calls.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use h2::Reason as Http2Reason;
use h2::server::{self, Handshake};
use ztransport_proto::deadlines::Deadlines;
use ztransport_proto::error::{Error, Reason};
use ztransport_proto::event::{Event, Payload};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::hello::{Hello, Settings};
use ztransport_proto::statistics::Statistics;
use ztransport_proto::time::Time;

use crate::call::{Backlog, Call, Stage};
use crate::counters::Method;
use crate::frames::FrameScanner;
use crate::guard::Guard;
use crate::limits::{DATA_OVERHEAD_BYTES_MAX, DEADLINE_SLACK_MS, calls_max};
use crate::names::Names;
use crate::pipe::{Pipe, Woken};
use crate::policy::Policy;
use crate::request::{Memory, ReceiveError};
use crate::server::Server;
use crate::status::{CANCELLED, DEADLINE_EXCEEDED, OK, RESOURCE_EXHAUSTED, Status};

/// The phase of the HTTP/2 connection.
pub(crate) enum Http {
    /// The client's preface has not arrived.
    Handshake(Handshake<Pipe, Bytes>),
    Open(server::Connection<Pipe, Bytes>),
    /// The HTTP/2 connection has ended, but output that `h2` has already written may still be sent.
    Closed,
}

/// The server side of one gRPC connection.
pub(crate) struct Connection {
    pub(crate) server: Arc<Server>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) policy: Policy,
    pub(crate) hello: Hello,
    pub(crate) now: Time,
    pub(crate) http: Http,
    pub(crate) pipe: Pipe,
    /// The output returned by `poll_output` and not yet consumed.
    pub(crate) pending_output: BytesMut,
    /// Whether `h2` may have something new to write.
    pub(crate) is_dirty: bool,
    pub(crate) calls: BTreeMap<u32, Box<Call>>,
    /// The stream ids of the calls that arrived with the last input. Most are replied to at once,
    /// so only those still open at the next input or timeout get a waker.
    pub(crate) new_calls: Vec<u32>,
    pub(crate) woken: Arc<Woken>,
    /// Unary calls that wait for their handler to start, by stream id and so oldest first.
    pub(crate) queued_requests: BTreeSet<u32>,
    pub(crate) queued_streams: BTreeSet<u32>,
    pub(crate) streams_running: u32,
    /// Calls whose response headers are sent with the next output, ahead of any message.
    pub(crate) headers_due: Vec<u32>,
    pub(crate) memory: Memory,
    pub(crate) backlog: Backlog,
    /// Response bytes that have flow-control credit, and wait in `h2` for the socket.
    pub(crate) unwritten: usize,
    /// Whether `h2` may hold input that has not become events yet, for example because the last
    /// batch of events was full.
    pub(crate) has_more_work: bool,
    pub(crate) names: Names,
    pub(crate) deadlines: Deadlines,
    /// Events that arose outside the method `drive`, whose next call delivers them.
    pub(crate) pending_events: Vec<Event>,
    /// Ended calls not yet added to the counters: method, status code and start time.
    finished: Vec<(Method, u8, Time)>,
    pub(crate) frames: FrameScanner,
    pub(crate) guard: Guard,
    pub(crate) statistics: Statistics,
    /// Whether a graceful shutdown has started.
    pub(crate) is_going_away: bool,
    /// The time at which that shutdown stops waiting for the client to acknowledge GOAWAY; `None`
    /// until the frame is sent.
    pub(crate) goaway_until: Option<Time>,
    pub(crate) has_ended: bool,
}

impl Connection {
    pub(crate) fn new(server: Arc<Server>, settings: Arc<Settings>, now: Time) -> Self {
        let (pipe, limits) = (Pipe::default(), &settings.limits);
        let (memory, guard) = (Memory::new(limits), Guard::new(limits, now));
        let announced = match limits.grpc_calls_max {
            0 => calls_max(limits),
            own => own,
        };
        let policy = server.policy();
        let handshake = server::Builder::new()
            .max_concurrent_streams(announced)
            .max_pending_accept_reset_streams(Guard::burst(limits) as usize)
            .max_header_list_size(policy.header_list_bytes_max())
            .initial_window_size(memory.windows.stream)
            .initial_connection_window_size(memory.windows.connection)
            .data_frame_budget(DATA_OVERHEAD_BYTES_MAX)
            .handshake(pipe.clone());
        Self {
            server,
            policy,
            hello: Hello::initial(),
            now,
            http: Http::Handshake(handshake),
            pipe,
            pending_output: BytesMut::new(),
            is_dirty: true,
            calls: BTreeMap::new(),
            new_calls: Vec::new(),
            woken: Arc::default(),
            queued_requests: BTreeSet::new(),
            queued_streams: BTreeSet::new(),
            streams_running: 0,
            headers_due: Vec::new(),
            memory,
            backlog: Backlog::default(),
            unwritten: 0,
            has_more_work: false,
            names: Names::default(),
            deadlines: Deadlines::default(),
            pending_events: Vec::new(),
            finished: Vec::new(),
            frames: FrameScanner::new(),
            guard,
            statistics: Statistics::default(),
            is_going_away: false,
            goaway_until: None,
            has_ended: false,
            settings,
        }
    }

    /// Lets `h2` process its input, and turns the result into events.
    pub(crate) fn drive(&mut self, events: &mut Vec<Event>, max: usize) -> Result<(), Error> {
        self.handshake(events)?;
        events.append(&mut self.pending_events);
        loop {
            self.accept(events, max)?;
            let woken = self.woken.take();
            if woken.is_empty() && self.memory.admission.grantable().is_none() {
                break;
            }
            for id in woken {
                self.poll_call(id, events);
            }
            self.admit_waiting(events);
        }
        self.resize_windows();
        self.flush_counters(self.now);
        Ok(())
    }

    fn handshake(&mut self, events: &mut Vec<Event>) -> Result<(), Error> {
        let Http::Handshake(handshake) = &mut self.http else {
            return Ok(());
        };
        match Pin::new(handshake).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => {}
            Poll::Ready(Ok(mut http)) => {
                self.guard.ping = http.ping_pong();
                self.http = Http::Open(http);
                events.push(Event::HandshakeComplete);
            }
            Poll::Ready(Err(error)) => {
                self.http = Http::Closed;
                return Err(connection_error(&error));
            }
        }
        Ok(())
    }

    /// Accepts and starts calls until `events` has `max` entries.
    fn accept(&mut self, events: &mut Vec<Event>, max: usize) -> Result<(), Error> {
        let context = &mut Context::from_waker(Waker::noop());
        loop {
            self.start_queued(events, max);
            self.has_more_work = events.len() >= max;
            let Http::Open(http) = &mut self.http else {
                return Ok(());
            };
            let next = match self.has_more_work {
                false => http.poll_accept(context),
                true => http.poll_closed(context).map(|end| end.err().map(Err)),
            };
            match next {
                Poll::Pending => return Ok(()),
                Poll::Ready(Some(Ok((request, respond)))) => self.begin(request, respond, events),
                Poll::Ready(Some(Err(error))) => {
                    self.http = Http::Closed;
                    return Err(connection_error(&error));
                }
                Poll::Ready(None) => self.http = Http::Closed,
            }
        }
    }

    /// Takes the bytes that `h2` has written to its in-memory socket, to send them to the client.
    pub(crate) fn take_output(&mut self) -> BytesMut {
        let mut buffers = self.pipe.buffers();
        // Unless `h2` has more to write, its output ends with a whole frame.
        if let Some(report) = self.guard.reporter.take()
            && !buffers.is_blocked
            && matches!(self.http, Http::Open(_))
        {
            buffers.output.extend_from_slice(&report);
        }
        let output = buffers.take_output();
        self.unwritten = match buffers.is_blocked {
            true => self.unwritten.saturating_sub(output.len()),
            // `h2` has written everything, so reset the count of unwritten bytes. It would
            // otherwise keep the data that `h2` discarded with cancelled calls.
            false => 0,
        };
        output
    }

    /// Registers wakers for the new calls that have not been replied to yet.
    pub(crate) fn register_new_calls(&mut self, events: &mut Vec<Event>) {
        for id in std::mem::take(&mut self.new_calls) {
            self.poll_call(id, events);
        }
    }

    /// Advances one call: detects its cancellation, receives its data and sends its response.
    pub(crate) fn poll_call(&mut self, id: u32, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let waker = call.waker(id, &self.woken);
        let context = &mut Context::from_waker(&waker);
        if call.response.poll_cancelled(context).is_ready() {
            return self.cancel(id, events);
        }
        call.has_been_polled = true;
        self.receive(id, &waker, events);
        self.send(id, &waker, events);
    }

    /// Receives a call's request data from `h2`, and delivers the complete messages.
    pub(crate) fn receive(&mut self, id: u32, waker: &Waker, events: &mut Vec<Event>) {
        let call = self.calls.get_mut(&id);
        let Some(call) = call.filter(|call| call.stage != Stage::Abandoned) else {
            return;
        };
        let context = &mut Context::from_waker(waker);
        match call.request.receive(context, &mut self.memory) {
            Ok(()) => self.advance(id, events),
            Err(ReceiveError::Cancelled) => self.cancel(id, events),
            Err(ReceiveError::Invalid(status)) => self.abort(id, &status, events),
        }
    }

    /// Sends as much of a response as flow control allows, and removes the call once it is
    /// complete.
    pub(crate) fn send(&mut self, id: u32, waker: &Waker, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        self.is_dirty = true;
        let before = call.response.waiting_bytes();
        let sent = call.response.poll_sent(&mut Context::from_waker(waker));
        let (waiting, backlog) = (call.response.waiting_bytes(), call.current_backlog());
        self.unwritten += before - waiting;
        self.backlog.update(&mut call.backlog, backlog);
        if sent.is_ready() && call.stage == Stage::Finishing {
            self.remove(id);
        } else if waiting == 0 && std::mem::take(&mut call.is_blocked) {
            events.push(Event::StreamCredit { id: id.into() });
        }
    }

    /// Sends the response data that a handler has just produced, like [`send`](Self::send). A waker
    /// is created only if bytes must wait for flow-control credit, which is rare.
    pub(crate) fn send_now(&mut self, id: u32) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let waker = match call.response.waiting_bytes() {
            0 => Waker::noop().clone(),
            _ => call.waker(id, &self.woken),
        };
        self.send(id, &waker, &mut Vec::new());
    }

    /// The size above which trailers certainly exceed the client's limit on headers: 4/3 of it, as
    /// some clients count binary values without their base64 overhead. Such trailers are not sent,
    /// because grpc-java would close the connection with all its calls.
    pub(crate) fn trailer_bytes_max(&self) -> usize {
        let announced = self.frames.header_list_bytes_max;
        announced.map_or(usize::MAX, |max| (max as usize / 3).saturating_mul(4))
    }

    /// Ends a running call with the handler's status, which follows its queued messages.
    pub(crate) fn finish(&mut self, id: u32, status: &Status) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        self.streams_running -= u32::from(call.is_stream);
        call.stage = Stage::Finishing;
        call.request.close(&mut self.memory);
        let replaced = call.response.finish(status);
        if let Some(method) = call.method.take() {
            let started_at = call.started_at;
            self.count(method, replaced.as_ref().unwrap_or(status), started_at);
        }
        self.send_now(id);
    }

    pub(crate) fn remove(&mut self, id: u32) {
        let Some(mut call) = self.calls.remove(&id) else {
            return;
        };
        self.is_dirty = true;
        self.backlog.update(&mut call.backlog, Backlog::default());
        call.request.close(&mut self.memory);
        match (call.stage, call.is_stream) {
            (Stage::Queued, true) => _ = self.queued_streams.remove(&id),
            (Stage::Queued, false) => _ = self.queued_requests.remove(&id),
            (Stage::Running, true) => self.streams_running -= 1,
            _ => {}
        }
    }

    /// Handles the client's cancellation of a call.
    fn cancel(&mut self, id: u32, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        if let Some(method) = call.method.take() {
            let soon = self.now.after_millis(DEADLINE_SLACK_MS);
            let is_timeout = call.deadline.is_some_and(|deadline| deadline <= soon);
            let code = if is_timeout {
                DEADLINE_EXCEEDED
            } else {
                CANCELLED
            };
            self.finished.push((method, code, call.started_at));
            self.statistics.received.cancels += 1;
            self.guard.cancelled += u64::from(call.has_been_polled);
        }
        let text = "the client has cancelled the call";
        self.abandon(id, FaultCode::Cancelled, text, events);
    }

    /// Fails a call with `status` on the server's own initiative, and cancels its handler.
    pub(crate) fn abort(&mut self, id: u32, status: &Status, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        if call.stage == Stage::Abandoned {
            return;
        }
        self.is_dirty = true;
        call.response.abort(status);
        if let Some(method) = call.method.take() {
            let started_at = call.started_at;
            self.count(method, status, started_at);
        }
        let code = match status.code {
            DEADLINE_EXCEEDED => FaultCode::DeadlineExceeded,
            RESOURCE_EXHAUSTED => FaultCode::Limit,
            _ => FaultCode::Protocol,
        };
        self.abandon(id, code, &status.text, events);
    }

    /// Cancels a call's handler, or removes the call if no handler is running. A unary call counts
    /// against the limits on concurrent calls and memory until its handler has ended.
    fn abandon(&mut self, id: u32, code: FaultCode, text: &str, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        match (call.stage, call.is_stream) {
            (Stage::Abandoned, _) => {}
            (Stage::Running, false) => {
                call.stage = Stage::Abandoned;
                events.push(Event::Cancelled { id: id.into() });
            }
            (Stage::Running, true) => {
                let text = Payload::Whole(text.as_bytes().to_vec().into());
                self.remove(id);
                let id = id.into();
                // `StreamReset` ends the stream, and `Cancelled` also stops its handler, as for a
                // unary call.
                events.push(Event::StreamReset {
                    id,
                    code,
                    retry: Retry::Unknown,
                    text,
                });
                events.push(Event::Cancelled { id });
            }
            _ => self.remove(id),
        }
    }

    /// Discards unread input, and ends the connection with a GOAWAY that fails all its calls.
    pub(crate) fn end_abruptly(&mut self, reason: Http2Reason) {
        self.is_dirty = true;
        self.pipe.buffers().input.clear();
        if let Http::Open(http) = &mut self.http {
            http.abrupt_shutdown(reason);
        }
    }

    /// Records a sent status for the statistics and the per-method counters.
    pub(crate) fn count(&mut self, method: Method, status: &Status, started_at: Time) {
        if status.code != OK {
            self.statistics.sent.faults.add(status.text.len());
        }
        self.finished.push((method, status.code, started_at));
    }

    /// Adds ended calls to the server's per-method counters. A handler's reply comes without the
    /// current time, so latency is measured up to `now`, when the output is collected.
    pub(crate) fn flush_counters(&mut self, now: Time) {
        if self.finished.is_empty() {
            return;
        }
        let mut counters = self.server.counters();
        for (method, code, started_at) in self.finished.drain(..) {
            counters.record(method, code, now.saturating_since(started_at) / 1_000);
        }
    }
}

impl Drop for Connection {
    /// Calls that end with their connection count as cancelled.
    fn drop(&mut self) {
        for call in self.calls.values_mut() {
            let lost = call.method.take();
            (self.finished).extend(lost.map(|method| (method, CANCELLED, call.started_at)));
        }
        self.flush_counters(self.now);
    }
}

fn connection_error(error: &h2::Error) -> Error {
    let reason = match error.reason() {
        _ if error.is_io() => Reason::Truncated,
        Some(Http2Reason::ENHANCE_YOUR_CALM) => Reason::Flood,
        Some(_) if error.is_remote() => Reason::PeerFault,
        _ => Reason::BadFrame,
    };
    Error::new(reason, format!("HTTP/2 ended: {error}"))
}
