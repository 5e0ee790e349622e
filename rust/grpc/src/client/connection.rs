//! A client connection: drives `h2` from memory buffers, and starts, expires and cancels calls.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use h2::client::{self, Builder, SendRequest};
use http::Uri;
use ztransport_proto::deadlines::Deadlines;
use ztransport_proto::error::{Error, Reason};
use ztransport_proto::event::{Event, Payload, SendError};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::hello::{Hello, Settings};
use ztransport_proto::limits::Limits;
use ztransport_proto::statistics::Statistics;
use ztransport_proto::time::Time;

use super::call::{Call, ReceiveContext};
use super::frames::ServerFrames;
use super::headers;
use super::liveness::Liveness;
use super::outcome::Fault;
use super::response::Response;
use super::retry::RefusalBackoff;
use super::target::Target;
use super::turns::Turns;
use super::upload::{Data, Upload};
use crate::content_type;
use crate::frames::PREFACE;
use crate::limits::{
    CLIENT_CALLS_RESET_MAX, CLIENT_WINDOW_BYTES_MIN, RESPONSE_HEADER_LIST_BYTES_MAX,
    UNARY_WINDOW_BYTES, WINDOW_BYTES_MAX,
};
use crate::names::Names;
use crate::pipe::{Pipe, Woken};
use crate::progress::REPORT_SETTING;

/// The client side of one gRPC connection.
pub(super) struct Connection {
    pub(super) target: Target,
    pub(super) settings: Arc<Settings>,
    pub(super) hello: Hello,
    /// The `h2` connection; `None` once HTTP/2 has ended. Output left in `pipe` may still be sent.
    pub(super) http: Option<client::Connection<Pipe, Data>>,
    sender: SendRequest<Data>,
    pub(super) pipe: Pipe,
    /// The output returned by `poll_output` and not yet consumed.
    pub(super) pending_output: BytesMut,
    /// Whether `h2` may have something new to write.
    pub(super) is_dirty: bool,
    pub(super) server: ServerFrames,
    pub(super) is_established: bool,
    /// Whether the server has sent GOAWAY, or the stream ids are used up.
    pub(super) is_going_away: bool,
    /// The error that ended the HTTP/2 connection, kept until the method `drive` returns it.
    pub(super) error: Option<Error>,
    pub(super) calls: BTreeMap<u32, Box<Call>>,
    /// The number of unary calls in `calls`.
    pub(super) requests: usize,
    /// The highest stream id that may have been written to the socket. Calls with higher ids never
    /// reached the server, so they are safe to retry.
    pub(super) last_written: u32,
    /// Whether a call was refused at a concurrency limit, so that its caller waits for an event.
    is_blocked: bool,
    pub(super) woken: Arc<Woken>,
    pub(super) deadlines: Deadlines,
    /// Events that arose outside the method `drive`, whose next call delivers them.
    pub(super) pending_events: Vec<Event>,
    pub(super) names: Names,
    /// The request URI for each subject number, at index number - 1; `None` if the name is not a
    /// valid path.
    pub(super) uris: Vec<Option<Uri>>,
    pub(super) window_bytes: u32,
    pub(super) liveness: Liveness,
    pub(super) backoff: RefusalBackoff,
    pub(super) turns: Turns,
    pub(super) statistics: Statistics,
}

impl Connection {
    pub(super) fn new(target: Target, settings: Arc<Settings>, now: Time) -> Self {
        let (pipe, window_bytes) = (Pipe::default(), window_bytes(&settings.limits));
        let handshake = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(0)
            .initial_window_size(window_bytes)
            .initial_connection_window_size(WINDOW_BYTES_MAX as u32)
            .max_header_list_size(RESPONSE_HEADER_LIST_BYTES_MAX)
            // Turn off `h2`'s limit on buffered DATA frames, which would end the whole connection
            // because of one slow reader. Flow control already bounds those frames.
            .data_frame_budget(usize::MAX / 2)
            .max_concurrent_reset_streams(CLIENT_CALLS_RESET_MAX)
            // Turn off `h2`'s limit on stream errors. It counts each response that races with our
            // cancellation as one, but such races are normal for a proxy.
            .max_local_error_reset_streams(None)
            .handshake(pipe.clone());
        let Poll::Ready(Ok((sender, http))) = pin!(handshake).poll(&mut noop_context()) else {
            unreachable!("an empty pipe takes the preface");
        };
        let mut connection = Self {
            target,
            hello: Hello::initial(),
            http: Some(http),
            sender,
            pipe,
            pending_output: BytesMut::new(),
            is_dirty: true,
            server: ServerFrames::default(),
            is_established: false,
            is_going_away: false,
            error: None,
            calls: BTreeMap::new(),
            requests: 0,
            last_written: 0,
            is_blocked: false,
            woken: Arc::default(),
            deadlines: Deadlines::default(),
            pending_events: Vec::new(),
            names: Names::default(),
            uris: Vec::new(),
            window_bytes,
            liveness: Liveness::new(now),
            backoff: RefusalBackoff::default(),
            turns: Turns::default(),
            statistics: Statistics::default(),
            settings,
        };
        connection.ask_for_reports();
        connection
    }

    /// Adds an entry to the first SETTINGS frame, for which `h2` has no method.
    fn ask_for_reports(&mut self) {
        self.poll_http();
        let output = &mut self.pipe.buffers().output;
        // The frame follows the preface. It has 9 bytes of header, and its length fits the third.
        let length_at = PREFACE.len() + 2;
        let rest = output.split_off(PREFACE.len() + 9 + usize::from(output[length_at]));
        output[length_at] += REPORT_SETTING.len() as u8;
        output.extend_from_slice(&REPORT_SETTING);
        output.extend_from_slice(&rest);
    }

    /// Lets `h2` read its input and write its output. No waker is needed, because this method is
    /// called again whenever there is new input or output.
    pub(super) fn poll_http(&mut self) {
        self.is_dirty = false;
        let Some(http) = &mut self.http else { return };
        let polled = Pin::new(http).poll(&mut noop_context());
        // Detect that no new call can start: the server has sent GOAWAY, or the stream ids are used
        // up, which `h2` reports as an error without a reason code.
        if let Poll::Ready(Err(error)) = self.sender.poll_ready(&mut noop_context())
            && (error.is_remote() || error.reason().is_none() && !error.is_io())
            && !std::mem::replace(&mut self.is_going_away, true)
        {
            let (code, text) = (FaultCode::ShuttingDown, Payload::EMPTY);
            self.pending_events.push(Event::GoAway { code, text });
        }
        if let Poll::Ready(result) = polled {
            self.error = result.err().map(|error| self.connection_error(&error));
            self.http = None;
        }
    }

    fn connection_error(&self, error: &h2::Error) -> Error {
        match self.server.goaway().filter(|_| error.is_remote()) {
            Some(goaway) if goaway.is_planned => Error::new(Reason::ShuttingDown, goaway.cause),
            Some(goaway) => Error::new(Reason::PeerFault, goaway.cause),
            None => Error::new(Reason::NotGrpc, format!("HTTP/2 ended: {error}")),
        }
    }

    /// Emits the events for the handshake, expired deadlines and received responses.
    pub(super) fn drive(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error> {
        if !self.is_established && self.server.has_arrived && self.error.is_none() {
            if self.is_going_away {
                let cause = self.server.goaway().unwrap_or_default().cause;
                let detail = format!("it accepts no calls: {cause}");
                return Err(Error::new(Reason::ShuttingDown, detail));
            }
            self.is_established = true;
            events.push(Event::HandshakeComplete);
        }
        events.append(&mut self.pending_events);
        // Expire calls before reading their responses. Otherwise the server's own reaction to a
        // passed deadline, such as a reset, could be reported instead of the timeout.
        while let Some(id) = self.deadlines.pop_due(now) {
            self.expire(id as u32, events);
        }
        for id in self.woken.take() {
            self.receive(now, id, events);
        }
        self.backoff.paused_until.take_if(|until| *until <= now);
        self.turns.expire(now);
        self.notify_capacity();
        events.append(&mut self.pending_events);
        if self.error.is_some() && self.is_awaiting_readers() {
            return Ok(());
        }
        self.error.take().map_or(Ok(()), Err)
    }

    /// Whether HTTP/2 has ended after a GOAWAY, and only streams are left whose messages have
    /// arrived but are not decompressed yet. The connection must outlive the server's close for them.
    pub(super) fn is_awaiting_readers(&self) -> bool {
        let (window_bytes, limits) = (self.window_bytes as usize, &self.settings.limits);
        self.http.is_none()
            && self.is_going_away
            && !self.calls.is_empty()
            && (self.calls.values())
                .all(|call| call.is_paused(window_bytes, limits.message_bytes_max))
    }

    fn receive(&mut self, now: Time, id: u32, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let window_bytes = self.window_bytes as usize;
        let has_ended = call.receive(&mut ReceiveContext {
            message_bytes_max: self.settings.limits.message_bytes_max,
            window_bytes,
            now,
            server: &self.server,
            backoff: &mut self.backoff,
            events,
            traffic: &mut self.statistics.received,
        });
        match has_ended {
            true => drop(self.remove(id)),
            false => self.is_dirty |= call.credit(window_bytes),
        }
    }

    fn expire(&mut self, id: u32, events: &mut Vec<Event>) {
        let Some(mut call) = self.cancel_call(id) else {
            return;
        };
        self.statistics.expired += 1;
        let text = "the call's deadline has passed";
        let fault = Fault::new(FaultCode::DeadlineExceeded, Retry::Unknown, text);
        match call.token {
            Some(token) => events.push(Event::Expired { token }),
            None => call.fail(None, fault, events),
        }
    }

    /// Whether a new unary call (`is_request`) or stream is within our limits and the server's
    /// SETTINGS_MAX_CONCURRENT_STREAMS.
    pub(super) fn has_slot(&self, is_request: bool) -> bool {
        let limits = &self.settings.limits;
        let (own, own_max) = match is_request {
            true => (self.requests, limits.request_window_count),
            false => (self.calls.len() - self.requests, limits.streams_max),
        };
        own < own_max as usize
            && self.backoff.paused_until.is_none()
            && self.calls.len() < self.sender.current_max_send_streams()
    }

    /// Whether a call has a slot, and it is the turn of its kind.
    fn may_start(&mut self, now: Time, is_request: bool) -> bool {
        let free = (self.sender.current_max_send_streams()).saturating_sub(self.calls.len());
        self.turns.is_stream_waiting |= !is_request && free == 0;
        self.has_slot(is_request) && !(is_request && free == 1 && self.turns.hold_last_slot(now))
    }

    /// Wakes blocked callers if a call can start now, or if they must move to another connection.
    fn notify_capacity(&mut self) {
        if self.is_blocked && (self.is_going_away || self.has_slot(true) || self.has_slot(false)) {
            self.is_blocked = false;
            (self.pending_events)
                .extend([Event::RequestCredit, Event::SubjectCredit { subject: 0 }]);
        }
    }

    /// Opens an HTTP/2 stream for a call and queues its headers. `token` identifies a unary call in
    /// later events, and is `None` for a streaming call.
    pub(super) fn start(
        &mut self,
        now: Time,
        subject: u16,
        deadline: Option<Time>,
        metadata: &[u8],
        token: Option<u64>,
    ) -> Result<(u64, &mut Call), SendError> {
        if self.is_going_away || self.http.is_none() {
            return Err(SendError::GoingAway);
        }
        if !self.may_start(now, token.is_some()) {
            self.is_blocked = true;
            return Err(SendError::WouldBlock);
        }
        let request = self.request_head(now, subject, deadline, metadata)?;
        let has_codec = content_type::with_codec(request.headers()).is_some();
        // Send through a clone of `h2`'s `SendRequest`. The original would block this call while
        // its previous one waits for the place of a stream that was just reset. The clone skips
        // that check, and `has_slot` already limits concurrent calls.
        let started = self.sender.clone().send_request(request, false);
        self.is_dirty = true;
        let (future, request) = started.map_err(|_| SendError::GoingAway)?;
        let id = request.stream_id().as_u32();
        let response = Response::Awaited { future, has_codec };
        let mut call = Box::new(Call::new(response, request, self.woken.waker(id)));
        (call.token, call.deadline) = (token, deadline);
        call.upload = token.is_none().then(Box::<Upload>::default);
        call.watch();
        self.backoff.has_reached_limit |=
            self.calls.len() + 1 >= self.sender.current_max_send_streams();
        self.requests += usize::from(token.is_some());
        self.turns.record_start(token.is_some());
        self.liveness.called(now);
        if let Some(deadline) = deadline {
            let calls = &self.calls;
            let is_live = |id| calls.contains_key(&(id as u32));
            (self.deadlines).push(deadline, id.into(), calls.len(), is_live);
        }
        Ok((id.into(), self.calls.entry(id).or_insert(call)))
    }

    fn request_head(
        &self,
        now: Time,
        subject: u16,
        deadline: Option<Time>,
        metadata: &[u8],
    ) -> Result<http::Request<()>, SendError> {
        let uri = self.uris.get(usize::from(subject).wrapping_sub(1));
        let uri = uri.cloned().flatten().ok_or(SendError::Unknown)?;
        let timeout = deadline.map(|deadline| deadline.saturating_since(now));
        let request = headers::request(uri, metadata, timeout)?;
        // Refuse headers beyond the server's advertised limit here, because some servers would
        // close the whole connection for them.
        match self.server.header_list_bytes_max {
            Some(max) if headers::request_bytes(&request) > max as usize => {
                Err(SendError::Limit("SETTINGS_MAX_HEADER_LIST_SIZE"))
            }
            _ => Ok(request),
        }
    }

    fn remove(&mut self, id: u32) -> Option<Box<Call>> {
        let call = self.calls.remove(&id)?;
        self.requests -= usize::from(call.token.is_some());
        // Removing a call may give `h2` something to write, such as RST_STREAM or flow-control
        // credit, or let it close the connection.
        self.is_dirty = true;
        Some(call)
    }

    /// Cancels a call with RST_STREAM and returns it, without emitting an event for it.
    pub(super) fn cancel_call(&mut self, id: u32) -> Option<Box<Call>> {
        let mut call = self.remove(id)?;
        call.reset();
        self.statistics.sent.cancels += 1;
        self.notify_capacity();
        Some(call)
    }

    /// Handles the server's closing of the connection. Calls that were never written to the socket
    /// fail as safe to retry.
    pub(super) fn close(&mut self, events: &mut Vec<Event>) {
        self.http = None;
        self.pipe.buffers().output.clear();
        for (_, mut call) in self.calls.split_off(&(self.last_written + 1)) {
            self.requests -= usize::from(call.token.is_some());
            let text = "the server closed the connection before the call was sent";
            let fault = Fault::new(FaultCode::Unavailable, Retry::NotStarted, text);
            call.fail(None, fault, events);
        }
    }
}

/// The receive window of each call. The windows of all streams together fit in the connection
/// window, so unread streams cannot block other calls.
fn window_bytes(limits: &Limits) -> u32 {
    let share = (WINDOW_BYTES_MAX - UNARY_WINDOW_BYTES) / u64::from(limits.streams_max.max(1));
    (share as u32)
        .max(CLIENT_WINDOW_BYTES_MIN)
        .min(limits.grpc_stream_window_bytes)
}

fn noop_context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}
