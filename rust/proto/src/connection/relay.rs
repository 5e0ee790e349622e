//! One connection's part in passing credit through a node that forwards streams (W-104).
//!
//! Such a node returns a message's bytes to the *source* stream only when the reader of the *sink*
//! stream has returned them. That reader batches its credit, and cannot see that the source's sender
//! waits for it. So BLOCKED is passed on too, in the direction of the messages.

use std::collections::BTreeSet;
use std::ops::Range;

use super::Connection;
use crate::event::Event;

/// The streams that get one `Event::RelayChanged` when something happens to their credit.
#[derive(Debug, Default)]
pub(super) struct Relays {
    /// The sources whose event follows the peer's next BLOCKED, or their end.
    sources: BTreeSet<u64>,
    /// The sources whose event a BLOCKED has caused, until they are watched again.
    blocked: BTreeSet<u64>,
    /// The sinks whose event follows their next CREDIT, or their end.
    sinks: BTreeSet<u64>,
    /// The sinks for which we send BLOCKED until then.
    asking: BTreeSet<u64>,
}

/// Whether a stream's sender waits for credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SenderWait {
    /// It would send BLOCKED before it waits.
    None,
    /// It has so much in flight that it would wait without sending BLOCKED (W-32).
    Possible,
    /// It has sent BLOCKED, for this flow or another.
    Blocked,
}

impl Connection {
    /// The offsets of a stream's sent bytes that the peer has yet to credit; `None` if it will
    /// credit no more.
    pub fn uncredited_bytes(&mut self, id: u64) -> Option<Range<u64>> {
        let is_closed = self.is_closed();
        let stream = self.streams.get_mut(id)?;
        (!is_closed && !stream.reset_sent && !stream.peer_left).then(|| stream.sent.uncredited())
    }

    /// Whether credit may be withheld from a source. The budget's reserve must stay free, so that
    /// the paused readers of some forwarded streams cannot block those of the others.
    #[must_use]
    pub fn may_withhold(&self) -> bool {
        !self
            .held_locally
            .uses_reserve(self.settings.limits.shares())
    }

    /// Returns whether the sender of a source waits, and requests an event for when it says so or
    /// ends. Returns `None` if it sends no more, so that nothing is gained by withholding credit.
    pub fn watch_source(&mut self, id: u64) -> Option<SenderWait> {
        let window = self.settings.limits.stream_window();
        let stream = self.streams.get_mut(id).filter(|it| !it.peer_ended)?;
        let relays = self.relays.get_or_insert_default();
        relays.sources.insert(id);
        if relays.blocked.remove(&id) || self.reports.peer_is_blocked {
            Some(SenderWait::Blocked)
        } else if stream.received.peer_expects_credit(window) {
            Some(SenderWait::Possible)
        } else {
            Some(SenderWait::None)
        }
    }

    /// Requests an event for a sink's next CREDIT, and asks for that if the source's sender needs it.
    pub fn watch_sink(&mut self, id: u64, wait: SenderWait) {
        let window = self.peer.stream_window();
        let Some(stream) = self.streams.get_mut(id) else {
            return;
        };
        let relays = self.relays.get_or_insert_default();
        relays.sinks.insert(id);
        let must_ask = match wait {
            SenderWait::None => false,
            SenderWait::Possible => stream.sent.must_send_blocked(window),
            SenderWait::Blocked => true,
        };
        if must_ask {
            relays.asking.insert(id);
            self.send_blocked();
        }
    }

    /// Emits the events of the watched sources, after the peer's BLOCKED.
    pub(super) fn notify_sources(&mut self, events: &mut Vec<Event>) {
        let Some(relays) = &mut self.relays else {
            return;
        };
        while let Some(id) = relays.sources.pop_first() {
            relays.blocked.insert(id);
            events.push(Event::RelayChanged { id });
        }
    }

    /// Stops watching a source, and returns its event if it was watched.
    pub(super) fn unwatch_source(&mut self, id: u64) -> Option<Event> {
        let relays = self.relays.as_mut()?;
        relays.blocked.remove(&id);
        (relays.sources.remove(&id)).then_some(Event::RelayChanged { id })
    }

    /// Stops watching a sink, and returns its event if it was watched.
    #[inline]
    pub(super) fn unwatch_sink(&mut self, id: u64) -> Option<Event> {
        let relays = self.relays.as_mut()?;
        relays.sinks.remove(&id).then(|| {
            relays.asking.remove(&id);
            Event::RelayChanged { id }
        })
    }

    /// Repeats BLOCKED after a CREDIT frame, if a sink has not got its credit.
    #[inline]
    pub(super) fn ask_for_sinks(&mut self) {
        if (self.relays.as_ref()).is_some_and(|relays| !relays.asking.is_empty()) {
            self.send_blocked();
        }
    }

    /// Forgets a stream on which no more credit moves, so that its source need not wait for any.
    pub(super) fn end_relay(&mut self, id: u64) {
        self.unwatch_source(id);
        let event = self.unwatch_sink(id);
        self.pending.extend(event);
    }
}
