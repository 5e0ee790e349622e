//! The interface for a server-side codec of another crate, such as gRPC. It has the same events and
//! commands as the built-in codecs.

use std::fmt;
use std::sync::Arc;

use crate::error::Error;
use crate::event::{Body, Event, SendError};
use crate::fault::{FaultCode, Retry};
use crate::hello::{Hello, Settings};
use crate::statistics::Statistics;
use crate::table::State;
use crate::time::Time;

pub(crate) const SERVER_ONLY: SendError =
    SendError::Unsupported("a client of this protocol cannot be called: it only receives replies");

/// What only a guest's responses carry.
#[derive(Clone, Copy, Debug)]
pub enum CallOption<'a> {
    /// Metadata before the first message.
    Headers {
        /// The pairs.
        block: &'a [u8],
        /// Whether they leave with the next output, instead of waiting for the first message.
        flush: bool,
    },
    /// Metadata after the last message.
    Trailers(&'a [u8]),
    /// The name of the compression for the next messages.
    Compression(&'a str),
}

/// Creates the connections of one external codec. All listeners of a node share it.
pub trait CodecFactory: fmt::Debug + Send + Sync {
    /// How every connection of this protocol begins.
    fn preface(&self) -> &'static [u8];

    /// An accepted connection over bytes that begin `now`.
    fn accept(self: Arc<Self>, settings: Arc<Settings>, now: Time) -> Box<dyn ExternalCodec>;
}

/// One connection of an external codec, driven like [`crate::Connection`].
pub trait ExternalCodec: fmt::Debug + Send {
    /// Takes bytes, as [`crate::Connection::handle_input`] does.
    fn handle_input(
        &mut self,
        now: Time,
        input: &[u8],
        events: &mut Vec<Event>,
        events_max: usize,
    ) -> Result<usize, Error>;

    /// The peer has ended its bytes; `leftover` of them were not consumed.
    fn handle_end(
        &mut self,
        now: Time,
        leftover: usize,
        events: &mut Vec<Event>,
    ) -> Result<(), Error>;

    /// Does what is due.
    fn handle_timeout(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error>;

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    fn poll_timeout(&self) -> Option<Time>;

    /// The next bytes to send; empty means that nothing waits.
    fn poll_output(&mut self, now: Time) -> &[u8];

    /// What [`poll_output`](Self::poll_output) gave last is on its way.
    fn consume_output(&mut self);

    /// Bytes that wait to be sent, or 1 where their number is not known yet.
    fn output_bytes(&self) -> usize;

    /// Whether reading must stop until output has left.
    fn is_full(&self) -> bool;

    /// The name of the protocol.
    fn protocol(&self) -> &'static str;

    /// Where the connection stands.
    fn state(&self) -> State;

    /// What holds for the peer, once it has greeted.
    fn peer(&self) -> Option<&Hello>;

    /// The name of a subject that the peer uses.
    fn peer_subject(&self, subject: u16) -> &str;

    /// How many subjects the peer uses: they are numbered from 1.
    fn peer_subjects_count(&self) -> u16;

    /// Whether nothing is in flight and nothing waits to be sent.
    fn is_drained(&self) -> bool;

    /// The counters.
    fn statistics(&self) -> Statistics;

    /// Ends the connection because the layer below found the peer at fault.
    fn refuse(&mut self, error: &Error);

    /// Takes nothing new from now on, and tells the peer.
    fn goaway(&mut self, code: FaultCode, text: &str);

    /// The connection is about to close: what runs for the peer is answered as well as it can be.
    fn end_all(&mut self);

    /// Whether the peer still waits for the answer to a request.
    fn is_awaited(&self, id: u64) -> bool;

    /// Answers a request of the peer.
    fn reply(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError>;

    /// Answers a request of the peer with a failure.
    fn fault(
        &mut self,
        id: u64,
        code: FaultCode,
        retry: Retry,
        text: &str,
    ) -> Result<(), SendError>;

    /// Sets something about the response to a request or a stream.
    fn set_call_option(&mut self, id: u64, option: CallOption<'_>) -> Result<(), SendError>;

    /// Sends a message on a stream.
    fn stream_send(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError>;

    /// Says that this side sends no more on a stream.
    fn stream_finish(&mut self, id: u64) -> Result<(), SendError>;

    /// Gives a stream up, both ways.
    fn stream_reset(&mut self, id: u64, code: FaultCode, retry: Retry, text: &str);

    /// The application has consumed messages of a stream.
    fn release_stream(&mut self, id: u64, count: u32, bytes: u64);

    /// The application waits for the next message of a stream.
    fn await_stream(&mut self, id: u64);

    /// External codecs confirm nothing.
    fn unconfirmed(&self) -> u64 {
        0
    }

    /// External codecs send no requests.
    fn outstanding(&self) -> usize {
        0
    }

    /// External codecs send no requests.
    fn take_outstanding(&mut self) -> Vec<(u64, Retry)> {
        Vec::new()
    }

    /// External codecs send no requests.
    fn find_token(&self, _token: u64) -> Option<u64> {
        None
    }

    /// External codecs send no requests.
    fn cancel(&mut self, _now: Time, _id: u64) -> Option<u64> {
        None
    }

    /// External codecs send no requests.
    fn subject(&mut self, _name: &str) -> Result<u16, SendError> {
        Err(SERVER_ONLY)
    }
}
