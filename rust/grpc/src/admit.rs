//! Takes a new call from its HEADERS frame to its handler: routing, admission and queueing.

use std::task::Waker;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use ztransport_proto::event::{Event, Payload};
use ztransport_proto::limits::SUBJECT_NAME_BYTES_MAX;
use ztransport_proto::time::Time;

use crate::call::{Call, Check, Stage};
use crate::connection::{Connection, Http, calls_max};
use crate::counters::Method;
use crate::limits::{BUSY_STALLS_MAX, REROUTE_INTERVAL_MS};
use crate::message::Reader;
use crate::metadata;
use crate::policy::Policy;
use crate::request::Request;
use crate::response::{self, GRPC_ENCODING, Response};
use crate::server::{Kind, Route};
use crate::status::{
    ABORTED, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, Status, UNAVAILABLE, UNIMPLEMENTED,
};

/// The health check method. It bypasses the queue: its responses are tiny, so it need not wait for
/// a client that reads other responses slowly.
const HEALTH_CHECK: &str = "grpc.health.v1.Health/Check";

const EXHAUSTED: &str = "too many calls wait on this connection: send fewer at once, or raise the \
    server's connection_bytes_max";

impl Connection {
    /// Creates a call from its request headers, or refuses it.
    pub(crate) fn begin(
        &mut self,
        request: http::Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
        events: &mut Vec<Event>,
    ) {
        self.is_dirty = true;
        self.guard.idle_since = None;
        let ((head, body), id) = (request.into_parts(), respond.stream_id().as_u32());
        let has_fragment = self.frames.take_fragment(id);
        if let Err(status) = check_http(&head) {
            return match head.method == http::Method::HEAD {
                true => response::refuse_http(&mut respond, status),
                false => refuse_with_remedy(&mut respond, status),
            };
        }
        let name = method_of(&head).filter(|_| !has_fragment);
        let method = Method {
            name: name.unwrap_or_default().into(),
            is_registered: false,
        };
        // Cancelled calls count until their handlers have ended.
        if self.calls.len() >= calls_max(&self.settings.limits) as usize {
            self.count(method, &Status::new(UNAVAILABLE, ""), self.now);
            return response::refuse_unstarted(&mut respond);
        }
        let mut response = Response::new(respond, &head.headers, &self.policy);
        let (reader, deadline) = match read_head(&head, name, &self.policy, self.now) {
            Ok(read) => read,
            Err(status) => {
                response.abort(&status);
                return self.count(method, &status, self.now);
            }
        };
        let request = Request::new(body, reader, &mut self.memory);
        let mut call = Box::new(Call::new(method, request, response, self.now));
        (call.deadline, call.metadata) = (deadline, metadata::read(&head.headers));
        self.calls.insert(id, call);
        self.new_calls.push(id);
        self.route(id, events);
        self.receive(id, Waker::noop(), events);
        if let Some(deadline) = deadline {
            self.schedule(id, deadline);
        }
    }

    fn route(&mut self, id: u32, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let route = self.server.route(call.name(), self.now);
        if let Some(method) = &mut call.method {
            method.is_registered = matches!(route, Route::Exact(_));
        }
        match route {
            Route::Exact(Kind::Unary) | Route::Prefix(Kind::Unary) => call.stage = Stage::Arriving,
            Route::Exact(Kind::Stream) | Route::Prefix(Kind::Stream) => {
                (call.stage, call.is_stream) = (Stage::Queued, true);
                self.queued_streams.insert(id);
            }
            Route::Later => self.schedule_check(id, REROUTE_INTERVAL_MS),
            Route::Unimplemented => {
                let text = format!("no handler for {}", call.name());
                self.abort(id, &Status::new(UNIMPLEMENTED, text), events);
            }
        }
    }

    /// Delivers a call's received messages as far as possible, and returns flow-control credit to
    /// the client.
    pub(crate) fn advance(&mut self, id: u32, events: &mut Vec<Event>) {
        if let Err(status) = self.deliver(id, events) {
            return self.abort(id, &status, events);
        }
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        self.is_dirty |= call.request.credit(&mut self.memory);
        let is_waiting = call.is_unstarted() && call.request.is_buffering();
        if is_waiting && self.memory.windows.is_exhausted() {
            self.abort(id, &Status::new(RESOURCE_EXHAUSTED, EXHAUSTED), events);
        } else if call.stage == Stage::Arriving || call.request.is_arriving() {
            self.schedule_check(id, self.settings.limits.assembly_grace_ms.into());
        }
    }

    fn deliver(&mut self, id: u32, events: &mut Vec<Event>) -> Result<(), Status> {
        let Some(call) = self.calls.get_mut(&id) else {
            return Ok(());
        };
        if call.stage == Stage::Arriving {
            if let Some(message) = call.request.only_message(id, &mut self.memory)? {
                (call.stage, call.message) = (Stage::Queued, message);
                match call.name() == HEALTH_CHECK {
                    true => self.start(id, events),
                    false => _ = self.queued_requests.insert(id),
                }
            }
        } else if call.is_running() && call.is_stream && !call.is_end_delivered {
            while let Some(message) = call.request.next_message(id, &mut self.memory)? {
                self.statistics.received.streams.add(message.len());
                let (id, payload) = (id.into(), Payload::Whole(message.into()));
                events.push(Event::StreamData { id, payload });
            }
            if call.request.is_drained() {
                call.is_end_delivered = true;
                events.push(Event::StreamEnd { id: id.into() });
            }
        }
        Ok(())
    }

    /// Resumes the calls whose queued memory reservations fit now.
    pub(crate) fn admit_waiting(&mut self, events: &mut Vec<Event>) {
        while let Some((id, reservation)) = self.memory.admission.grant() {
            let Some(call) = self.calls.get_mut(&id) else {
                self.memory.admission.release(Some(reservation));
                continue;
            };
            call.request.grant(reservation);
            // Restart the stall check: time in the admission queue is not the client's fault.
            call.check = None;
            self.advance(id, events);
        }
    }

    /// The oldest queued call that may start.
    ///
    /// This is the backpressure on responses: no call starts while more than half of
    /// `connection_bytes_max` waits for the client to read it. Output of running streams counts
    /// only against new streams.
    pub(crate) fn startable(&self) -> Option<u32> {
        let limits = &self.settings.limits;
        let unread_max = limits.connection_bytes_max / 2;
        let unread = (self.backlog.finished + self.unwritten) as u64;
        let request = self
            .queued_requests
            .first()
            .filter(|_| unread <= unread_max);
        let stream = self.queued_streams.first().filter(|_| {
            unread + self.backlog.running as u64 <= unread_max
                && self.streams_running < limits.streams_max
        });
        request.into_iter().chain(stream).min().copied()
    }

    pub(crate) fn start_queued(&mut self, events: &mut Vec<Event>, max: usize) {
        while let Some(id) = self.startable().filter(|_| events.len() < max) {
            if !self.queued_requests.remove(&id) {
                self.queued_streams.remove(&id);
            }
            self.start(id, events);
        }
    }

    /// Starts a call's handler by emitting its `Request` or `StreamOpened` event.
    fn start(&mut self, id: u32, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let (subject, is_new) = self.names.number(call.name());
        if is_new {
            events.push(Event::SubjectAnnounced { subject });
        }
        call.stage = Stage::Running;
        let (deadline, metadata) = (call.deadline, call.metadata.take());
        if call.is_stream {
            self.streams_running += 1;
            events.push(Event::StreamOpened {
                id: id.into(),
                subject,
                deadline,
                metadata,
                payload: Payload::EMPTY,
            });
            return self.advance(id, events);
        }
        let message = std::mem::take(&mut call.message);
        self.statistics.received.requests.add(message.len());
        events.push(Event::Request {
            id: id.into(),
            subject,
            deadline,
            metadata,
            payload: Payload::Whole(message.into()),
        });
    }

    /// Updates the stream and connection receive windows to match the memory in use.
    pub(crate) fn resize_windows(&mut self) {
        let (Http::Open(http), windows) = (&mut self.http, &mut self.memory.windows) else {
            return;
        };
        let stream = windows.stream_target();
        // This fails while the client has not acknowledged the last SETTINGS.
        if stream != windows.stream && http.set_initial_window_size(stream).is_ok() {
            (windows.stream, self.is_dirty) = (stream, true);
        }
        let connection = windows.connection_target();
        // Until the smaller stream window applies, more credit would only go to queued calls.
        let may_grow = windows.stream <= stream;
        if connection < windows.connection || connection > windows.connection && may_grow {
            http.set_target_window_size(connection);
            (windows.connection, self.is_dirty) = (connection, true);
        }
    }

    fn schedule(&mut self, id: u32, at: Time) {
        let calls = &self.calls;
        let is_live = |id| calls.contains_key(&(id as u32));
        self.deadlines.push(at, id.into(), 2 * calls.len(), is_live);
    }

    /// Schedules a check of the call's route or progress, unless one is pending.
    fn schedule_check(&mut self, id: u32, millis: u64) {
        if let Some(call) = self.calls.get_mut(&id).filter(|call| call.check.is_none()) {
            let at = self.now.after_millis(millis);
            call.check = Some(Check {
                at,
                call_bytes: call.request.received,
                connection_bytes: self.statistics.received.wire_bytes,
            });
            self.schedule(id, at);
        }
    }

    /// Handles a call's timer: expires it, retries its routing, or aborts a stalled upload. Uploads
    /// are not checked if the event loop itself `was_stalled`.
    pub(crate) fn handle_call_timer(
        &mut self,
        id: u32,
        was_stalled: bool,
        events: &mut Vec<Event>,
    ) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        if call.deadline.is_some_and(|at| at <= self.now) {
            let text = match call.stage == Stage::Queued || call.request.is_queued() {
                true => {
                    "the deadline passed in the queue: see connection_bytes_max and streams_max"
                }
                // Use the wording of grpcio's client, whose own timer races with this one.
                false => "Deadline Exceeded",
            };
            let status = Status::new(DEADLINE_EXCEEDED, text);
            return self.abort(id, &status, events);
        }
        let Some(check) = call.check.take_if(|check| check.at <= self.now) else {
            return;
        };
        if call.stage == Stage::Unrouted {
            self.route(id, events);
        } else if !was_stalled && self.has_stalled(id, check) {
            let text =
                "the message of the call came too slowly: see the server's assembly_grace_ms";
            self.abort(id, &Status::new(ABORTED, text), events);
        }
        self.advance(id, events);
    }

    /// Whether a call's message has arrived below its share of the connection's minimum rate since
    /// the last check. A stream may pause inside a message while no other call waits for memory.
    fn has_stalled(&mut self, id: u32, since: Check) -> bool {
        let (Some(call), limits) = (self.calls.get_mut(&id), &self.settings.limits) else {
            return false;
        };
        let rate = u64::from(limits.assembly_bytes_per_second_min);
        let expected = rate * u64::from(limits.assembly_grace_ms) / 1_000;
        let share = expected / self.memory.windows.receiving.max(1);
        let is_expected = match call.is_stream {
            true => call.request.is_arriving() && self.memory.admission.has_waiting(),
            false => call.stage == Stage::Arriving && !call.request.is_queued(),
        };
        let is_slow = is_expected && call.request.received - since.call_bytes <= share;
        let is_busy = self.statistics.received.wire_bytes - since.connection_bytes > expected;
        call.stalls = if is_slow { call.stalls + 1 } else { 0 };
        is_slow && (!is_busy || call.stalls >= BUSY_STALLS_MAX)
    }
}

/// Refuses a non-gRPC request with an explanation in the body, which REST clients show to their
/// users.
fn refuse_with_remedy(respond: &mut SendResponse<Bytes>, status: StatusCode) {
    const REMEDY: &[u8] = b"This port serves only gRPC, not REST: switch the client to gRPC. \
        In Camunda's Java client, that is preferRestOverGrpc(false).\n";
    let mut response = http::Response::new(());
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    if let Ok(mut body) = respond.send_response(response, false) {
        let _ = body.send_data(Bytes::from_static(REMEDY), true);
    }
}

/// Checks that the request is a gRPC POST. `application/grpc-web` is rejected.
fn check_http(head: &Parts) -> Result<(), StatusCode> {
    let content = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let suffix = content.and_then(|content| content.strip_prefix(b"application/grpc"));
    match suffix {
        _ if head.method != http::Method::POST => Err(StatusCode::METHOD_NOT_ALLOWED),
        Some([] | [b'+' | b';', ..]) => Ok(()),
        _ => Err(StatusCode::UNSUPPORTED_MEDIA_TYPE),
    }
}

/// The subject of a request: its path without the leading slash. `None` if the path is not
/// canonical, or is under `zt/`, which is reserved for cluster nodes.
fn method_of(head: &Parts) -> Option<&str> {
    let method = head.uri.path().strip_prefix('/')?;
    let is_valid = (1..=SUBJECT_NAME_BYTES_MAX).contains(&method.len())
        && head.uri.query().is_none()
        && !method.starts_with('/')
        && !method.starts_with("zt/");
    is_valid.then_some(method)
}

/// Validates the gRPC request headers. Returns the call's message reader and deadline.
fn read_head(
    head: &Parts,
    method: Option<&str>,
    policy: &Policy,
    now: Time,
) -> Result<(Reader, Option<Time>), Status> {
    if method.is_none() {
        return Err(Status::new(UNIMPLEMENTED, "no method has this path"));
    }
    policy.check_metadata(&head.headers)?;
    let encoding = head.headers.get(GRPC_ENCODING).map(HeaderValue::as_bytes);
    policy.check_encoding(encoding)?;
    let reader = Reader::new(encoding)?;
    Ok((reader, metadata::deadline(&head.headers, now)?))
}
