//! The sender's side of flow control: refuses messages that lack credit or buffer space, and emits
//! an event when they may be retried.
//!
//! The connection never queues a refused message. It records only the subject or stream (the
//! "flow") and the message's size; the caller keeps the message and sends it again after the event.

use std::collections::BTreeSet;

use super::Connection;
use crate::event::{Event, SendError};
use crate::flow_control::{Blocked, Claim, Flow, Limit, Need, Sender, Waiters, Window};
use crate::frame::{Header, Kind};
use crate::time::Time;

/// The subjects, streams and requests that flow control has refused to send. Each blocked subject
/// or stream gets its own event when it may retry; all requests share one event.
#[derive(Debug, Default)]
pub(super) struct Blocking {
    pub(super) flows: Waiters,
    /// Whether a blocked subject or stream is waiting for the send buffer to drain.
    awaits_output: bool,
    /// The time at which to wake more blocked senders, in case those already woken send nothing.
    pub(super) retry_at: Option<Time>,
    pub(super) requests: RequestWaits,
    /// Whether we have sent a BLOCKED frame, which asks the peer for flow-control credit, since its
    /// last CREDIT frame arrived.
    pub(super) has_sent_blocked: bool,
    /// The subjects on which a stream can open only after one of our streams has closed.
    openers: BTreeSet<u16>,
    last: Blocked,
}

/// The resources for which refused requests are waiting. Only these flags are kept here: the code
/// that drives the connection queues the requests and retries them.
#[derive(Debug, Default)]
pub(super) struct RequestWaits {
    pub(super) credit: bool,
    pub(super) output: bool,
    /// Whether a request is waiting because too many fragmented messages are in progress (W-19).
    pub(super) send_queue: bool,
    /// `SendQueues::ended` when a request began to wait for the rest of its predecessor (W-19).
    pub(super) predecessor: Option<u64>,
}

impl RequestWaits {
    /// Whether a request waits for our own output, and not for the peer's credit.
    pub(super) const fn awaits_output(&self) -> bool {
        self.output || self.send_queue || self.predecessor.is_some()
    }
}

impl Connection {
    /// Checks that there is flow-control credit and send buffer space for a message of `bytes`. If
    /// not, registers its subject or stream as blocked and returns the error.
    #[inline(always)]
    pub(super) fn check_flow(&mut self, flow: Flow, bytes: usize) -> Result<(), SendError> {
        let has_credit = match self.need(flow, bytes) {
            Need::Window { .. } => false,
            Need::Budget {
                claim,
                takes_number,
            } => {
                self.held_by_peer.allows_message(claim, self.peer.shares())
                    && (!takes_number || self.has_number())
            }
        };
        // Opening a stream ignores the send buffer's limit, because `streams_max` already bounds
        // that output.
        match has_credit && (self.output_space() > 0 || matches!(flow, Flow::Opening(_))) {
            true => Ok(()),
            false => Err(self.block(flow, bytes, has_credit)),
        }
    }

    #[inline(always)]
    fn need(&mut self, flow: Flow, bytes: usize) -> Need {
        match flow {
            Flow::Subject(number) => {
                let sent = self.subjects.credit(number);
                let is_first = sent.is_settled();
                sent.need(bytes, self.peer.subject_window(), is_first, is_first)
            }
            Flow::Stream(id) => match self.streams.get_mut(id) {
                Some(stream) => {
                    stream
                        .sent
                        .need(bytes, self.peer.stream_window(), stream.is_awaited, false)
                }
                None => Need::Window {
                    must_send_blocked: false,
                },
            },
            Flow::Opening(_) => Need::Budget {
                claim: Claim::opening(bytes),
                takes_number: false,
            },
        }
    }

    fn has_number(&self) -> bool {
        self.subjects.has_number(self.peer.subjects_max)
    }

    #[inline]
    fn output_space(&self) -> u64 {
        let high = self.settings.limits.output_bytes_high;
        high.saturating_sub(self.output.bytes()) as u64
    }

    /// Registers a subject or stream as blocked, records which limit refused its message, and asks
    /// the peer for credit with BLOCKED if necessary. If it was blocked already, it is woken when
    /// the smaller of the two refused messages fits.
    #[cold]
    fn block(&mut self, flow: Flow, bytes: usize, has_credit: bool) -> SendError {
        let bytes = bytes.min(self.blocking.flows.bytes(flow).unwrap_or(bytes));
        let need = self.enqueue(flow, bytes);
        self.blocking.last.subject = match flow {
            Flow::Subject(number) | Flow::Opening(number) => Some(number),
            Flow::Stream(_) => None,
        };
        if has_credit {
            self.blocking.awaits_output = true;
            self.blocking.last.limit = Limit::SendBuffer;
            return SendError::WouldBlock;
        }
        let (sent, window, count_limit) = self.window_of(flow);
        self.blocking.last.limit = match need {
            Need::Budget {
                takes_number: true, ..
            } if !self.has_number() => Limit::Subjects,
            _ if sent.unconsumed() >= window.count.into() => count_limit,
            Need::Window { .. } if sent.may_window_grow(window) => Limit::Window,
            _ => Limit::ConnectionBytes,
        };
        if sent.must_send_blocked(window) {
            self.send_blocked();
        }
        match flow {
            Flow::Opening(subject)
                if !self
                    .held_by_peer
                    .allows_opening(Claim::opening(bytes), self.peer.shares()) =>
            {
                self.block_opening(subject, Limit::Openings)
            }
            _ => SendError::NoCredit,
        }
    }

    /// Refuses to open a stream on `subject` until one of our streams has closed.
    pub(super) fn block_opening(&mut self, subject: u16, limit: Limit) -> SendError {
        self.blocking.openers.insert(subject);
        self.blocking.last = Blocked {
            limit,
            subject: Some(subject),
        };
        SendError::NoCredit
    }

    pub(super) fn wake_openers(&mut self) {
        while let Some(subject) = self.blocking.openers.pop_first() {
            self.pending.push(Event::SubjectCredit { subject });
        }
    }

    fn enqueue(&mut self, flow: Flow, bytes: usize) -> Need {
        let is_counted = matches!(flow, Flow::Stream(_) | Flow::Subject(1..));
        let sent = is_counted.then(|| self.window_of(flow).0.count());
        let need = self.need(flow, bytes);
        self.blocking.flows.insert(flow, sent, bytes, need);
        need
    }

    fn window_of(&mut self, flow: Flow) -> (Sender, Window, Limit) {
        let sent = match flow {
            Flow::Subject(number) => {
                return (
                    *self.subjects.credit(number),
                    self.peer.subject_window(),
                    Limit::SubjectCount,
                );
            }
            Flow::Stream(id) => self.streams.get_mut(id).map(|stream| stream.sent),
            Flow::Opening(_) => None,
        };
        (
            sent.unwrap_or_default(),
            self.peer.stream_window(),
            Limit::StreamCount,
        )
    }

    /// Returns the flow-control limit that last refused to send a message or to open a stream, and
    /// forgets it.
    pub fn take_blocked(&mut self) -> Blocked {
        std::mem::take(&mut self.blocking.last)
    }

    pub(super) fn send_blocked(&mut self) {
        if !self.blocking.has_sent_blocked && self.hello_received {
            self.blocking.has_sent_blocked = true;
            self.output
                .put_control(Header::new(Kind::Blocked, 0, 0, 0), &[]);
        }
    }

    /// Recomputes which resource a blocked subject or stream waits for, after its flow-control
    /// credit has changed.
    pub(super) fn reconsider(&mut self, flow: Flow) {
        self.held_by_peer.was_freed = true;
        if let Some(bytes) = self.blocking.flows.bytes(flow) {
            self.enqueue(flow, bytes);
        }
    }

    /// Recomputes which resource each blocked subject or stream waits for, after the peer's HELLO
    /// has replaced the initial minimum limits with its own.
    pub(super) fn reconsider_all(&mut self) {
        self.held_by_peer.was_freed = true;
        for flow in self.blocking.flows.flows() {
            self.reconsider(flow);
        }
    }

    /// Removes a subject or stream from the queues of blocked senders, which may let the next in
    /// line proceed. Returns whether it was blocked.
    pub(super) fn unblock(&mut self, flow: Flow) -> bool {
        let was_waiting = self.blocking.flows.remove(flow);
        self.held_by_peer.was_freed |= was_waiting;
        was_waiting
    }

    /// Notes that output was sent. The blocked senders that were woken earlier have thus had their
    /// chance to send, so more can be woken without waiting for the `retry_at` timer.
    pub(super) fn note_output_sent(&mut self) {
        self.blocking.awaits_output |= self.blocking.retry_at.is_some();
    }

    /// Appends the events that did not come from input, but from the application's own calls or
    /// from sending output. While any are pending, [`poll_timeout`](Self::poll_timeout) returns
    /// [`Time::ZERO`].
    pub fn poll_events(&mut self, events: &mut Vec<Event>) {
        self.push_pending_events(events);
    }

    /// Whether `poll_events` has work to do.
    pub(super) fn has_pending_events(&self) -> bool {
        !self.pending.is_empty()
            || self.are_flows_due()
            || self.are_requests_due()
            || self.can_start_postponed()
    }

    fn is_output_low(&self) -> bool {
        self.output.bytes() <= self.settings.limits.output_bytes_low
    }

    fn are_flows_due(&self) -> bool {
        let blocking = &self.blocking;
        self.held_by_peer.was_freed && blocking.flows.is_interested()
            || blocking.awaits_output && self.is_output_low()
            || blocking.retry_at.is_some_and(|at| at <= self.now)
    }

    fn are_requests_due(&self) -> bool {
        let waits = &self.blocking.requests;
        waits.credit && self.held_by_peer.was_freed
            || waits.output && self.is_output_low()
            || waits.send_queue && self.output.queues.can_start()
            || (waits.predecessor).is_some_and(|ended| ended != self.output.queues.ended())
    }

    #[inline]
    pub(super) fn push_pending_events(&mut self, events: &mut Vec<Event>) {
        events.append(&mut self.pending);
        if self.are_flows_due() {
            self.wake_flows(events);
        }
        if self.are_requests_due() {
            self.blocking.requests = RequestWaits::default();
            events.push(Event::RequestCredit);
        }
        self.held_by_peer.was_freed = false;
        if self.can_start_postponed() {
            self.start_postponed(events);
        }
    }

    fn wake_flows(&mut self, events: &mut Vec<Event>) {
        let (held, shares, has_number) = (self.held_by_peer, self.peer.shares(), self.has_number());
        let (space, blocking) = (self.output_space(), &mut self.blocking);
        let has_more = blocking.flows.wake(held, shares, has_number, space, events);
        blocking.awaits_output = has_more && space == 0;
        blocking.retry_at = (has_more && space > 0).then(|| self.now.after_millis(1));
        if blocking.flows.must_send_blocked(held, shares, has_number) {
            self.send_blocked();
        }
    }
}
