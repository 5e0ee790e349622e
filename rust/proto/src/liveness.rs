//! Liveness: the HELLO timeout, keepalive pings, and the minimum rate of frames.
//!
//! On thousands of idle connections, keepalives are all that a node does, and waking up for each
//! costs more than the packet. Two rules reduce that (W-48), and neither lengthens the silence that
//! a peer sees. Pings are due at common ticks, so that many connections share one wake-up. And an
//! idle dialer lets its PONG stand in for its own PING, which halves the packets. The acceptor is
//! the side that keeps pinging, because it has many connections and can batch its writes.
//!
//! On a slow link a PONG can wait behind minutes of data, so pings continue while one is
//! outstanding.

use crate::assembly::MinimumRate;
use crate::error::{Error, Reason, SLOW_FRAME};
use crate::limits::{Limits, OVERHEAD_BURST_MIN};
use crate::table::Role;
use crate::time::Time;

/// The number of steps ("ticks") into which the ping interval is divided. Ping times are rounded
/// down to a tick, so that many connections share one wake-up.
const TICKS_PER_INTERVAL: u64 = 50;
/// The accepting side pings this many ticks (fiftieths of the ping interval) early. Its PING then
/// arrives before the dialer's own is due, and an idle dialer can skip that one.
const ACCEPTOR_LEAD_TICKS: u64 = 2;
/// The number of consecutive keepalive pings that an idle dialer may skip because it has just sent
/// a PONG. It then sends one anyway, to refresh its estimate of the round-trip time.
const SKIPPED_PINGS_MAX: u8 = 11;
/// The maximum number of pings that await their PONG. A peer that was stalled reads them all at
/// once, which must not exhaust its overhead budget (W-50).
const OUTSTANDING_PINGS_MAX: u64 = OVERHEAD_BURST_MIN as u64 / 2;

/// A partially received frame.
#[derive(Clone, Copy, Debug)]
struct Partial {
    began: Time,
    bytes: usize,
}

/// The state of one connection's keepalive pings, and of the timeouts that detect a dead or slow
/// peer.
#[derive(Debug)]
pub(crate) struct Liveness {
    role: Role,
    min_rate: MinimumRate,
    timeout_ms: u32,
    interval_ms: u32,
    /// The longest gap between our pings: a third of the peer's liveness timeout.
    gap_ms_max: u32,
    /// The deadline for the peer's HELLO; `None` once it has arrived.
    hello_by: Option<Time>,
    last_input_at: Time,
    /// The number of bytes left unparsed from the last input. They are passed in again with the
    /// next input, and must not count as new activity of the peer.
    leftover: usize,
    partial: Option<Partial>,
    ping_at: Time,
    /// The ping that measures the round-trip time, and when it was sent.
    timed_ping: Option<(u64, Time)>,
    /// The number of the last PING, and when it was sent.
    last_ping: (u64, Time),
    /// The number of the last PING that got its PONG.
    last_pong: u64,
    /// The time at which we last sent a PONG, if that was after our own ping was last due.
    pong_sent_at: Option<Time>,
    /// The connection's total of sent and received messages when a ping was last due. If the total
    /// is unchanged at the next ping, the connection was idle in between.
    messages: u64,
    skips_left: u8,
    rtt_ns: u64,
    /// Whether the peer has half-closed the connection, so that silence is expected. Pings
    /// continue: if the peer is gone, writing them fails, which closes the connection (W-56).
    input_ended: bool,
}

impl Liveness {
    /// Starts the HELLO timeout at `now`.
    #[must_use]
    pub(crate) fn new(role: Role, limits: &Limits, min_rate: MinimumRate, now: Time) -> Self {
        Self {
            role,
            min_rate,
            timeout_ms: limits.liveness_timeout_ms,
            interval_ms: limits.ping_interval_ms,
            gap_ms_max: limits.ping_interval_ms,
            hello_by: Some(now.after_millis(limits.hello_timeout_ms.into())),
            last_input_at: now,
            leftover: 0,
            partial: None,
            ping_at: now,
            timed_ping: None,
            last_ping: (0, now),
            last_pong: 0,
            pong_sent_at: None,
            messages: 0,
            skips_left: 0,
            rtt_ns: 0,
            input_ended: false,
        }
    }

    /// Stops the HELLO timeout and schedules pings. They are sent at least three times within
    /// `timeout_ms`, the peer's liveness timeout.
    pub(crate) fn complete_handshake(&mut self, timeout_ms: u32, now: Time) {
        self.gap_ms_max = timeout_ms / 3;
        self.interval_ms = self.interval_ms.min(self.gap_ms_max);
        self.hello_by = None;
        self.ping_at = self.tick_after(now, TICKS_PER_INTERVAL);
    }

    /// The time at which the next ping is due: at most one ping interval after our PING or PONG at
    /// `sent`.
    fn ping_time_after(&self, sent: Time) -> Time {
        match self.role {
            Role::Dialer => self.tick_after(sent, TICKS_PER_INTERVAL),
            Role::Acceptor => self.tick_after(sent, TICKS_PER_INTERVAL - ACCEPTOR_LEAD_TICKS),
        }
    }

    /// The time `ticks` fiftieths of the ping interval after `start`, rounded down to a multiple of
    /// that step so that connections share wake-ups.
    fn tick_after(&self, start: Time, ticks: u64) -> Time {
        let tick = (u64::from(self.interval_ms) * 1_000_000 / TICKS_PER_INTERVAL).max(1);
        Time::from_nanos((start.as_nanos() / tick + ticks).saturating_mul(tick))
    }

    /// Restarts the liveness timeout if an input of `bytes` contains new data.
    #[inline]
    pub(crate) fn note_input(&mut self, now: Time, bytes: usize) {
        if bytes > self.leftover {
            self.last_input_at = now;
        }
    }

    /// The bytes that have arrived and are not parsed yet.
    pub(crate) const fn leftover(&self) -> usize {
        self.leftover
    }

    /// Tracks how fast an incomplete frame arrives, so that one below the minimum rate can time
    /// out.
    ///
    /// Parsing has left `leftover` bytes, and `partial` is whether those are an incomplete frame.
    /// It is the same frame as in the last call, unless `progress` shows that bytes were consumed.
    #[inline]
    pub(crate) fn note_parsed(
        &mut self,
        now: Time,
        leftover: usize,
        partial: bool,
        progress: bool,
    ) {
        self.leftover = leftover;
        if !partial || leftover == 0 {
            self.partial = None;
            return;
        }
        let before = self.partial.filter(|_| !progress);
        let began = before.map_or(now, |partial| partial.began);
        self.partial = Some(Partial {
            began,
            bytes: leftover,
        });
    }

    /// Handles the end of input: stops the timeouts and schedules an immediate ping.
    pub(crate) fn end(&mut self, now: Time) {
        (self.input_ended, self.partial, self.hello_by) = (true, None, None);
        self.ping_at = now;
    }

    /// Extends the timeouts by `nanos`, during which the local event loop was stalled (W-49).
    pub(crate) fn extend_deadlines(&mut self, nanos: u64, now: Time) {
        self.last_input_at = self.last_input_at.after_nanos(nanos).min(now);
        self.hello_by = self.hello_by.map(|by| by.after_nanos(nanos));
        if let Some(partial) = &mut self.partial {
            partial.began = partial.began.after_nanos(nanos).min(now);
        }
    }

    /// The time of the next ping or timeout.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        if self.input_ended {
            return Some(self.ping_at);
        }
        let partial = self
            .partial
            .map(|partial| self.min_rate.deadline(partial.began, partial.bytes));
        let next = self
            .hello_by
            .unwrap_or_else(|| self.ping_at.min(self.silent_at()));
        Some(partial.map_or(next, |partial| partial.min(next)))
    }

    fn silent_at(&self) -> Time {
        self.last_input_at.after_millis(self.timeout_ms.into())
    }

    /// Fails if HELLO is overdue, the peer is silent, or a frame is arriving too slowly.
    pub(crate) fn check(&self, now: Time) -> Result<(), Error> {
        if self.input_ended {
            return Ok(());
        }
        if self.hello_by.is_some_and(|by| by <= now) {
            return Err(Error::new(Reason::NoHello, "no HELLO came in time"));
        }
        if self.hello_by.is_none() && self.silent_at() <= now {
            return Err(Error::new(
                Reason::Silent,
                "nothing was heard of the peer for too long",
            ));
        }
        let deadline = |partial: Partial| self.min_rate.deadline(partial.began, partial.bytes);
        if self.partial.is_some_and(|partial| deadline(partial) <= now) {
            return Err(Error::new(Reason::SlowFrame, SLOW_FRAME));
        }
        Ok(())
    }

    /// Whether the ping interval has passed, so that `ping` should be called.
    #[must_use]
    pub(crate) fn is_ping_due(&self, now: Time) -> bool {
        self.hello_by.is_none() && self.ping_at <= now
    }

    /// Records that a PONG was queued, which shows the peer that this side is alive.
    pub(crate) fn note_pong_sent(&mut self, now: Time) {
        self.pong_sent_at = Some(now);
    }

    /// Postpones a due PING if the PONG that an idle dialer sent recently has already shown the
    /// peer that it is alive. Returns whether the PING was postponed.
    fn skip_ping(&mut self, now: Time, messages: u64) -> bool {
        let is_idle = std::mem::replace(&mut self.messages, messages) == messages;
        let may_skip = self.role == Role::Dialer && self.skips_left > 0 && !self.input_ended;
        let next = (self.pong_sent_at.take()).map(|sent| self.ping_time_after(sent));
        let Some(next) = next.filter(|next| is_idle && may_skip && *next > now) else {
            return false;
        };
        self.ping_at = next;
        self.skips_left -= 1;
        true
    }

    /// Restarts the ping interval and returns the payload of the PING to send. Returns `None` if the
    /// ping is skipped. `messages` counts all messages that the connection has sent and received.
    pub(crate) fn ping(&mut self, now: Time, messages: u64) -> Option<u64> {
        if self.skip_ping(now, messages) {
            return None;
        }
        self.ping_at = self.ping_time_after(now);
        if self.can_await_pong() && !self.input_ended {
            return None;
        }
        self.skips_left = SKIPPED_PINGS_MAX;
        Some(self.begin_ping(now))
    }

    /// Records a PING that is sent now, and returns its payload.
    pub(crate) fn begin_ping(&mut self, now: Time) -> u64 {
        self.last_ping = (self.last_ping.0 + 1, now);
        self.timed_ping.get_or_insert(self.last_ping);
        self.last_ping.0
    }

    pub(crate) const fn is_answered(&self, ping: u64) -> bool {
        self.last_pong >= ping
    }

    pub(crate) const fn last_input_at(&self) -> Time {
        self.last_input_at
    }

    /// Whether a PONG is outstanding, and the next PING can wait for it for another interval.
    fn can_await_pong(&self) -> bool {
        let (number, sent) = self.last_ping;
        match number - self.last_pong {
            0 => false,
            OUTSTANDING_PINGS_MAX.. => true,
            _ => self.ping_at <= sent.after_millis(self.gap_ms_max.into()),
        }
    }

    /// Updates the round-trip time from a PONG. Returns `false` if it matches no outstanding PING.
    pub(crate) fn pong(&mut self, value: u64, now: Time) -> bool {
        if value <= self.last_pong || value > self.last_ping.0 {
            return false;
        }
        self.last_pong = value;
        let Some((_, sent)) = self.timed_ping.take_if(|(timed, _)| *timed <= value) else {
            return true;
        };
        let sample = now.saturating_since(sent).max(1);
        self.rtt_ns = match self.rtt_ns {
            0 => sample,
            rtt => rtt - rtt / 8 + sample / 8,
        };
        true
    }

    /// The smoothed round-trip time in nanoseconds, 0 while unknown.
    #[must_use]
    pub(crate) const fn rtt_ns(&self) -> u64 {
        self.rtt_ns
    }
}
