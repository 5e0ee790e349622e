//! The receiving half of a client's call: headers, messages and a status.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use h2::client::ResponseFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use ztransport_proto::event::Metadata;

use super::headers;
use super::outcome::Fault;
use crate::message::{Reader, too_long};
use crate::status::{INTERNAL, OK, Status};

/// The next part of a response.
pub(super) enum Part {
    /// The initial metadata. A trailers-only response has no such part.
    Headers(Option<Metadata>),
    Message(Vec<u8>),
    /// The end of the response: the server's trailers, and a fault unless the status is OK.
    End(Option<Metadata>, Option<Fault>),
}

/// The next part of a response, or the fault that ends it. Stays pending if the connection is lost.
type Polled = Poll<Result<Part, Fault>>;

#[derive(Debug)]
pub(super) enum Response {
    Awaited {
        future: ResponseFuture,
        /// Whether the request names a codec, so that the caller needs that of the response.
        has_codec: bool,
    },
    Arriving(Body),
}

#[derive(Debug)]
pub(super) struct Body {
    stream: RecvStream,
    reader: Reader,
    /// The unparsed rest of the current DATA frame.
    chunk: Bytes,
    /// Bytes read for which no flow-control credit has been returned yet.
    uncredited: usize,
}

impl Response {
    pub(super) fn poll(&mut self, context: &mut Context<'_>, message_bytes_max: u32) -> Polled {
        let (future, has_codec) = match self {
            Self::Arriving(body) => return body.poll(context, message_bytes_max),
            Self::Awaited { future, has_codec } => (future, *has_codec),
        };
        let (head, stream) = match ready!(Pin::new(future).poll(context)) {
            Ok(response) => response.into_parts(),
            Err(error) => return failed(&error, false),
        };
        // Only a Trailers-Only response has its status in the first headers. An OK in others says
        // nothing about the messages and the status that follow.
        let is_final = |status: &Status| status.code != OK || stream.is_end_stream();
        if let Some(status) = headers::status(&head.headers).filter(is_final) {
            return Poll::Ready(end(status, &head.headers));
        }
        let content = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        let is_grpc = content.is_some_and(|content| content.starts_with(b"application/grpc"));
        if head.status != StatusCode::OK || !is_grpc {
            return Poll::Ready(Err(Fault::of_http(head.status)));
        }
        let encoding = head.headers.get("grpc-encoding").map(HeaderValue::as_bytes);
        *self = Self::Arriving(Body {
            stream,
            reader: Reader::new(encoding).map_err(Fault::of_response)?,
            chunk: Bytes::new(),
            uncredited: 0,
        });
        let metadata = headers::metadata(&head.headers, has_codec).map_err(Fault::of_response);
        Poll::Ready(metadata.map(Part::Headers))
    }

    /// Returns flow-control credit to the server for all bytes read so far. The result is whether
    /// any credit was returned.
    pub(super) fn credit(&mut self) -> bool {
        let Self::Arriving(body) = self else {
            return false;
        };
        let bytes = std::mem::take(&mut body.uncredited);
        bytes > 0 && body.stream.flow_control().release_capacity(bytes).is_ok()
    }
}

impl Body {
    fn poll(&mut self, context: &mut Context<'_>, max: u32) -> Polled {
        loop {
            if let Some(message) = self.next_message(max).map_err(Fault::of_response)? {
                return Poll::Ready(Ok(Part::Message(message)));
            }
            self.chunk = match ready!(self.stream.poll_data(context)) {
                Some(Ok(chunk)) => chunk,
                Some(Err(error)) => return failed(&error, true),
                None => return self.poll_end(context),
            };
            self.uncredited += self.chunk.len();
        }
    }

    fn next_message(&mut self, max: u32) -> Result<Option<Vec<u8>>, Status> {
        self.reader.fill(&mut self.chunk, max)?;
        if !self.reader.is_complete() {
            return Ok(None);
        }
        let message = self.reader.finish(max.into())?;
        (message.map(Some)).ok_or_else(|| too_long("a decompressed message", max))
    }

    fn poll_end(&mut self, context: &mut Context<'_>) -> Polled {
        let trailers = match ready!(self.stream.poll_trailers(context)) {
            Ok(trailers) => trailers.unwrap_or_default(),
            Err(error) => return failed(&error, true),
        };
        Poll::Ready(match headers::status(&trailers) {
            Some(status) if status.code != OK || self.reader.partial_bytes() == 0 => {
                end(status, &trailers)
            }
            Some(_) => Err(Fault::local(INTERNAL, "the response ends inside a message")),
            None => Err(Fault::local(INTERNAL, "the response has no grpc-status")),
        })
    }
}

fn end(status: Status, trailers: &HeaderMap) -> Result<Part, Fault> {
    let trailers = headers::metadata(trailers, false).map_err(Fault::of_response)?;
    let fault = (status.code != OK).then(|| Fault::of_status(status));
    Ok(Part::End(trailers, fault))
}

fn failed(error: &h2::Error, has_begun: bool) -> Polled {
    Fault::of_error(error, has_begun).map_or(Poll::Pending, |fault| Poll::Ready(Err(fault)))
}
