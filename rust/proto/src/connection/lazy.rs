//! Lazy acknowledgements: a stream's sender permits its reader to acknowledge later (W-96).
//!
//! A subscriber that keeps up would otherwise answer each message with a CREDIT frame, which costs
//! both sides as much as the message did.

use super::Connection;
use super::input::Frame;
use crate::error::Error;
use crate::event::Event;
use crate::frame::{Header, Kind, LAZY};

/// The sender's queue must hold this many times what a reader may consume without a CREDIT frame.
/// A reader reports at half its window, so these are four windows.
const REPORTS_PER_QUEUE_MIN: u64 = 8;

impl Connection {
    /// Permits the peer to acknowledge a stream lazily if a queue of `count_max` messages and
    /// `bytes_max` bytes holds several of its windows, and withdraws the permission otherwise.
    pub fn permit_lazy(&mut self, id: u64, count_max: u64, bytes_max: u64) {
        let delayed = self.peer.stream_window().unreported_max();
        let is_permitted = count_max / REPORTS_PER_QUEUE_MIN >= delayed.count
            && bytes_max / REPORTS_PER_QUEUE_MIN >= delayed.bytes;
        if !self.is_closed()
            && let Some(stream) = self.streams.get_mut(id)
            && std::mem::replace(&mut stream.is_peer_lazy, is_permitted) != is_permitted
        {
            let header = Header {
                kind: LAZY,
                ..Header::new(Kind::Ping, 0, 0, id)
            };
            self.output.put_control(header, &[is_permitted.into()]);
        }
    }

    pub(super) fn handle_lazy(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let id = frame.header.id;
        match frame.body() == [1] && !self.is_draining() {
            true => self.begin_laziness(id),
            false => self.end_laziness(id),
        }
        self.reports.lazy_frames += 1;
        match self.reports.lazy_frames <= 2 * self.streams.opened() {
            true => Ok(()),
            false => self.charge_overhead(),
        }
    }

    fn begin_laziness(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(id)
            && stream.is_sending()
            && !stream.peer_ended
            && !std::mem::replace(&mut stream.is_lazy, true)
        {
            let delayed = self.settings.limits.stream_window().unreported_max();
            self.pending.push(Event::StreamLazy {
                id,
                count_max: delayed.count * REPORTS_PER_QUEUE_MIN,
                bytes_max: delayed.bytes * REPORTS_PER_QUEUE_MIN,
            });
        }
    }

    /// Makes a lazy stream an ordinary one, and sends the acknowledgement that it owes.
    pub(super) fn end_laziness(&mut self, id: u64) {
        let stream = self.streams.get_mut(id).filter(|stream| !stream.reset_sent);
        if stream.is_some_and(|stream| std::mem::take(&mut stream.is_lazy)) {
            self.pending.push(Event::StreamLazy {
                id,
                count_max: 0,
                bytes_max: 0,
            });
            self.flush_credit_stream(id);
        }
    }

    /// Sends all delayed acknowledgements at either side's GOAWAY, after which no stream is lazy.
    pub(super) fn end_all_laziness(&mut self) {
        self.report_streams();
        for id in self.streams.lazy_ids() {
            self.end_laziness(id);
        }
    }
}
