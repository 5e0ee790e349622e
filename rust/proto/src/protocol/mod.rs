//! Dispatches calls to the state machine ("codec") of a connection's protocol, so that the engine
//! can treat all protocols alike.

use crate::connection::Connection;
use crate::error::Error;
use crate::event::{Body, Caller, Event, SendError};
use crate::external::{CallOption, ExternalCodec, NO_CALL_OPTIONS};
use crate::fault::{FaultCode, Retry};
use crate::flow_control::{Blocked, Limit, Progress};
use crate::hello::Hello;
use crate::limits::REQUEST_BATCH_MAX;
use crate::spares::Spares;
use crate::statistics::Statistics;
use crate::table::{Role, State};
use crate::time::Time;
use crate::zeebe;

mod detect;

pub use detect::{Protocols, Undecided};

const NO_STREAMS: SendError = SendError::Unsupported("Zeebe's protocol has no streams");
const NO_ONE_WAY: SendError = SendError::Unsupported("gRPC has no one-way messages: use a request");

/// The fate of a peer's running requests when it closes its sending side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HalfClose {
    /// The peer is treated as gone, so its requests are cancelled.
    Cancel,
    /// The peer may still be reading, so its requests run for as long as replies can be written.
    Reply,
    /// The peer may have sent one-way messages, which Zeebe's protocol encodes as requests. Their
    /// handlers run to completion, though no reply is expected (W-79).
    Finish,
}

/// The protocol state of one connection, in any of the supported protocols.
#[derive(Debug)]
pub enum Codec {
    /// ZT/1.
    Zt(Connection),
    /// Zeebe's protocol.
    Zeebe(Box<zeebe::Connection>),
    /// A protocol implemented in another crate, such as gRPC.
    External(Box<dyn ExternalCodec>),
    /// An accepted connection whose protocol is not detected yet. Until it is, the contained ZT/1
    /// connection receives all calls and enforces the handshake timeout.
    Undecided(Connection, Box<Undecided>),
}

/// Evaluates the same expression for whichever codec is in use.
macro_rules! any_protocol {
    ($this:expr, $codec:ident => $call:expr) => {
        match $this {
            Codec::Zt($codec) | Codec::Undecided($codec, _) => $call,
            Codec::Zeebe($codec) => $call,
            Codec::External($codec) => $call,
        }
    };
}

/// Evaluates one of three expressions, depending on whether the codec is ZT/1, Zeebe or external
/// (gRPC). An expression may leave the bound `$codec` unused.
macro_rules! per_protocol {
    ($this:expr, $codec:ident => $zt:expr, $zeebe:expr, $external:expr) => {
        match $this {
            Codec::Zt($codec) | Codec::Undecided($codec, _) => $zt,
            Codec::Zeebe($codec) => {
                let _ = &$codec;
                $zeebe
            }
            Codec::External($codec) => {
                let _ = &$codec;
                $external
            }
        }
    };
}

impl Codec {
    /// Parses received bytes into events, like [`Connection::handle_input`]. Consumes nothing while
    /// the input is too short to detect the protocol.
    #[inline]
    pub fn handle_input(
        &mut self,
        now: Time,
        input: &[u8],
        events: &mut Vec<Event>,
        events_max: usize,
    ) -> Result<usize, Error> {
        if matches!(self, Self::Undecided(..)) {
            self.detect(input);
        }
        // Requests must reach the application in small batches, to bound unread replies (W-59). The
        // ZT/1 codec enforces that itself. For the others, any event may be a request, so cap the
        // number of all events.
        let requests_max = events_max.min(REQUEST_BATCH_MAX);
        match self {
            Self::Zt(codec) => codec.handle_input(now, input, events, events_max),
            Self::Zeebe(codec) => codec.handle_input(now, input, events, requests_max),
            Self::External(codec) => codec.handle_input(now, input, events, requests_max),
            Self::Undecided(..) => Ok(0),
        }
    }

    /// Handles the end of input. `leftover` is the number of received bytes that were not consumed.
    pub fn handle_end(
        &mut self,
        now: Time,
        leftover: usize,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        any_protocol!(self, codec => codec.handle_end(now, leftover, events))
    }

    /// Fires the timers that are due at `now`.
    pub fn handle_timeout(&mut self, now: Time, events: &mut Vec<Event>) -> Result<(), Error> {
        any_protocol!(self, codec => codec.handle_timeout(now, events))
    }

    /// The time at which to call [`handle_timeout`](Self::handle_timeout) next.
    #[inline]
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        any_protocol!(self, codec => codec.poll_timeout())
    }

    /// The time of the next timeout, whether or not events are pending.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        any_protocol!(self, codec => codec.next_deadline())
    }

    /// The next bytes to send, or an empty slice if there are none.
    #[inline]
    pub fn poll_output(&mut self, now: Time) -> &[u8] {
        any_protocol!(self, codec => codec.poll_output(now))
    }

    /// Marks the bytes last returned by [`poll_output`](Self::poll_output) as sent.
    #[inline]
    pub fn consume_output(&mut self) {
        any_protocol!(self, codec => codec.consume_output());
    }

    /// The number of bytes waiting to be sent.
    #[inline]
    #[must_use]
    pub fn output_bytes(&self) -> usize {
        any_protocol!(self, codec => codec.output_bytes())
    }

    /// Whether the peer has left so many replies unread that none of its requests may start (W-59).
    #[inline]
    #[must_use]
    pub fn has_unread_replies(&self) -> bool {
        any_protocol!(self, codec => codec.has_unread_replies())
    }

    /// Whether reading from the socket must pause to apply back-pressure. Never true for ZT/1,
    /// whose senders are limited by flow-control credit instead.
    #[inline]
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            Self::Zeebe(codec) => codec.is_full(),
            Self::External(codec) => codec.is_full(),
            Self::Zt(_) | Self::Undecided(..) => false,
        }
    }

    /// Whether a gRPC connection allows no further calls, so that it should be closed once its
    /// running calls have ended. Always `false` for the built-in protocols.
    #[inline]
    #[must_use]
    pub fn has_ended(&self) -> bool {
        match self {
            Self::External(codec) => codec.has_ended(),
            Self::Zt(_) | Self::Zeebe(_) | Self::Undecided(..) => false,
        }
    }

    /// Whether the protocol can announce a graceful shutdown to the peer. Zeebe's has no such
    /// frame.
    #[must_use]
    pub fn has_goaway(&self) -> bool {
        !matches!(self, Self::Zeebe(_))
    }

    /// The fate of the peer's running requests if its input ends now.
    #[must_use]
    pub fn half_close(&self) -> HalfClose {
        match self {
            Self::Zeebe(codec) if codec.role() == Role::Acceptor => HalfClose::Finish,
            Self::Zeebe(_) | Self::External(_) => HalfClose::Cancel,
            Self::Zt(_) | Self::Undecided(..) => HalfClose::Reply,
        }
    }

    /// Records that all one-way messages parsed so far have reached the application. See
    /// [`Connection::confirm`].
    #[inline]
    pub fn confirm(&mut self) {
        per_protocol!(self, _codec => _codec.confirm(), _codec.confirm(), ());
    }

    /// Prepares for an imminent close: ZT/1 sends all pending credit and acknowledgements, and an
    /// external codec ends its running calls.
    pub fn prepare_close(&mut self) {
        per_protocol!(self, codec => codec.prepare_close(), (), codec.end_all());
    }

    /// Whether the peer has sent GOAWAY. Such a peer closes the connection itself once all calls in
    /// flight have ended.
    #[must_use]
    pub fn has_received_goaway(&self) -> bool {
        match self {
            Self::Zt(codec) | Self::Undecided(codec, _) => codec.has_received_goaway(),
            Self::External(codec) => codec.has_received_goaway(),
            Self::Zeebe(_) => false,
        }
    }

    /// Whether a call would start without waiting for another to end. Only gRPC servers set a limit
    /// that long calls can exhaust.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        per_protocol!(self, _codec => true, true, _codec.has_capacity())
    }

    /// The number of our one-way messages that the peer has not confirmed. Zeebe's protocol has no
    /// confirmations, so there it counts those still in the send buffer.
    #[must_use]
    pub fn unconfirmed(&self) -> u64 {
        any_protocol!(self, codec => codec.unconfirmed())
    }

    /// Whether closing at once could lose one-way messages. A Zeebe listener also cancels their
    /// handlers, unless the dialer has shut down gracefully.
    #[must_use]
    pub fn has_pending_sends(&self) -> bool {
        per_protocol!(self, _codec => _codec.unconfirmed() > 0, _codec.has_pending_sends(), false)
    }

    /// Whether neither application has a call running or a one-way message to deliver. Requests
    /// that were cancelled and streams that were aborted do not count.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let counted = self.statistics();
        let has_streams = match self {
            Self::Zt(codec) | Self::Undecided(codec, _) => codec.has_live_streams(),
            Self::Zeebe(_) | Self::External(_) => counted.streams_open > 0,
        };
        self.outstanding() == 0
            && counted.requests_running == 0
            && !has_streams
            && !self.has_pending_sends()
    }

    /// Records that the connection has broken, so that messages which were sent may be lost.
    pub fn note_broken(&mut self) {
        if let Self::Zeebe(codec) = self {
            codec.note_broken();
        }
    }

    /// Takes the number of one-way messages that a Zeebe listener has failed since the last call,
    /// and the reason for the last one.
    #[inline]
    pub fn take_failed_sends(&mut self) -> Option<(u64, String)> {
        per_protocol!(self, _codec => None, _codec.take_failed_sends(), None)
    }

    /// Exchanges the codec's spare reassembly buffers with `spares`. Connections share one set if
    /// this is called before and after `handle_input`. Detecting the protocol frees that set.
    #[inline]
    pub fn swap_spares(&mut self, spares: &mut Spares) {
        if let Self::Zt(codec) | Self::Undecided(codec, _) = self {
            std::mem::swap(&mut codec.spares, spares);
        }
    }

    /// The last time at which more of our output was seen to arrive.
    #[must_use]
    pub fn peer_progress_at(&self) -> Option<Time> {
        match self {
            Self::Zt(codec) | Self::Undecided(codec, _) => codec.peer_progress_at(),
            Self::Zeebe(codec) => codec.peer_progress_at(),
            Self::External(codec) => codec.peer_progress_at(),
        }
    }

    /// Tells a ZT/1 peer when the messages of each forwarded stream last moved on a later hop.
    pub fn report_onward(&mut self, now: Time, streams: &[(u64, Time)]) {
        if let Some(codec) = self.zt() {
            codec.report_onward(now, streams);
        }
    }

    /// Whether the peer has received all our one-way messages, so that later ones can use another
    /// connection without overtaking them.
    #[must_use]
    pub fn has_delivered(&self) -> bool {
        match self {
            Self::Zt(codec) | Self::Undecided(codec, _) => codec.unconfirmed() == 0,
            Self::Zeebe(codec) => codec.has_delivered(),
            Self::External(_) => true,
        }
    }

    /// Whether the peer has received all our one-way messages on `subject`. Only ZT/1 tracks
    /// subjects separately; otherwise this equals [`has_delivered`](Self::has_delivered).
    #[must_use]
    pub fn has_delivered_on(&self, subject: &str) -> bool {
        match self {
            Self::Zt(codec) | Self::Undecided(codec, _) => codec.has_delivered_on(subject),
            Self::Zeebe(_) | Self::External(_) => self.has_delivered(),
        }
    }

    /// The name of the protocol: `zt/1`, `zeebe`, or that of the external codec.
    #[must_use]
    pub fn protocol(&self) -> &'static str {
        match self {
            Self::Zeebe(_) => "zeebe",
            Self::External(codec) => codec.protocol(),
            Self::Zt(_) | Self::Undecided(..) => "zt/1",
        }
    }

    /// The connection's lifecycle state.
    #[must_use]
    pub fn state(&self) -> State {
        any_protocol!(self, codec => codec.state())
    }

    /// The identity and limits that the peer advertised, once the handshake is complete.
    #[must_use]
    pub fn peer(&self) -> Option<&Hello> {
        any_protocol!(self, codec => codec.peer())
    }

    /// The name of a subject that the peer uses.
    #[inline]
    #[must_use]
    pub fn peer_subject(&self, subject: u16) -> &str {
        any_protocol!(self, codec => codec.peer_subject(subject))
    }

    /// The number of our requests whose callers still await a reply.
    #[inline]
    #[must_use]
    pub fn outstanding(&self) -> usize {
        any_protocol!(self, codec => codec.outstanding())
    }

    /// After the connection is lost, removes the requests that await a reply. Returns the token of
    /// each and whether it is safe to retry.
    pub fn take_outstanding(&mut self) -> Vec<(u64, Retry)> {
        any_protocol!(self, codec => codec.take_outstanding())
    }

    /// Whether nothing is in flight in either direction and the send buffer is empty, so that the
    /// connection can close without loss.
    #[inline]
    #[must_use]
    pub fn is_drained(&self) -> bool {
        any_protocol!(self, codec => codec.is_drained())
    }

    /// Like [`is_drained`](Self::is_drained) for one-way messages and calls that may still arrive,
    /// whether or not other calls are open.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        match self {
            Self::Zt(codec) | Self::Undecided(codec, _) => codec.is_confirmed(),
            Self::Zeebe(_) | Self::External(_) => self.has_delivered(),
        }
    }

    /// The connection's traffic counters.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        any_protocol!(self, codec => codec.statistics())
    }

    /// Fails the connection with an error found outside the codec, such as a rejected identity.
    pub fn refuse(&mut self, error: &Error) {
        per_protocol!(self, codec => codec.refuse(error), codec.refuse(), codec.refuse(error));
    }

    /// Returns the number by which `request`, `send` and `open_stream` identify the subject `name`.
    /// It is valid until the next call of this method.
    #[inline]
    pub fn subject(&mut self, name: &str) -> Result<u16, SendError> {
        any_protocol!(self, codec => codec.subject(name))
    }

    /// Sends a request, and returns its id for [`cancel`](Self::cancel). The outcome arrives as an
    /// event with the caller's token.
    #[inline]
    pub fn request(
        &mut self,
        now: Time,
        subject: u16,
        body: Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
        origin: impl Into<Caller>,
    ) -> Result<u64, SendError> {
        per_protocol!(self,
            codec => codec.request(now, subject, body, deadline, metadata, origin),
            codec.request(now, subject, &body, deadline, metadata, origin.into().token),
            codec.request(now, subject, body, deadline, metadata, origin.into().token))
    }

    /// Cancels our request. Returns the token that identifies its caller, or `None` if the request
    /// is already finished or cancelled.
    pub fn cancel(&mut self, now: Time, id: u64) -> Option<u64> {
        any_protocol!(self, codec => codec.cancel(now, id))
    }

    /// Sends CANCEL for all our outstanding requests. Does nothing unless the protocol is ZT/1.
    pub fn cancel_all(&mut self, now: Time) {
        if let Some(codec) = self.zt() {
            codec.cancel_all(now);
        }
    }

    /// Whether the peer is still waiting for the reply to its request `id`. Zeebe peers cannot
    /// cancel, so they wait until the connection closes.
    #[must_use]
    pub fn is_awaited(&self, id: u64) -> bool {
        per_protocol!(self, codec => codec.is_awaited(id), codec.state() != State::Closed, codec.is_awaited(id))
    }

    /// Whether the peer's request or stream `id` is still open, even if it was cancelled.
    #[must_use]
    pub fn is_open(&self, id: u64, is_stream: bool) -> bool {
        per_protocol!(self, codec => codec.is_open(id, is_stream), codec.is_open(id), codec.is_open(id))
    }

    /// Replies to an incoming request.
    #[inline]
    pub fn reply(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        per_protocol!(self, codec => codec.reply(id, body), codec.reply(id, &body), codec.reply(id, body))
    }

    /// Fails an incoming request. Zeebe's protocol does not transmit `retry`.
    pub fn fault(
        &mut self,
        id: u64,
        code: FaultCode,
        retry: Retry,
        text: &str,
    ) -> Result<(), SendError> {
        per_protocol!(self,
            codec => codec.fault(id, code, retry, text),
            // A Zeebe caller takes the status NO_HANDLER to mean that the request never started and
            // is safe to retry. If the request ran or may have run, send a handler failure instead.
            match (code, retry) {
                (FaultCode::NoHandler, Retry::Unknown | Retry::Failed) => {
                    codec.fault(id, FaultCode::HandlerFailure, text)
                }
                (_, Retry::NotStarted) => {
                    codec.note_refusal(id);
                    codec.fault(id, code, text)
                }
                _ => codec.fault(id, code, text),
            },
            codec.fault(id, code, retry, text))
    }

    /// Sets a response option, such as headers or compression. Only external codecs support these.
    pub fn set_call_option(&mut self, id: u64, option: CallOption<'_>) -> Result<(), SendError> {
        match self {
            Self::External(codec) => codec.set_call_option(id, option),
            _ => Err(NO_CALL_OPTIONS),
        }
    }

    /// Sends a one-way message.
    #[inline]
    pub fn send(&mut self, subject: u16, body: Body<'_>, metadata: &[u8]) -> Result<(), SendError> {
        per_protocol!(self,
            codec => codec.send(subject, body, metadata),
            codec.send(subject, &body, metadata),
            Err(NO_ONE_WAY))
    }

    /// See [`Connection::send_gossip`].
    pub fn send_gossip(&mut self, subject: &str, body: Body<'_>) -> Result<(), SendError> {
        self.zt().ok_or(NO_ONE_WAY)?.send_gossip(subject, body)
    }

    /// See [`Connection::takes_late_gossip`].
    #[must_use]
    pub fn takes_late_gossip(&self) -> bool {
        per_protocol!(self, _codec => _codec.takes_late_gossip(), false, false)
    }

    /// Treats an incoming Zeebe request as a one-way message, which looks the same on the wire.
    /// Returns `false` if the request is unknown or the protocol is not Zeebe's.
    pub fn treat_as_one_way(&mut self, id: u64) -> bool {
        match self {
            Self::Zeebe(codec) => codec.treat_as_one_way(id),
            Self::Zt(_) | Self::External(_) | Self::Undecided(..) => false,
        }
    }

    /// Returns flow-control credit for one-way messages that the application has consumed.
    #[inline]
    pub fn release_subject(&mut self, subject: u16, count: u32, bytes: u64) {
        per_protocol!(self,
            codec => codec.release_subject(subject, count, bytes),
            codec.release_subject(count, bytes),
            ());
    }

    /// Starts a graceful shutdown: running calls continue, and the peer may start no new ones.
    pub fn goaway(&mut self, code: FaultCode, text: &str) {
        per_protocol!(self, codec => codec.goaway(code, text), codec.goaway(), codec.goaway(code, text));
    }

    /// Opens a stream, and returns its id. `deadline` applies only to gRPC, as ZT/1 streams have
    /// none.
    pub fn open_stream(
        &mut self,
        now: Time,
        subject: u16,
        body: Body<'_>,
        deadline: Option<Time>,
        metadata: &[u8],
    ) -> Result<u64, SendError> {
        per_protocol!(self,
            codec => codec.open_stream(now, subject, body, metadata),
            Err(NO_STREAMS),
            codec.open_stream(now, subject, body, deadline, metadata))
    }

    /// Sends a message on a stream.
    #[inline]
    pub fn stream_send(&mut self, id: u64, body: Body<'_>) -> Result<(), SendError> {
        per_protocol!(self, codec => codec.stream_send(id, body), Err(NO_STREAMS), codec.stream_send(id, body))
    }

    /// Ends our direction of a stream.
    pub fn stream_finish(&mut self, id: u64) -> Result<(), SendError> {
        per_protocol!(self, codec => codec.stream_finish(id), Err(NO_STREAMS), codec.stream_finish(id))
    }

    /// Leaves a finished stream with messages unacknowledged. Returns whether the peer supports that.
    pub fn stream_leave(&mut self, id: u64) -> bool {
        self.zt().is_some_and(|codec| codec.stream_leave(id))
    }

    /// Aborts a stream in both directions. `retry` is whether the call is safe to repeat.
    pub fn stream_reset(&mut self, id: u64, code: FaultCode, retry: Retry, text: &str) {
        per_protocol!(self,
            codec => match retry {
                Retry::NotStarted => codec.stream_refuse(id, code, text),
                _ => codec.stream_reset(id, code, text),
            },
            (),
            codec.stream_reset(id, code, retry, text));
    }

    /// Returns flow-control credit for stream messages that the application has consumed.
    #[inline]
    pub fn release_stream(&mut self, id: u64, count: u32, bytes: u64) {
        per_protocol!(self,
            codec => codec.release_stream(id, count, bytes),
            (),
            codec.release_stream(id, count, bytes));
    }

    /// Returns flow-control credit for what a stream's reader has consumed.
    ///
    /// ZT/1 acknowledges a message once the reader has finished processing it. gRPC has no
    /// acknowledgements, and counts a message as soon as it is taken from the buffer.
    #[inline]
    pub fn advance_stream(&mut self, id: u64, progress: Progress) {
        let count = per_protocol!(self, _codec => progress.finished, 0, progress.taken);
        self.release_stream(id, count, progress.taken_bytes);
    }

    /// Sends the batched stream acknowledgements, and the lazy ones that are due.
    pub fn flush_acknowledgements(&mut self, now: Time) {
        if let Some(codec) = self.zt() {
            codec.flush_acknowledgements(now);
        }
    }

    /// Permits a ZT/1 peer to acknowledge a stream lazily if a queue of `count_max` messages and
    /// `bytes_max` bytes holds several of its windows, and withdraws the permission otherwise.
    pub fn permit_lazy(&mut self, id: u64, count_max: u64, bytes_max: u64) {
        if let Some(codec) = self.zt() {
            codec.permit_lazy(id, count_max, bytes_max);
        }
    }

    /// Returns the flow-control limit that last refused a stream message, and forgets it.
    pub fn take_blocked(&mut self) -> Blocked {
        let output = Blocked {
            limit: Limit::SendBuffer,
            subject: None,
        };
        per_protocol!(self, codec => codec.take_blocked(), output, output)
    }

    /// Returns the flow-control limit that last refused to send a one-way message or to open a
    /// stream, and forgets it.
    pub fn take_opening_blocked(&mut self) -> Blocked {
        let blocked = self.take_blocked();
        let limit = per_protocol!(self, _codec => blocked.limit, blocked.limit, Limit::Calls);
        Blocked { limit, ..blocked }
    }

    /// The limit that currently blocks `caller`'s requests on `subject`, for diagnostics.
    #[must_use]
    pub fn request_limit(&self, caller: u64, subject: &str) -> Limit {
        per_protocol!(self, codec => codec.request_limit(caller, subject), Limit::SendBuffer, Limit::Calls)
    }

    /// Notes that the application is waiting for the next message of a stream.
    pub fn await_stream(&mut self, id: u64) {
        per_protocol!(self, codec => codec.await_stream(id), (), codec.await_stream(id));
    }

    /// Sends a stream's pending credit now, without the usual batching.
    pub fn flush_credit_stream(&mut self, id: u64) {
        if let Some(codec) = self.zt() {
            codec.flush_credit_stream(id);
        }
    }

    /// The ZT/1 connection, if that is the protocol.
    #[inline]
    pub fn zt(&mut self) -> Option<&mut Connection> {
        match self {
            Self::Zt(codec) | Self::Undecided(codec, _) => Some(codec),
            Self::Zeebe(_) | Self::External(_) => None,
        }
    }
}
