//! The interface for a codec of another crate, such as gRPC's server or client. It has the same events
//! and commands as the built-in codecs.

use std::fmt;
use std::sync::Arc;

use crate::error::Error;
use crate::event::{Body, Event, SendError};
use crate::fault::{FaultCode, Retry};
use crate::hello::{Hello, Settings};
use crate::statistics::Statistics;
use crate::table::State;
use crate::time::Time;

const SERVER_ONLY: SendError =
    SendError::Unsupported("a client of this protocol cannot be called: it only receives replies");

pub(crate) const NO_CALL_OPTIONS: SendError =
    SendError::Unsupported("only responses to gRPC clients have headers, trailers and compression");

/// A response option that only external codecs (gRPC) support.
#[derive(Clone, Copy, Debug)]
pub enum CallOption<'a> {
    /// Metadata to send before the first response message.
    Headers {
        /// The encoded key-value pairs.
        block: &'a [u8],
        /// Whether to send the headers immediately, instead of with the first message.
        flush: bool,
    },
    /// Metadata to send after the last response message.
    Trailers(&'a [u8]),
    /// The name of the compression algorithm for subsequent messages.
    Compression(&'a str),
    /// Marks the call as safe to restart: if this side closes the connection during the call, the
    /// client gets a retryable status.
    Resumable,
}

/// A GOAWAY that a server has sent.
#[derive(Clone, Debug, Default)]
pub struct GoAway {
    /// Whether it announces a graceful end, and not an error.
    pub is_planned: bool,
    /// A description with its code and text, for the errors of the calls that it ends.
    pub cause: String,
}

/// How far a connection's output has got, in bytes on the wire since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct SendProgress {
    /// The bytes that were taken from the codec.
    pub accepted: u64,
    /// Those of them that have reached the peer's machine.
    pub delivered: u64,
}

/// Creates the connections of one external codec. All listeners of a node share it.
pub trait CodecFactory: fmt::Debug + Send + Sync {
    /// The bytes with which a client of this protocol starts, used to detect the protocol.
    fn preface(&self) -> &'static [u8];

    /// Creates the codec of a connection that was accepted at `now`.
    fn accept(self: Arc<Self>, settings: Arc<Settings>, now: Time) -> Box<dyn ExternalCodec>;
}

/// Creates the codec of a dialled connection.
pub trait ClientFactory: fmt::Debug + Send + Sync {
    /// Creates the codec of a connection that was established at `now`.
    fn connect(&self, settings: Arc<Settings>, now: Time) -> Box<dyn ExternalCodec>;
}

/// One connection of an external codec, driven like [`crate::Connection`].
///
/// Calls go in one direction only. A server overrides the default methods for incoming calls, and a
/// client those for outgoing calls.
pub trait ExternalCodec: fmt::Debug + Send {
    /// Parses received bytes into events, like [`crate::Connection::handle_input`].
    fn handle_input(
        &mut self,
        now: Time,
        input: &[u8],
        events: &mut Vec<Event>,
        events_max: usize,
    ) -> Result<usize, Error>;

    /// Handles the end of input. `leftover` is the number of received bytes that were not consumed.
    fn handle_end(
        &mut self,
        now: Time,
        leftover: usize,
        events: &mut Vec<Event>,
    ) -> Result<(), Error>;

    /// Fires the timers that are due at `now`.
    fn handle_timeout(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error>;

    /// The time at which to call [`handle_timeout`](Self::handle_timeout) next.
    fn poll_timeout(&self) -> Option<Time>;

    /// The time of the next timeout, whether or not events are pending.
    fn next_deadline(&self) -> Option<Time>;

    /// Whether [`note_send_progress`](Self::note_send_progress) must precede a timeout at `now`.
    /// Measuring takes system calls, so it is done only on demand.
    fn needs_send_progress(&self, _now: Time) -> bool {
        false
    }

    /// Records how far the output has got.
    fn note_send_progress(&mut self, _progress: SendProgress) {}

    /// The last time at which a backlog of output was seen to move.
    fn peer_progress_at(&self) -> Option<Time> {
        None
    }

    /// Like [`crate::Connection::poll_progress`], given how far the connection's output has got.
    fn poll_progress(&mut self, _now: Time, _id: u64, _progress: SendProgress) -> Option<Time> {
        self.peer_progress_at()
    }

    /// The next bytes to send, or an empty slice if there are none.
    fn poll_output(&mut self, now: Time) -> &[u8];

    /// Marks the bytes last returned by [`poll_output`](Self::poll_output) as sent.
    fn consume_output(&mut self);

    /// The number of bytes waiting to be sent, or 1 if there are some but their number is not known
    /// yet.
    fn output_bytes(&self) -> usize;

    /// Whether reading from the socket must pause, because the codec has not processed earlier
    /// input yet.
    fn is_full(&self) -> bool;

    /// Whether the peer has left so many replies unread that none of its requests may start.
    fn has_unread_replies(&self) -> bool {
        false
    }

    /// The name of the protocol.
    fn protocol(&self) -> &'static str;

    /// The connection's lifecycle state.
    fn state(&self) -> State;

    /// The peer's identity and limits, once the handshake is complete.
    fn peer(&self) -> Option<&Hello>;

    /// Whether the protocol allows no further calls, as after a server's GOAWAY. The connection
    /// should then be closed once its running calls have ended.
    fn has_ended(&self) -> bool {
        self.state() == State::Closed
    }

    /// Whether no call is in flight and the send buffer is empty.
    fn is_drained(&self) -> bool;

    /// The connection's traffic counters.
    fn statistics(&self) -> Statistics;

    /// Fails the connection with an error found outside the codec, such as a rejected identity.
    fn refuse(&mut self, error: &Error);

    /// Starts a graceful shutdown: sends GOAWAY, so that the peer starts no new calls.
    fn goaway(&mut self, code: FaultCode, text: &str);

    /// Ends all running calls with a status for their callers, because the connection is about to
    /// close.
    fn end_all(&mut self);

    /// Sends a message on a stream.
    fn stream_send(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError>;

    /// Ends our direction of a stream.
    fn stream_finish(&mut self, id: u64) -> Result<(), SendError>;

    /// Aborts a stream in both directions.
    fn stream_reset(&mut self, id: u64, code: FaultCode, retry: Retry, text: &str);

    /// Returns flow-control credit for stream messages that the application has consumed.
    fn release_stream(&mut self, id: u64, count: u32, bytes: u64);

    /// Notes that the application is waiting for the next message of a stream.
    fn await_stream(&mut self, _id: u64) {}

    /// The number of our one-way messages that the peer has not confirmed. It is always 0, because
    /// gRPC has no one-way messages.
    fn unconfirmed(&self) -> u64 {
        0
    }

    // The following methods handle incoming calls, so only a server overrides them.

    /// The name of a subject that the peer uses.
    fn peer_subject(&self, _subject: u16) -> &str {
        ""
    }

    /// Whether the peer is still waiting for the reply to its request `id`.
    fn is_awaited(&self, _id: u64) -> bool {
        false
    }

    /// Whether the peer's call `id` is still open, even if it was cancelled.
    fn is_open(&self, _id: u64) -> bool {
        false
    }

    /// Replies to an incoming request.
    fn reply(&mut self, _id: u64, _body: Body<'_>) -> Result<(), SendError> {
        Err(SendError::Unknown)
    }

    /// Fails an incoming request.
    fn fault(&mut self, _id: u64, _: FaultCode, _: Retry, _text: &str) -> Result<(), SendError> {
        Err(SendError::Unknown)
    }

    /// Sets a response option, such as headers or compression, for an incoming request or stream.
    fn set_call_option(&mut self, _id: u64, _option: CallOption<'_>) -> Result<(), SendError> {
        Err(NO_CALL_OPTIONS)
    }

    // The following methods make outgoing calls, so only a client overrides them.

    /// Returns the number to pass to `request` or `open_stream` for a subject. It is valid until
    /// the next call of this method.
    fn subject(&mut self, _name: &str) -> Result<u16, SendError> {
        Err(SERVER_ONLY)
    }

    /// Whether the peer has sent GOAWAY.
    fn has_received_goaway(&self) -> bool {
        false
    }

    /// The peer's latest GOAWAY.
    fn received_goaway(&self) -> Option<GoAway> {
        None
    }

    /// Whether both a new request and a new stream are within the limits on concurrent calls, so
    /// that either would start without waiting.
    fn has_capacity(&self) -> bool {
        false
    }

    /// Sends a request, and returns its id.
    fn request(
        &mut self,
        _now: Time,
        _subject: u16,
        _body: Body<'_>,
        _deadline: Option<Time>,
        _metadata: &[u8],
        _token: u64,
    ) -> Result<u64, SendError> {
        Err(SERVER_ONLY)
    }

    /// Opens a stream, and returns its id. A `body` that is not empty is its first message.
    fn open_stream(
        &mut self,
        _now: Time,
        _subject: u16,
        _body: Body<'_>,
        _deadline: Option<Time>,
        _metadata: &[u8],
    ) -> Result<u64, SendError> {
        Err(SERVER_ONLY)
    }

    /// The number of our requests that await a reply.
    fn outstanding(&self) -> usize {
        0
    }

    /// After the connection has ended, removes the requests that await a reply. Returns the token
    /// of each and whether it is safe to retry.
    fn take_outstanding(&mut self) -> Vec<(u64, Retry)> {
        Vec::new()
    }

    /// Cancels our request. Returns the token that was passed to `request`, or `None` if the
    /// request has already ended.
    fn cancel(&mut self, _now: Time, _id: u64) -> Option<u64> {
        None
    }
}
