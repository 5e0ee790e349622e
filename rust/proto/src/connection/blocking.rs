//! The sender's side of flow control: what is blocked, and when it may retry.

use super::Connection;
use crate::event::{Event, SendError};
use crate::flow_control::{Blocked, Claim, Flow, Limit, Need, Sender, Waiters, Window};
use crate::frame::{Header, Kind};
use crate::time::Time;

/// Everything that is blocked. Each entry gets one event.
#[derive(Debug, Default)]
pub(super) struct Blocking {
    pub(super) flows: Waiters,
    /// Whether a flow waits for the output to drain.
    awaits_output: bool,
    /// When to wake further flows, in case those that were woken send nothing.
    pub(super) retry_at: Option<Time>,
    pub(super) requests: RequestWaits,
    /// Whether BLOCKED was sent since the last credit.
    pub(super) has_asked: bool,
    last: Blocked,
}

/// What blocked requests wait for. The driver queues the requests.
#[derive(Debug, Default)]
pub(super) struct RequestWaits {
    pub(super) credit: bool,
    pub(super) output: bool,
    /// A turn among the messages in fragments (W-19).
    pub(super) turn: bool,
}

impl Connection {
    /// Admits a message, or queues its flow.
    #[inline(always)]
    pub(super) fn check_flow(&mut self, flow: Flow, bytes: usize) -> Result<(), SendError> {
        let has_credit = match self.need(flow, bytes) {
            Need::Window { .. } => false,
            Need::Budget {
                claim,
                takes_number,
            } => {
                self.ours.allows_message(claim, self.peer.shares())
                    && (!takes_number || self.has_number())
            }
        };
        // The number of streams bounds what their openings add to the output.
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
                None => Need::Window { must_ask: false },
            },
            Flow::Opening(_) => Need::Budget {
                claim: Claim::new(0, bytes, true),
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

    /// A flow that is refused twice is woken when the smaller of its messages fits.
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
            _ => Limit::ConnectionBytes,
        };
        if sent.must_ask(window) {
            self.ask_for_credit();
        }
        SendError::NoCredit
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

    /// Why the last message or opening of a stream was refused, once.
    pub fn take_blocked(&mut self) -> Blocked {
        std::mem::take(&mut self.blocking.last)
    }

    pub(super) fn ask_for_credit(&mut self) {
        if !self.blocking.has_asked && self.greeted {
            self.blocking.has_asked = true;
            self.output
                .put_control(Header::new(Kind::Blocked, 0, 0, 0), &[]);
        }
    }

    /// The credit of a flow has changed.
    pub(super) fn reconsider(&mut self, flow: Flow) {
        self.ours.is_less = true;
        if let Some(bytes) = self.blocking.flows.bytes(flow) {
            self.enqueue(flow, bytes);
        }
    }

    /// The peer's HELLO has raised the limits.
    pub(super) fn reconsider_all(&mut self) {
        self.ours.is_less = true;
        for flow in self.blocking.flows.flows() {
            self.reconsider(flow);
        }
    }

    /// A flow waits no more, so the one behind it may fit. Returns whether it was waiting.
    pub(super) fn unblock(&mut self, flow: Flow) -> bool {
        let was_waiting = self.blocking.flows.remove(flow);
        self.ours.is_less |= was_waiting;
        was_waiting
    }

    /// Output has left: flows that were woken have had their turn.
    pub(super) fn note_output_taken(&mut self) {
        self.blocking.awaits_output |= self.blocking.retry_at.is_some();
    }

    /// Gives the events that commands and the departure of output have caused. They make
    /// [`poll_timeout`](Self::poll_timeout) say [`Time::ZERO`].
    pub fn poll_events(&mut self, events: &mut Vec<Event>) {
        self.push_due(events);
    }

    /// Whether events wait that no input has caused.
    pub(super) fn has_due(&self) -> bool {
        !self.pending.is_empty()
            || self.are_flows_due()
            || self.are_requests_due()
            || self.has_ready()
    }

    fn is_output_low(&self) -> bool {
        self.output.bytes() <= self.settings.limits.output_bytes_low
    }

    fn are_flows_due(&self) -> bool {
        let blocking = &self.blocking;
        self.ours.is_less && blocking.flows.is_interested()
            || blocking.awaits_output && self.is_output_low()
            || blocking.retry_at.is_some_and(|at| at <= self.now)
    }

    fn are_requests_due(&self) -> bool {
        let waits = &self.blocking.requests;
        waits.credit && self.ours.is_less
            || waits.output && self.is_output_low()
            || waits.turn && self.output.lanes.can_start()
    }

    #[inline]
    pub(super) fn push_due(&mut self, events: &mut Vec<Event>) {
        events.append(&mut self.pending);
        if self.are_flows_due() {
            self.wake_flows(events);
        }
        if self.are_requests_due() {
            self.blocking.requests = RequestWaits::default();
            events.push(Event::RequestRoom);
        }
        self.ours.is_less = false;
        if self.has_ready() {
            self.start_postponed(events);
        }
    }

    fn wake_flows(&mut self, events: &mut Vec<Event>) {
        let (held, shares, has_number) = (self.ours, self.peer.shares(), self.has_number());
        let (space, blocking) = (self.output_space(), &mut self.blocking);
        let has_more = blocking.flows.wake(held, shares, has_number, space, events);
        blocking.awaits_output = has_more && space == 0;
        blocking.retry_at = (has_more && space > 0).then(|| self.now.after_millis(1));
        if blocking.flows.must_ask(held, shares, has_number) {
            self.ask_for_credit();
        }
    }
}
