//! One connection of a client: HTTP/2 driven from memory, and the calls on it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use h2::server::{self, Handshake, SendResponse};
use h2::{PingPong, Reason as Http2Reason, RecvStream};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Method, Request, StatusCode};
use ztransport_proto::deadlines::Deadlines;
use ztransport_proto::error::{Error, Reason};
use ztransport_proto::event::{Event, Payload};
use ztransport_proto::fault::FaultCode;
use ztransport_proto::flow_control::request_slots;
use ztransport_proto::guest::{Guest, Host};
use ztransport_proto::hello::{Hello, Settings};
use ztransport_proto::limits::{Limits, SUBJECT_NAME_BYTES_MAX};
use ztransport_proto::overhead::Overhead;
use ztransport_proto::statistics::Statistics;
use ztransport_proto::time::Time;

use crate::answer::{self, Answer};
use crate::call::{Call, Came, Stage};
use crate::frames::{Frames, PREFACE};
use crate::limits::{
    DATA_OVERHEAD_BYTES_MAX, HEADER_LIST_BYTES_MAX, OVERHEAD_FRAMES_PER_MESSAGE,
    STREAM_WINDOW_BYTES, WINDOW_BYTES_MAX,
};
use crate::message::Reader;
use crate::metadata;
use crate::names::Names;
use crate::pipe::{Pipe, Woken};
use crate::status::{DEADLINE_EXCEEDED, INTERNAL, RESOURCE_EXHAUSTED, Status, UNIMPLEMENTED};

const UNPACKED_TOO_MUCH: &str =
    "the unpacked messages of the connection's calls are more than connection_bytes_max";

/// What a node's listeners know of its methods.
///
/// On the wire a unary call and a stream with one message look the same: the node has to say which
/// methods are streams.
#[derive(Debug, Default)]
pub struct Server {
    streams: Mutex<BTreeSet<String>>,
}

impl Server {
    fn streams(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From now on calls of this method are streams, or unary.
    pub fn set_stream(&self, method: &str, is_stream: bool) {
        match is_stream {
            true => self.streams().insert(method.to_owned()),
            false => self.streams().remove(method),
        };
    }
}

impl Host for Server {
    fn preface(&self) -> &'static [u8] {
        PREFACE
    }

    fn accept(self: Arc<Self>, settings: Arc<Settings>, now: Time) -> Box<dyn Guest> {
        Box::new(Connection::new(self, settings, now))
    }
}

/// How far HTTP/2 has come.
pub(crate) enum Http {
    /// The client has not said its preface.
    Greeting(Handshake<Pipe, Bytes>),
    Open(server::Connection<Pipe, Bytes>),
    /// One side has ended it. What is in the pipe may still leave.
    Over,
}

/// One gRPC connection.
pub(crate) struct Connection {
    pub(crate) server: Arc<Server>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) hello: Hello,
    pub(crate) now: Time,
    pub(crate) http: Http,
    pub(crate) pipe: Pipe,
    /// What the driver was given last.
    pub(crate) lent: BytesMut,
    /// Whether commands were given since `h2` last had its turn.
    pub(crate) is_stirred: bool,
    pub(crate) calls: HashMap<u32, Call>,
    /// Calls that came with the last input: those that are not answered at once are watched.
    pub(crate) fresh: Vec<u32>,
    pub(crate) woken: Arc<Woken>,
    /// Unary calls whose message is longer than the first window, and waits to be admitted.
    pub(crate) queue: VecDeque<u32>,
    /// Bytes of those that were.
    pub(crate) admitted: u64,
    /// Bytes of messages that calls hold.
    pub(crate) held: u64,
    /// Bytes of answers that wait for the client's windows.
    backlog: usize,
    /// Bytes of answers that fit these windows, and wait in `h2` for the socket.
    buffered: usize,
    /// Bytes that were unpacked beyond what the packed ones explain, less what time allows.
    pub(crate) swollen: u64,
    /// Whether calls may wait that there was no room for among the last events.
    pub(crate) is_cut_short: bool,
    pub(crate) names: Names,
    pub(crate) deadlines: Deadlines,
    /// Events that commands have caused.
    pub(crate) later: Vec<Event>,
    pub(crate) frames: Frames,
    pub(crate) overhead: Overhead,
    /// Calls that ran and ended without a reply: like replies, they earn their frames back.
    pub(crate) abandoned: u64,
    pub(crate) statistics: Statistics,
    /// When something of the client was heard last, and when it was last asked for a sign of life.
    pub(crate) heard: Time,
    pub(crate) pinged: Time,
    pub(crate) ping: Option<PingPong>,
    /// From when on nobody waits for the client's answer to our farewell.
    pub(crate) farewell_by: Option<Time>,
    pub(crate) has_ended: bool,
}

impl Connection {
    fn new(server: Arc<Server>, settings: Arc<Settings>, now: Time) -> Self {
        let (pipe, limits) = (Pipe::default(), &settings.limits);
        // A client may cancel at once all calls that it may have.
        let burst =
            (limits.overhead_burst).saturating_add(OVERHEAD_FRAMES_PER_MESSAGE * calls_max(limits));
        let window = limits.shares().messages().min(WINDOW_BYTES_MAX);
        let handshake = server::Builder::new()
            .max_concurrent_streams(calls_max(limits))
            .max_pending_accept_reset_streams(burst as usize)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(window as u32)
            .data_frame_budget(DATA_OVERHEAD_BYTES_MAX)
            .handshake(pipe.clone());
        Self {
            server,
            hello: Hello::initial(),
            now,
            http: Http::Greeting(handshake),
            pipe,
            lent: BytesMut::new(),
            is_stirred: true,
            calls: HashMap::new(),
            fresh: Vec::new(),
            woken: Arc::default(),
            queue: VecDeque::new(),
            admitted: 0,
            held: 0,
            backlog: 0,
            buffered: 0,
            swollen: 0,
            is_cut_short: false,
            names: Names::default(),
            deadlines: Deadlines::default(),
            later: Vec::new(),
            frames: Frames::new(),
            overhead: Overhead::new(burst, limits.overhead_per_second, now),
            statistics: Statistics::default(),
            abandoned: 0,
            heard: now,
            pinged: now,
            ping: None,
            farewell_by: None,
            has_ended: false,
            settings,
        }
    }

    /// Lets `h2` work off what has come, and hands it out.
    pub(crate) fn drive(&mut self, events: &mut Vec<Event>, max: usize) -> Result<(), Error> {
        self.greet(events)?;
        events.append(&mut self.later);
        loop {
            self.accept(events, max)?;
            let woken = self.woken.take();
            if woken.is_empty() {
                return Ok(());
            }
            for id in woken {
                self.look_after(id, events);
            }
        }
    }

    /// Takes new calls while there is room for their events, and for their answers: those of a client
    /// that does not read wait in `h2`.
    fn accept(&mut self, events: &mut Vec<Event>, max: usize) -> Result<(), Error> {
        let context = &mut Context::from_waker(Waker::noop());
        let keeps_up = self.keeps_up();
        while let Http::Open(http) = &mut self.http {
            let has_room = events.len() < max && keeps_up;
            let next = match has_room {
                true => http.poll_accept(context),
                false => http.poll_closed(context).map(|end| end.err().map(Err)),
            };
            match next {
                Poll::Pending => break,
                Poll::Ready(Some(Ok((request, respond)))) => self.begin(request, respond, events),
                Poll::Ready(Some(Err(error))) => {
                    self.http = Http::Over;
                    return Err(broken(&error));
                }
                Poll::Ready(None) => self.http = Http::Over,
            }
        }
        self.is_cut_short = events.len() >= max;
        Ok(())
    }

    /// Bytes of answers that the client has not read.
    fn unread_bytes(&self) -> u64 {
        (self.backlog + self.buffered) as u64
    }

    fn keeps_up(&self) -> bool {
        self.unread_bytes() <= self.settings.limits.shares().messages()
    }

    /// Takes what `h2` has written. That may make room for calls that wait.
    pub(crate) fn take_output(&mut self) -> BytesMut {
        let was_behind = !self.keeps_up();
        let output = self.pipe.ends().output.split();
        self.buffered = match self.pipe.ends().is_blocked {
            true => self.buffered.saturating_sub(output.len()),
            // This also forgets what `h2` has dropped with cancelled calls.
            false => 0,
        };
        self.is_cut_short |= was_behind && self.keeps_up();
        output
    }

    fn greet(&mut self, events: &mut Vec<Event>) -> Result<(), Error> {
        let Http::Greeting(handshake) = &mut self.http else {
            return Ok(());
        };
        match Pin::new(handshake).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => {}
            Poll::Ready(Ok(mut http)) => {
                self.ping = http.ping_pong();
                self.http = Http::Open(http);
                events.push(Event::Greeted);
            }
            Poll::Ready(Err(error)) => {
                self.http = Http::Over;
                return Err(broken(&error));
            }
        }
        Ok(())
    }

    /// A call begins, or is refused at once.
    fn begin(
        &mut self,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
        events: &mut Vec<Event>,
    ) {
        self.is_stirred = true;
        let (head, body) = request.into_parts();
        if let Err(status) = check_http(&head) {
            return answer::refuse_http(&mut respond, status);
        }
        // Calls that the client has given up count until their handlers have ended.
        if self.calls.len() >= calls_max(&self.settings.limits) as usize {
            return answer::refuse_unstarted(&mut respond);
        }
        let id = respond.stream_id().as_u32();
        let mut answer = Answer::new(respond);
        match read_head(&head, self.now) {
            Err(status) => {
                answer.finish(&status);
                let _ = answer.poll_left(&mut Context::from_waker(Waker::noop()));
            }
            Ok((reader, deadline)) => {
                let method = method_of(&head);
                let (subject, is_new) = self.names.number(method);
                if is_new {
                    events.push(Event::SubjectAnnounced { subject });
                }
                let mut call = Call::new(answer, body, reader, subject);
                call.is_stream = self.server.streams().contains(method);
                (call.deadline, call.metadata) = (deadline, metadata::read(&head.headers));
                self.enter(id, call, events);
            }
        }
    }

    /// A well-formed call: a stream is the application's at once, a request when it is complete.
    fn enter(&mut self, id: u32, mut call: Call, events: &mut Vec<Event>) {
        if call.is_stream {
            call.stage = Stage::Running;
            events.push(Event::StreamOpened {
                id: id.into(),
                subject: call.subject,
                deadline: call.deadline,
                metadata: call.metadata.take(),
                payload: Payload::EMPTY,
            });
        }
        call.began = self.now;
        let deadline = call.deadline;
        self.calls.insert(id, call);
        self.fresh.push(id);
        self.receive(id, Waker::noop(), events);
        if let Some(deadline) = deadline {
            self.look_again(id, deadline);
        }
        let is_arriving = |call: &Call| call.stage == Stage::Arriving;
        if self.calls.get(&id).is_some_and(is_arriving) {
            let grace = self.settings.limits.assembly_grace_ms;
            self.look_again(id, self.now.after_millis(grace.into()));
        }
    }

    /// Watches the calls that were not answered at once.
    pub(crate) fn watch_fresh(&mut self, events: &mut Vec<Event>) {
        for id in std::mem::take(&mut self.fresh) {
            self.look_after(id, events);
        }
    }

    /// Something may have happened to a call.
    pub(crate) fn look_after(&mut self, id: u32, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let waker = call.waker(id, &self.woken);
        self.receive(id, &waker, events);
        self.send(id, &waker, events);
        let call = self.calls.get_mut(&id);
        let context = &mut Context::from_waker(&waker);
        if call.is_some_and(|call| call.answer.poll_gone(context).is_ready()) {
            self.lose(id, events);
        } else if let Some(call) = self.calls.get_mut(&id) {
            call.has_run = call.is_awaited();
        }
    }

    /// Takes what the client has sent for a call.
    fn receive(&mut self, id: u32, waker: &Waker, events: &mut Vec<Event>) {
        let context = &mut Context::from_waker(waker);
        let max = self.settings.limits.message_bytes_max;
        while let Some(call) = self.calls.get_mut(&id)
            && matches!(call.stage, Stage::Arriving | Stage::Running)
        {
            if self.swollen > self.settings.limits.connection_bytes_max {
                // The connection ends with this input: nothing more is unpacked.
                return;
            }
            let next = call.poll_next(context, max);
            self.swollen += call.take_swollen();
            let taken = match next {
                Poll::Pending => return self.admit(id, events),
                Poll::Ready(Ok(Came::Gone)) => return self.lose(id, events),
                Poll::Ready(Ok(came)) => self.hand_over(id, came, events),
                Poll::Ready(Err(status)) => Err(status),
            };
            if let Err(status) = taken {
                return self.refuse(id, &status, events);
            }
        }
    }

    /// Gives to the application what has come of a call. The client's windows bound what is held, but
    /// not what it becomes when it is unpacked.
    fn hand_over(&mut self, id: u32, came: Came, events: &mut Vec<Event>) -> Result<(), Status> {
        let Some(call) = self.calls.get_mut(&id) else {
            return Ok(());
        };
        if let Came::Message(message) = &came
            && call.may_unpack()
            && self.held + message.len() as u64 > self.settings.limits.connection_bytes_max
        {
            return Err(Status::new(RESOURCE_EXHAUSTED, UNPACKED_TOO_MUCH));
        }
        let taken = take(id, call, came, &mut self.statistics, events);
        call.count_held(&mut self.held);
        taken
    }

    /// Sends what there is room for. An answer that has left ends its call.
    pub(crate) fn send(&mut self, id: u32, waker: &Waker, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        self.is_stirred = true;
        let before = call.answer.waiting_bytes();
        let left = call.answer.poll_left(&mut Context::from_waker(waker));
        let waiting = call.answer.waiting_bytes();
        self.buffered += before - waiting;
        self.backlog = self.backlog + waiting - std::mem::replace(&mut call.backlog, waiting);
        if left.is_ready() && call.stage == Stage::Leaving {
            self.remove(id);
        } else if call.answer.waiting_bytes() == 0 && std::mem::take(&mut call.is_refused) {
            events.push(Event::StreamRoom { id: id.into() });
        }
    }

    pub(crate) fn remove(&mut self, id: u32) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        self.backlog -= call.backlog;
        self.held -= call.held;
        if call.admitted > 0 {
            self.admitted -= call.admitted;
            self.admit_next();
        }
        Some(call)
    }

    /// The client has given a call up.
    fn lose(&mut self, id: u32, events: &mut Vec<Event>) {
        self.statistics.received.cancels += 1;
        self.abandon(
            id,
            FaultCode::Cancelled,
            "the client has cancelled the call",
            events,
        );
    }

    /// Nobody waits for the answer: the application is told. A request keeps its place until the
    /// application has answered.
    pub(crate) fn abandon(
        &mut self,
        id: u32,
        code: FaultCode,
        text: &str,
        events: &mut Vec<Event>,
    ) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        self.abandoned += u64::from(std::mem::take(&mut call.has_run));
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
                // The second has its handler cancelled, as that of a request.
                events.push(Event::StreamReset { id, code, text });
                events.push(Event::Cancelled { id });
            }
            (Stage::Arriving | Stage::Leaving, _) => drop(self.remove(id)),
        }
    }

    /// Ends a call without the application, which learns that nobody waits.
    pub(crate) fn refuse(&mut self, id: u32, status: &Status, events: &mut Vec<Event>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        self.is_stirred = true;
        call.answer.drop_waiting();
        call.answer.finish(status);
        let _ = call
            .answer
            .poll_left(&mut Context::from_waker(Waker::noop()));
        let code = match status.code {
            DEADLINE_EXCEEDED => FaultCode::DeadlineExceeded,
            RESOURCE_EXHAUSTED => FaultCode::Limit,
            _ => FaultCode::Protocol,
        };
        self.abandon(id, code, &status.text, events);
    }
}

/// Gives to the application what has come of a call.
fn take(
    id: u32,
    call: &mut Call,
    came: Came,
    statistics: &mut Statistics,
    events: &mut Vec<Event>,
) -> Result<(), Status> {
    let id = u64::from(id);
    match came {
        Came::Message(message) if call.is_stream => {
            call.note_unread(message.len());
            statistics.received.streams.add(message.len());
            let payload = Payload::Whole(message.into());
            events.push(Event::StreamData { id, payload });
        }
        Came::End if call.is_stream => events.push(Event::StreamEnd { id }),
        Came::Message(message) => {
            if call.message.replace(message).is_some() {
                let text = "a unary call has one message, and more came";
                return Err(Status::new(INTERNAL, text));
            }
        }
        Came::End => {
            let Some(message) = call.message.take() else {
                let text = "a unary call has one message, and none came";
                return Err(Status::new(INTERNAL, text));
            };
            statistics.received.requests.add(message.len());
            call.begin_running(message.len());
            events.push(Event::Request {
                id,
                subject: call.subject,
                deadline: call.deadline,
                metadata: call.metadata.take(),
                payload: Payload::Whole(message.into()),
            });
        }
        Came::Gone => {}
    }
    Ok(())
}

/// Calls of a client that run at a time: HTTP/2 does not tell requests from streams.
fn calls_max(limits: &Limits) -> u32 {
    request_slots(limits.request_window_count) + limits.streams_max
}

/// Whether this is a call of gRPC's at all.
fn check_http(head: &Parts) -> Result<(), StatusCode> {
    let content = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let is_grpc = content.is_some_and(|content| content.starts_with(b"application/grpc"));
    match head.method == Method::POST {
        false => Err(StatusCode::METHOD_NOT_ALLOWED),
        true if !is_grpc => Err(StatusCode::UNSUPPORTED_MEDIA_TYPE),
        true => Ok(()),
    }
}

/// How the messages of a call are read, and when its client stops waiting.
fn read_head(head: &Parts, now: Time) -> Result<(Reader, Option<Time>), Status> {
    if !is_callable(method_of(head)) {
        return Err(Status::new(UNIMPLEMENTED, "no method has such a name"));
    }
    let encoding = head.headers.get("grpc-encoding");
    let reader = Reader::new(encoding.map(HeaderValue::as_bytes))?;
    Ok((reader, metadata::deadline(&head.headers, now)?))
}

/// The service and the method, which are our subject.
fn method_of(head: &Parts) -> &str {
    head.uri.path().trim_start_matches('/')
}

/// Subjects below `zt/` are for nodes of the cluster.
fn is_callable(method: &str) -> bool {
    (1..=SUBJECT_NAME_BYTES_MAX).contains(&method.len()) && !method.starts_with("zt/")
}

/// Why HTTP/2 has ended, by whose fault it is.
fn broken(error: &h2::Error) -> Error {
    let reason = match error.reason() {
        _ if error.is_io() => Reason::Truncated,
        Some(Http2Reason::ENHANCE_YOUR_CALM) => Reason::Flood,
        Some(_) if error.is_remote() => Reason::PeerFault,
        _ => Reason::BadFrame,
    };
    Error::new(reason, format!("HTTP/2 ended: {error}"))
}
