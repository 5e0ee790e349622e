//! Takes a new call from its HEADERS frame to its handler: routing, admission and queueing.

use std::task::Waker;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use ztransport_proto::event::{Event, Payload};

use crate::call::{Call, Stage};
use crate::connection::{Connection, Http};
use crate::counters::Method;
use crate::limits::{REROUTE_INTERVAL_MS, calls_max};
use crate::metadata;
use crate::request::Request;
use crate::request_head::{check_http, method_of, read_head, refuse_with_remedy};
use crate::response::{self, Response};
use crate::server::{Kind, Route};
use crate::status::{RESOURCE_EXHAUSTED, Status, UNAVAILABLE, UNIMPLEMENTED};

/// The gRPC health check method. Its calls bypass the queue of calls waiting to start: their
/// responses are tiny, so they need not wait while the client reads other responses slowly.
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
        // Enforce the limit on concurrent calls. Cancelled calls count against it until their
        // handlers have ended.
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
        let content = self.policy.forwarded_type(&head.headers);
        (call.deadline, call.metadata) = (deadline, metadata::read(&head.headers, content));
        self.calls.insert(id, call);
        self.new_calls.push(id);
        self.route(id, events);
        self.receive(id, Waker::noop(), events);
        if let Some(deadline) = deadline {
            self.schedule(id, deadline);
        }
    }

    pub(crate) fn route(&mut self, id: u32, events: &mut Vec<Event>) {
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
            if let Some(message) = call
                .request
                .only_message(id, &self.policy, &mut self.memory)?
            {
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

    /// Resumes the calls that were waiting for memory for their next message, as far as the memory
    /// budget now allows.
    pub(crate) fn admit_waiting(&mut self, events: &mut Vec<Event>) {
        while let Some((id, reservation)) = self.memory.admission.grant() {
            let Some(call) = self.calls.get_mut(&id) else {
                self.memory.admission.release(Some(reservation));
                continue;
            };
            call.request.grant(reservation);
            // Restart the check for a stalled upload, because the time that the call waited for
            // memory is not the client's fault.
            call.check = None;
            self.advance(id, events);
        }
    }

    /// Whether more than half of `connection_bytes_max` waits for the client to read it, counting
    /// the responses of finished calls and `more` bytes.
    pub(crate) fn is_unread_limit_exceeded(&self, more: usize) -> bool {
        let unread = self.backlog.finished + self.unwritten + more;
        unread as u64 > self.settings.limits.connection_bytes_max / 2
    }

    /// The stream id of the oldest queued call whose handler may start now.
    ///
    /// This is the backpressure on responses: no call starts while the client has left too much
    /// unread. The unread output of running streams holds back only new streams, not unary calls.
    pub(crate) fn startable(&self) -> Option<u32> {
        let request = (self.queued_requests.first()).filter(|_| !self.is_unread_limit_exceeded(0));
        let stream = self.queued_streams.first().filter(|_| {
            !self.is_unread_limit_exceeded(self.backlog.running)
                && self.streams_running < self.settings.limits.streams_max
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
        // Changing the stream window fails while the client has not acknowledged our last SETTINGS
        // frame. A later call tries again.
        if stream != windows.stream && http.set_initial_window_size(stream).is_ok() {
            (windows.stream, self.is_dirty) = (stream, true);
        }
        let connection = windows.connection_target();
        // Do not grow the connection window while a reduction of the stream window is still
        // pending: the extra credit would only go to calls that are queued.
        let may_grow = windows.stream <= stream;
        if connection < windows.connection || connection > windows.connection && may_grow {
            http.set_target_window_size(connection);
            (windows.connection, self.is_dirty) = (connection, true);
        }
    }
}
