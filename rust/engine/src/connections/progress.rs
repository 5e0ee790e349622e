//! Measures whether a connection's output still moves, so that no timer ends a slow transfer.
//!
//! A ZT/1 peer reports what it has received. For the other protocols, the engine asks the kernel how
//! much of the socket's send queue the next host has acknowledged.

use ztransport_proto::Codec;
use ztransport_proto::external::SendProgress;
use ztransport_proto::limits::{PROGRESS_BYTES_MIN, PROGRESS_INTERVAL_MS};
use ztransport_proto::time::Time;

use super::Connection;
use super::state::{Shutdown, WriteHalf};
use crate::os::{Os, Socket};

/// The number of times that a blocked Zeebe connection checks its send queue within
/// `write_stall_ms`. It takes two checks to show progress.
const CHECKS_PER_STALL: u64 = 4;

/// The result of the last check of a Zeebe connection's send queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendQueue {
    checked_at: Time,
    /// The offsets of the first byte that was unacknowledged, and of the output's end.
    start: u64,
    end: u64,
}

impl SendQueue {
    pub(super) const EMPTY: SendQueue = SendQueue {
        checked_at: Time::ZERO,
        start: 0,
        end: 0,
    };
}

impl<O: Os> Connection<O> {
    /// Reports to a gRPC codec how far its output has got, if its next timeout depends on that.
    pub(super) fn report_send_progress(&mut self, now: Time) {
        let is_needed =
            matches!(&self.codec, Some(Codec::External(codec)) if codec.needs_send_progress(now));
        if let Some(progress) = is_needed.then(|| self.send_progress())
            && let Some(Codec::External(codec)) = &mut self.codec
        {
            codec.note_send_progress(progress);
        }
    }

    /// Asks the kernel how far the output has got.
    fn send_progress(&self) -> SendProgress {
        let under_way = self.socket.unacknowledged_bytes();
        SendProgress {
            accepted: self.bytes_sent + self.filter.pending_bytes() as u64,
            delivered: self.bytes_sent.saturating_sub(under_way),
        }
    }

    /// Returns the last time at which a stream's messages were seen to move.
    pub(crate) fn poll_progress(&mut self, now: Time, id: u64) -> Option<Time> {
        let progress = self.is_grpc().then(|| self.send_progress());
        match self.codec.as_mut()? {
            Codec::Zt(codec) => codec.poll_progress(now, id),
            Codec::External(codec) => codec.poll_progress(now, id, progress?),
            _ => None,
        }
    }

    /// Returns the time at which a blocked Zeebe connection checks its send queue. A connection that
    /// is not blocked checks it with each heartbeat.
    #[inline]
    pub(super) fn send_queue_check_at(&self) -> Option<Time> {
        let (WriteHalf::Blocked(since), Some(Codec::Zeebe(_))) = (self.write_half, &self.codec)
        else {
            return None;
        };
        let interval_ms = (self.limits.write_stall_ms / CHECKS_PER_STALL).max(PROGRESS_INTERVAL_MS);
        Some((since.max(self.send_queue.checked_at)).after_millis(interval_ms))
    }

    /// Restarts a Zeebe connection's timeouts if a part of its send queue has arrived (W-82).
    ///
    /// A queue that has arrived whole does not count, because the kernel of a frozen peer accepts
    /// small messages. The timeouts restart at the previous check, since the bytes may have stopped
    /// just after it.
    pub(super) fn check_send_queue(&mut self, now: Time) {
        let before = self.send_queue;
        let Some(Codec::Zeebe(codec)) = &mut self.codec else {
            return;
        };
        if now < before.checked_at.after_millis(PROGRESS_INTERVAL_MS) {
            return;
        }
        self.send_queue.checked_at = now;
        let least = before.start + PROGRESS_BYTES_MIN;
        if self.bytes_sent >= least {
            let start = (self.bytes_sent).saturating_sub(self.socket.unacknowledged_bytes());
            (self.send_queue.start, self.send_queue.end) = (start, self.bytes_sent);
            if (least..before.end).contains(&start) {
                codec.note_peer_progress(before.checked_at);
            }
        }
    }

    /// Postpones the end of a closed peer's connection while its last one-way messages still move.
    /// The deadline of a connection that has aged stays, because its peer may no longer be trusted.
    pub(super) fn extend_flush(&mut self, now: Time) {
        let is_due = self.phase_deadline.is_some_and(|at| at <= now);
        if is_due && self.shutdown == Shutdown::Flushing && !self.has_aged {
            let moved_at = self.codec.as_ref().and_then(Codec::peer_progress_at);
            let extended = moved_at.map(|at| at.after_millis(self.limits.write_stall_ms));
            self.phase_deadline = self.phase_deadline.max(extended);
        }
    }
}
