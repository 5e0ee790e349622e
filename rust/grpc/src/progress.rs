//! Tells a slow transfer from a stalled one, for the server and the client.
//!
//! HTTP/2 has no frame that shows the arrival of data, and its probes wait behind that data. So a
//! sender watches its kernel's send queue. That shows only the next hop, and a sandbox may hide it.
//! Our server therefore also reports what it has received, in an extension frame (RFC 9113 section
//! 5.5). Some clients fail on unknown frames, so only one that sends [`REPORT_SETTING`] gets them.

use ztransport_proto::limits::{PROGRESS_BYTES_MIN, PROGRESS_INTERVAL_MS};
use ztransport_proto::time::Time;

/// The entry of SETTINGS with which a client asks for reports: an experimental id, and the value 1.
pub(crate) const REPORT_SETTING: [u8; 6] = [0xf7, 0x7a, 0, 0, 0, 1];
/// The header of a report: a frame of an experimental type on stream 0. Its payload is the number of
/// bytes that the server has received.
pub(crate) const REPORT_HEAD: [u8; 9] = [0, 0, 8, 0xf7, 0, 0, 0, 0, 0];
pub(crate) const REPORT_BYTES: usize = REPORT_HEAD.len() + size_of::<u64>();

/// A range of the output that has not arrived yet, as offsets in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backlog {
    start: u64,
    pub(crate) end: u64,
    pub(crate) check_at: Time,
}

/// What has become of a backlog since its last check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Movement {
    None,
    /// A part has arrived, so the link is slow and works.
    Partial,
    /// The rest has arrived. It may have been merely in flight.
    Complete,
}

impl Backlog {
    pub(crate) fn new(now: Time, start: u64, end: u64) -> Option<Self> {
        (start < end).then(|| Self {
            start,
            end,
            check_at: now.after_millis(PROGRESS_INTERVAL_MS),
        })
    }

    /// Removes the bytes below the offset `delivered` from a backlog, if there is one.
    pub(crate) fn advance(backlog: &mut Option<Self>, now: Time, delivered: u64) -> Movement {
        let Some(Self { start, end, .. }) = *backlog else {
            return Movement::None;
        };
        *backlog = Self::new(now, delivered.max(start), end);
        match backlog {
            None => Movement::Complete,
            Some(_) if delivered > start => Movement::Partial,
            Some(_) => Movement::None,
        }
    }
}

/// Decides when a server sends a report of progress.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    reported: u64,
    /// The earliest time of the next report; `None` while no request is incomplete.
    next_at: Option<Time>,
    is_due: bool,
}

impl Reporter {
    /// Records input that brings the total to `received`, and returns whether a report is due. A
    /// request that arrives within one interval causes none.
    pub(crate) fn note_input(&mut self, now: Time, received: u64, is_receiving: bool) -> bool {
        let next_at = now.after_millis(PROGRESS_INTERVAL_MS);
        if !is_receiving {
            self.next_at = None;
        } else if *self.next_at.get_or_insert(next_at) <= now
            && received >= self.reported + PROGRESS_BYTES_MIN
        {
            (self.reported, self.next_at, self.is_due) = (received, Some(next_at), true);
        }
        self.is_due
    }

    /// Returns the frame of the report that is due, at most once.
    pub(crate) fn take(&mut self) -> Option<Vec<u8>> {
        let frame = || [&REPORT_HEAD[..], &self.reported.to_be_bytes()].concat();
        std::mem::take(&mut self.is_due).then(frame)
    }
}
