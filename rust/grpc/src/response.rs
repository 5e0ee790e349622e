//! The sending half of a server's call: headers, messages within flow control, and the status.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::{CONTENT_TYPE, HeaderName};
use http::{HeaderMap, HeaderValue, StatusCode};
use ztransport_proto::event::Body;

use crate::content_type;
use crate::limits::{
    RICH_TRAILER_BYTES_MAX, SMALL_BYTES_MAX, STATUS_MESSAGE_BYTES_MIN, TRAILER_BYTES_MAX,
};
use crate::message::{Encoding, framed, prefix};
use crate::metadata::{decode, encode, list_bytes};
use crate::policy::Policy;
use crate::status::{OK, RESOURCE_EXHAUSTED, Status};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const GRPC_DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");
pub(crate) const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
pub(crate) const GRPC_ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
#[derive(Debug)]
pub(crate) struct Response {
    respond: SendResponse<Bytes>,
    /// The body stream; `None` until the headers are sent.
    stream: Option<SendStream<Bytes>>,
    has_message: bool,
    /// Whether a whole message has had flow-control credit, so that it precedes any status.
    pub(crate) has_sent_message: bool,
    /// Message bytes that wait for flow-control credit.
    waiting: VecDeque<Bytes>,
    waiting_bytes: usize,
    /// Whether the trailers hold the status and wait to be sent.
    is_finishing: bool,
    /// For each [`Encoding`], whether responses may use it: the client accepts it, and the server
    /// has not disabled it.
    accepted: [bool; 2],
    /// The value of the server's `grpc-accept-encoding` header, which lists the compressions that
    /// it can decode.
    accept_encoding: HeaderValue,
    /// The `grpc-encoding` of the response. `compresses` selects whether the next message uses it.
    encoding: Option<Encoding>,
    compresses: bool,
    /// The content type to send, unless `headers` have one.
    content_type: HeaderValue,
    /// The request's content type, if it is forwarded.
    requested_type: Option<HeaderValue>,
    headers: HeaderMap,
    trailers: HeaderMap,
    /// The size above which the client would reject the trailers.
    pub(crate) trailer_bytes_max: usize,
}

impl Response {
    pub(crate) fn new(respond: SendResponse<Bytes>, request: &HeaderMap, policy: &Policy) -> Self {
        let mut accepted = [false; 2];
        for value in request.get_all(GRPC_ACCEPT_ENCODING) {
            for name in value.as_bytes().split(|byte| *byte == b',') {
                for encoding in [Encoding::Gzip, Encoding::Deflate] {
                    let is_named = name.trim_ascii() == encoding.name().as_bytes();
                    accepted[encoding as usize] |= is_named && policy.allows(encoding);
                }
            }
        }
        Self {
            respond,
            stream: None,
            has_message: false,
            has_sent_message: false,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            is_finishing: false,
            accepted,
            accept_encoding: policy.accept_encoding(),
            encoding: None,
            compresses: false,
            content_type: content_type::DEFAULT,
            requested_type: policy.forwarded_type(request).cloned(),
            headers: HeaderMap::new(),
            trailers: HeaderMap::new(),
            trailer_bytes_max: usize::MAX,
        }
    }

    /// Message bytes that wait for flow-control credit.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Adds response headers. Returns `false` after the first message. If the headers were already
    /// flushed without a message, these go into the trailers.
    pub(crate) fn add_headers(&mut self, headers: HeaderMap) -> bool {
        match self.stream {
            _ if self.has_message => return false,
            None => self.headers.extend(headers),
            Some(_) => self.trailers.extend(headers),
        }
        true
    }

    pub(crate) fn add_trailers(&mut self, trailers: HeaderMap) {
        self.trailers.extend(trailers);
    }

    /// Sets the compression of later messages. It applies only if the client accepts it; once the
    /// headers are sent, their `grpc-encoding` is used.
    pub(crate) fn set_compression(&mut self, encoding: Option<Encoding>) {
        let encoding = encoding.filter(|encoding| self.accepted[*encoding as usize]);
        if self.stream.is_none() {
            self.encoding = encoding.or(self.encoding);
        }
        self.compresses = encoding.is_some();
    }

    /// Sends the response headers if they have not been sent. The headers were validated earlier,
    /// so an `h2` error means that the client is gone, which
    /// [`poll_cancelled`](Self::poll_cancelled) reports.
    pub(crate) fn send_headers(&mut self) {
        if self.stream.is_none() {
            let mut headers = std::mem::take(&mut self.headers);
            if let Some(encoding) = self.encoding {
                headers.insert(GRPC_ENCODING, HeaderValue::from_static(encoding.name()));
            }
            let head = self.head(headers);
            self.stream = self.respond.send_response(head, false).ok();
        }
    }

    fn head(&self, mut headers: HeaderMap) -> http::Response<()> {
        (headers.entry(CONTENT_TYPE)).or_insert_with(|| self.content_type.clone());
        headers.insert(GRPC_ACCEPT_ENCODING, self.accept_encoding.clone());
        let mut response = http::Response::new(());
        *response.headers_mut() = headers;
        response
    }

    /// Queues a response message for [`poll_sent`](Self::poll_sent). A small unary reply
    /// (`is_only`) goes straight to `h2` without waiting for flow-control credit, since the limit
    /// on concurrent calls bounds the memory of such replies.
    pub(crate) fn send(&mut self, body: &Body<'_>, is_only: bool) {
        self.send_headers();
        self.has_message = true;
        let encoding = self.encoding.filter(|_| self.compresses);
        let compressed = encoding.and_then(|encoding| encoding.compress(body.as_slice()));
        let wire = match (compressed, body.shared()) {
            (Some(wire), _) => wire,
            (None, Some(message)) if message.len() > SMALL_BYTES_MAX => {
                self.queue(Bytes::copy_from_slice(&prefix(false, message.len())));
                message.clone()
            }
            (None, _) => framed(body.as_slice()),
        };
        match &mut self.stream {
            Some(stream) if is_only && wire.len() <= SMALL_BYTES_MAX => {
                let _ = stream.send_data(wire, false);
            }
            _ => self.queue(wire),
        }
    }

    fn queue(&mut self, bytes: Bytes) {
        self.waiting_bytes += bytes.len();
        self.waiting.push_back(bytes);
    }

    /// Sets the status, which is sent after all queued messages. If the trailers exceed the
    /// client's limit, returns the status that is sent instead.
    pub(crate) fn finish(&mut self, status: &Status) -> Option<Status> {
        // If the headers are still unsent, there is no message, so any codec is right. A client may
        // ignore the status unless the codec is its own.
        if let Some(requested) = self.requested_type.take() {
            self.content_type = requested;
        }
        if !self.headers.is_empty() {
            self.send_headers();
        }
        let message = self.fit_message(status);
        // Check the trailers' size only now, because `fit_message` may have shortened their
        // `grpc-status-details-bin`.
        if list_bytes(&self.trailers) > self.trailer_bytes_max {
            self.trailers.clear();
            let text = "the trailers of the response exceed the client's limit on metadata";
            let oversized = Status::new(RESOURCE_EXHAUSTED, text);
            self.finish(&oversized);
            return Some(oversized);
        }
        let code = match status.code {
            OK => const { HeaderValue::from_static("0") },
            code => HeaderValue::from(u16::from(code)),
        };
        self.trailers.insert(GRPC_STATUS, code);
        if let Some(message) = message {
            self.trailers.insert(GRPC_MESSAGE, message);
        }
        self.is_finishing = true;
        None
    }

    /// Returns the value of `grpc-message`, truncated to the space that the other trailers leave.
    /// `grpc-status-details-bin` repeats that message, and grpcio refuses it if the two differ, so
    /// the copy in it is truncated too.
    fn fit_message(&mut self, status: &Status) -> Option<HeaderValue> {
        let used = list_bytes(&self.trailers);
        let details = self.trailers.get(GRPC_DETAILS);
        let is_large = used + 3 * status.text.len() > TRAILER_BYTES_MAX;
        let Some(details) = details.filter(|_| is_large) else {
            let space = TRAILER_BYTES_MAX.saturating_sub(used);
            return status.message(space.max(STATUS_MESSAGE_BYTES_MIN));
        };
        let space = (RICH_TRAILER_BYTES_MAX + details.len()).saturating_sub(used);
        let fitted = decode(details).and_then(|details| status.fit_with(&details, space));
        let message = match fitted.and_then(|(short, details)| Some((short, encode(&details)?))) {
            Some((short, details)) => {
                self.trailers.insert(GRPC_DETAILS, details);
                short.message(usize::MAX)
            }
            None => {
                let left = space.saturating_sub(details.len());
                status.message(left.max(STATUS_MESSAGE_BYTES_MIN))
            }
        };
        // If the trailers are large, send the headers separately first. In a trailers-only
        // response, both would count against the client's size limit together.
        if list_bytes(&self.trailers) + message.as_ref().map_or(0, HeaderValue::len)
            > TRAILER_BYTES_MAX
        {
            self.send_headers();
        }
        message
    }

    /// Sends `status` at once and drops the queued messages, which a failed call does not need.
    pub(crate) fn abort(&mut self, status: &Status) {
        self.waiting.clear();
        self.waiting_bytes = 0;
        self.finish(status);
        let _ = self.poll_sent(&mut Context::from_waker(Waker::noop()));
    }

    /// Sends as much as flow control allows. Returns `Ready` once the status is sent; otherwise
    /// `context` is woken when there is more credit.
    pub(crate) fn poll_sent(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Some(stream) = &mut self.stream {
            while let Some(message) = self.waiting.front_mut() {
                ready!(poll_sent(stream, message, &mut self.waiting_bytes, context));
                self.waiting.pop_front();
            }
            self.has_sent_message = self.has_message;
        }
        if !std::mem::take(&mut self.is_finishing) {
            return Poll::Pending;
        }
        let trailers = std::mem::take(&mut self.trailers);
        match &mut self.stream {
            Some(stream) => drop(stream.send_trailers(trailers)),
            // No headers were sent, so send a trailers-only response: a single HEADERS frame with
            // the status.
            None => {
                let head = self.head(trailers);
                drop(self.respond.send_response(head, true));
            }
        }
        Poll::Ready(())
    }

    /// Polls for the client's cancellation of the call.
    pub(crate) fn poll_cancelled(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let reset = match &mut self.stream {
            Some(stream) => stream.poll_reset(context),
            None => self.respond.poll_reset(context),
        };
        reset.map(drop)
    }
}

/// Sends `message` as credit becomes available. If the stream was reset, the rest is dropped and
/// counts as sent.
fn poll_sent(
    stream: &mut SendStream<Bytes>,
    message: &mut Bytes,
    waiting_bytes: &mut usize,
    context: &mut Context<'_>,
) -> Poll<()> {
    while !message.is_empty() {
        stream.reserve_capacity(message.len());
        let count = stream.capacity().min(message.len());
        if count > 0 {
            *waiting_bytes -= count;
            let _ = stream.send_data(message.split_to(count), false);
        } else if !matches!(ready!(stream.poll_capacity(context)), Some(Ok(_))) {
            *waiting_bytes -= message.len();
            message.clear();
        }
    }
    Poll::Ready(())
}

/// Refuses a request that is not gRPC, as any HTTP server would.
pub(crate) fn refuse_http(respond: &mut SendResponse<Bytes>, status: StatusCode) {
    let mut response = http::Response::new(());
    *response.status_mut() = status;
    let _ = respond.send_response(response, true);
}

/// Refuses a call that has not started: the client may retry it (RFC 9113 section 8.7).
pub(crate) fn refuse_unstarted(respond: &mut SendResponse<Bytes>) {
    respond.send_reset(Reason::REFUSED_STREAM);
}
