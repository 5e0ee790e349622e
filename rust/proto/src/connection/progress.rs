//! Reports how much of the peer's output has arrived (W-95).
//!
//! A writer sees only its own socket. Behind a proxy's buffer, that can stay full for minutes while
//! the peer reads all the time. Only the reader knows, so it reports its count with its pings.

use super::Connection;
use super::input::Frame;
use crate::frame::{Header, Kind, PROGRESS};
use crate::time::Time;

/// The least growth of the count that is reported, and that counts as progress. An idle connection
/// thus needs a report only every few minutes.
const PROGRESS_BYTES_MIN: u64 = 1_024;

/// The byte counts of the last PROGRESS frame in each direction.
#[derive(Debug, Default)]
pub(super) struct Progress {
    reported: u64,
    read_by_peer: u64,
    read_by_peer_at: Option<Time>,
}

impl Connection {
    /// Sends PROGRESS if enough input has arrived since the last one.
    pub(super) fn report_progress(&mut self) {
        let count = self.statistics.received.wire_bytes + self.liveness.leftover() as u64;
        if count >= self.progress.reported + PROGRESS_BYTES_MIN {
            self.progress.reported = count;
            let header = Header {
                kind: PROGRESS,
                ..Header::new(Kind::Ping, 0, 0, 0)
            };
            self.output.put_control(header, &count.to_le_bytes());
        }
    }

    /// Handles a frame of a skippable type other than LAZY: PROGRESS, or an unknown one (W-8).
    pub(super) fn handle_skippable(&mut self, frame: Frame<'_>) {
        let count = frame.body().try_into().map(u64::from_le_bytes);
        let (PROGRESS, Ok(count)) = (frame.header.kind, count) else {
            self.statistics.skipped_frames += 1;
            return;
        };
        let least = self.progress.read_by_peer + PROGRESS_BYTES_MIN;
        if (least..=self.output.sent_total()).contains(&count) {
            self.progress.read_by_peer = count;
            self.progress.read_by_peer_at = Some(self.now);
        }
    }

    /// The time at which the peer last reported that more of our output had arrived.
    #[must_use]
    pub const fn peer_progress_at(&self) -> Option<Time> {
        self.progress.read_by_peer_at
    }
}
