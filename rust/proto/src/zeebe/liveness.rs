//! Liveness: the handshake timeout, the heartbeat timeout, and the minimum rate of frames.

use crate::assembly::MinimumRate;
use crate::error::{Error, Reason, SLOW_FRAME};
use crate::limits::Limits;
use crate::time::Time;

/// A partially received frame.
#[derive(Clone, Copy, Debug)]
struct Partial {
    /// The frame's sequence number, which distinguishes it from the next partial frame.
    frame: u64,
    began: Time,
    bytes: usize,
}

/// The state of the timeouts that detect a dead or slow Zeebe peer.
#[derive(Debug)]
pub(super) struct Liveness {
    min_rate: MinimumRate,
    /// The deadline for the peer's handshake; `None` once it has arrived.
    handshake_by: Option<Time>,
    last_input_at: Time,
    /// The number of bytes left unparsed from the last input. They are passed in again with the
    /// next input, and must not count as new activity of the peer.
    leftover: usize,
    partial: Option<Partial>,
    /// The time at which we paused reading, because too many of the peer's requests are pending.
    paused: Option<Time>,
    input_ended: bool,
}

impl Liveness {
    pub(super) fn new(limits: &Limits, now: Time) -> Self {
        let min_rate = MinimumRate {
            grace_ms: limits.assembly_grace_ms,
            bytes_per_second_min: limits.assembly_bytes_per_second_min,
        };
        Self {
            min_rate,
            handshake_by: Some(now.after_millis(limits.hello_timeout_ms.into())),
            last_input_at: now,
            leftover: 0,
            partial: None,
            paused: None,
            input_ended: false,
        }
    }

    /// Stops the handshake timeout.
    pub(super) fn complete_handshake(&mut self) {
        self.handshake_by = None;
    }

    /// Restarts the liveness timeout if an input of `bytes` contains new data.
    #[inline]
    pub(super) fn note_input(&mut self, now: Time, bytes: usize) {
        if bytes > self.leftover {
            self.last_input_at = now;
        }
    }

    /// Restarts the liveness timeout, because the peer has accepted more of a backlog of output.
    pub(super) fn note_progress(&mut self, at: Time) {
        self.last_input_at = self.last_input_at.max(at);
    }

    /// Tracks how fast an incomplete frame arrives, so that one below the minimum rate can time
    /// out. Parsing has left `leftover` bytes, and `bytes` of the frame with sequence number
    /// `frame` have arrived.
    #[inline]
    pub(super) fn note_parsed(&mut self, now: Time, leftover: usize, frame: u64, bytes: usize) {
        self.leftover = leftover;
        let before = self.partial.filter(|partial| partial.frame == frame);
        let began = before.map_or(now, |partial| partial.began);
        self.partial = (bytes > 0).then_some(Partial {
            frame,
            began,
            bytes,
        });
    }

    /// Records that we paused or resumed reading. The peer's timeouts are extended by the time
    /// spent paused.
    pub(super) fn pause(&mut self, now: Time, paused: bool) {
        if paused {
            self.paused.get_or_insert(now);
        } else if let Some(since) = self.paused.take() {
            self.extend_deadlines(now.saturating_since(since), now);
        }
    }

    /// Handles the end of input, which stops all timeouts.
    pub(super) fn end(&mut self) {
        (self.input_ended, self.partial, self.handshake_by) = (true, None, None);
    }

    /// Extends the timeouts by `nanos`, during which this side was stalled or not reading.
    pub(super) fn extend_deadlines(&mut self, nanos: u64, now: Time) {
        self.last_input_at = self.last_input_at.after_nanos(nanos).min(now);
        self.handshake_by = self.handshake_by.map(|by| by.after_nanos(nanos));
        if let Some(partial) = &mut self.partial {
            partial.began = partial.began.after_nanos(nanos).min(now);
        }
    }

    fn slow_at(&self) -> Option<Time> {
        let partial = self.partial?;
        Some(self.min_rate.deadline(partial.began, partial.bytes))
    }

    fn silent_at(&self, timeout_ms: Option<u32>) -> Option<Time> {
        Some(self.last_input_at.after_millis(timeout_ms?.into()))
    }

    /// The time of the next timeout. `timeout_ms` is the liveness timeout, if heartbeats are
    /// enabled.
    pub(super) fn next_deadline(&self, timeout_ms: Option<u32>) -> Option<Time> {
        if self.input_ended || self.paused.is_some() {
            return None;
        }
        let all = [
            self.handshake_by,
            self.slow_at(),
            self.silent_at(timeout_ms),
        ];
        all.into_iter().flatten().min()
    }

    /// Fails if the handshake is overdue, the peer is silent, or a frame is arriving too slowly.
    pub(super) fn check(&self, now: Time, timeout_ms: Option<u32>) -> Result<(), Error> {
        let is_due = |at: Option<Time>| at.is_some_and(|at| at <= now);
        if self.input_ended || self.paused.is_some() {
            return Ok(());
        }
        if is_due(self.handshake_by) {
            return Err(Error::new(
                Reason::NoHello,
                "no Zeebe handshake arrived in time",
            ));
        }
        if is_due(self.silent_at(timeout_ms)) {
            let detail = "the peer sent no heartbeat or other data for too long";
            return Err(Error::new(Reason::Silent, detail));
        }
        if is_due(self.slow_at()) {
            return Err(Error::new(Reason::SlowFrame, SLOW_FRAME));
        }
        Ok(())
    }
}
