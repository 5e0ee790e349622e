//! Tells a slow transfer from a stalled one (W-95, W-102, W-103).
//!
//! A writer sees only its own socket. Behind a proxy's buffer, that can stay full or empty for
//! minutes while the peer reads all the time. Only the reader knows, so it reports its count.
//!
//! A sender that waits for an acknowledgement polls its stream. Each poll may send a probe: a PING,
//! whose PONG shows that all earlier output has arrived. While the PONG is late and the peer is not
//! silent, the link is working through a backlog. A node that forwards the stream polls the next hop
//! in the same way, and reports the result.

use super::Connection;
use super::input::Frame;
use crate::assembly::Key;
use crate::buffer::Reader;
use crate::event::Event;
use crate::flow_control::Flow;
use crate::frame::{Header, INQUIRY, Kind, ONWARD, PROGRESS};
use crate::limits::{FRAGMENT_BYTES_MAX, PROGRESS_BYTES_MIN, PROGRESS_INTERVAL_MS};
use crate::time::Time;

/// The size of a stream's id and the age of its progress in an ONWARD frame.
const ONWARD_ENTRY_BYTES: usize = 12;
const NANOS_PER_MILLI: u64 = 1_000_000;

/// How far the bytes of each direction have got.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The count in our last PROGRESS frame.
    reported: u64,
    /// The earliest time of the next report; `None` while no message is incomplete.
    next_report_at: Option<Time>,
    /// The count in the peer's last PROGRESS frame.
    read_by_peer: u64,
    read_by_peer_at: Option<Time>,
    /// `None` until either side polls a stream, which keeps most connections small.
    polls: Option<Box<Polls>>,
}

/// The state of our probes, and of the peer's inquiries.
#[derive(Debug, Default)]
struct Polls {
    probe: Option<Probe>,
    next_probe_at: Option<Time>,
    /// The output offset up to which a probe has shown that everything has arrived.
    delivered: u64,
    next_inquiry_at: Option<Time>,
}

/// A PING that awaits its PONG.
#[derive(Clone, Copy, Debug)]
struct Probe {
    ping: u64,
    /// The output offset of the frames that precede it.
    offset: u64,
    sent_at: Time,
}

impl Connection {
    fn put_skippable(&mut self, kind: u8, body: &[u8]) {
        let header = Header {
            kind,
            ..Header::new(Kind::Ping, 0, 0, 0)
        };
        self.output.put_control(header, body);
    }

    /// Sends PROGRESS if enough input has arrived since the last one.
    pub(super) fn report_progress(&mut self) {
        let count = self.statistics.received.wire_bytes + self.liveness.leftover() as u64;
        if count >= self.progress.reported + PROGRESS_BYTES_MIN {
            self.progress.reported = count;
            self.put_skippable(PROGRESS, &count.to_le_bytes());
        }
    }

    /// Reports at short intervals while a frame or a message is incomplete. The first interval
    /// after a pause passes without a report, so a message that arrives quickly causes none.
    pub(super) fn report_partial_input(&mut self) {
        let next_at = self.now.after_millis(PROGRESS_INTERVAL_MS);
        if self.hello_received && *self.progress.next_report_at.get_or_insert(next_at) <= self.now {
            self.progress.next_report_at = Some(next_at);
            self.report_progress();
        }
    }

    /// Records that the input so far ends with a whole message.
    #[inline]
    pub(super) fn note_complete_input(&mut self) {
        self.progress.next_report_at = None;
    }

    /// Handles a frame of a skippable type other than LAZY and LEAVE, which may be unknown (W-8).
    pub(super) fn handle_skippable(&mut self, frame: Frame<'_>, events: &mut Vec<Event>) {
        let body = frame.body();
        match (frame.header.kind, body.try_into()) {
            (PROGRESS, Ok(count)) => self.handle_progress(u64::from_le_bytes(count)),
            (INQUIRY, _) if body.is_empty() => self.handle_inquiry(events),
            (ONWARD, _) if body.len().is_multiple_of(ONWARD_ENTRY_BYTES) => {
                self.handle_onward(body);
            }
            _ => self.statistics.skipped_frames += 1,
        }
    }

    fn handle_progress(&mut self, count: u64) {
        let least = self.progress.read_by_peer + PROGRESS_BYTES_MIN;
        if (least..=self.output.sent_total()).contains(&count) {
            self.progress.read_by_peer = count;
            self.progress.read_by_peer_at = Some(self.now);
        }
    }

    /// A response takes time for each stream, so an INQUIRY that comes too soon is ignored.
    fn handle_inquiry(&mut self, events: &mut Vec<Event>) {
        let polls = self.progress.polls.get_or_insert_default();
        if Some(self.now) >= polls.next_inquiry_at {
            polls.next_inquiry_at = Some(self.now.after_millis(PROGRESS_INTERVAL_MS / 2));
            events.push(Event::ProgressInquiry);
        }
    }

    fn handle_onward(&mut self, body: &[u8]) {
        let mut reader = Reader::new(body);
        while let (Some(id), Some(age_ms)) = (reader.u64(), reader.u32()) {
            let age = u64::from(age_ms) * NANOS_PER_MILLI;
            let moved_at = Time::from_nanos(self.now.as_nanos().saturating_sub(age));
            if let Some(transit) = self.streams.get_mut(id).and_then(|it| it.transit.as_mut()) {
                transit.moved_at = transit.moved_at.max(Some(moved_at));
            }
        }
    }

    /// Answers [`Event::ProgressInquiry`] with the id of each forwarded stream, and the time at
    /// which its messages last moved on a later hop.
    pub fn report_onward(&mut self, now: Time, streams: &[(u64, Time)]) {
        if self.is_closed() {
            return;
        }
        for part in streams.chunks(FRAGMENT_BYTES_MAX / ONWARD_ENTRY_BYTES) {
            let mut body = Vec::with_capacity(part.len() * ONWARD_ENTRY_BYTES);
            for (id, moved_at) in part {
                let age_ms = now.saturating_since(*moved_at) / NANOS_PER_MILLI;
                body.extend(id.to_le_bytes());
                body.extend(u32::try_from(age_ms).unwrap_or(u32::MAX).to_le_bytes());
            }
            self.put_skippable(ONWARD, &body);
        }
    }

    /// Sends a probe unless one is outstanding or was just sent. Returns the number of a probe that
    /// is late although the peer has sent something since.
    fn probe(&mut self, now: Time) -> Option<u64> {
        let polls = self.progress.polls.get_or_insert_default();
        let is_due = Some(now) >= polls.next_probe_at;
        if let Some(probe) = polls.probe {
            if !self.liveness.is_answered(probe.ping) {
                let is_peer_active = self.liveness.last_input_at() > probe.sent_at;
                return (is_due && is_peer_active).then_some(probe.ping);
            }
            (polls.probe, polls.delivered) = (None, probe.offset);
        }
        if is_due {
            let ping = self.liveness.begin_ping(now);
            polls.next_probe_at = Some(now.after_millis(PROGRESS_INTERVAL_MS));
            polls.probe = Some(Probe {
                ping,
                offset: self.output.sent(),
                sent_at: now,
            });
            self.put_ping(ping);
            self.put_skippable(INQUIRY, &[]);
        }
        None
    }

    /// Returns the last time at which a stream's messages were on their way over a link that moved.
    /// Only repeated calls can find that out, so a waiting sender polls about twice a second.
    pub fn poll_progress(&mut self, now: Time, id: u64) -> Option<Time> {
        if self.is_closed() || !self.hello_received || !self.streams.contains(id) {
            return None;
        }
        let late_probe = self.probe(now);
        let delivered = self.progress.polls.as_ref()?.delivered;
        let is_queued = self.output.queues.contains(Key::Stream(id));
        let stream = self.streams.get_mut(id)?;
        // Other streams' messages may hold all of the connection's credit.
        let awaits_turn =
            stream.sent.is_settled() && self.blocking.flows.bytes(Flow::Stream(id)).is_some();
        let transit = stream.transit.get_or_insert_default();
        let is_unsent = is_queued || self.output.sent() < transit.end;
        if transit.count != Some(stream.sent.count()) {
            transit.count = (!is_queued).then(|| stream.sent.count());
            (transit.end, transit.last_probe) = (self.output.written(), None);
        }
        let is_delayed = late_probe.is_some_and(|ping| {
            awaits_turn
                || delivered < transit.end
                || *transit.last_probe.get_or_insert(ping) == ping
        });
        if is_unsent || is_delayed {
            transit.moved_at = transit.moved_at.max(Some(self.liveness.last_input_at()));
        }
        transit.moved_at
    }

    /// The time at which the peer last reported that more of our output had arrived.
    #[must_use]
    pub const fn peer_progress_at(&self) -> Option<Time> {
        self.progress.read_by_peer_at
    }
}
