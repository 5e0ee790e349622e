//! The state machine of one measurement window, without I/O: decides when to send, and tracks
//! operations in flight.
//!
//! In an open loop, every send is scheduled before the window begins. One that cannot start on time
//! keeps its scheduled time, from which its latency is measured. So a slow server cannot hide its
//! delay by slowing the generator down (coordinated omission).

use crate::tally::Tally;
use crate::timeline::Timeline;

/// How long after the end of a measurement the generator may still start sends that are behind
/// schedule, in nanoseconds.
pub(crate) const OVERRUN_NANOS_MAX: u64 = 2_000_000_000;
/// How long to wait for replies after the last send, in nanoseconds.
pub(crate) const DRAIN_NANOS_MAX: u64 = 7_000_000_000;

/// How long an open-loop send may wait to share a write with the next ones, in nanoseconds. At high
/// rates, one system call per message would make the generator the bottleneck. The wait counts as
/// send delay.
pub(crate) const COALESCE_NANOS_MAX: u64 = 50_000;

/// The generator's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Start the operation that was scheduled for `intended`.
    Send { intended: u64 },
    /// Wait for input, at most until this time.
    At(u64),
    /// Nothing more will be sent.
    Done,
}

/// The times at which the operations of a measurement should start.
#[derive(Debug)]
pub(crate) enum Schedule {
    /// Closed loop: an operation starts whenever the concurrency limit allows.
    Closed,
    /// Open loop: operations start at fixed times, regardless of replies.
    Open {
        /// The scheduled send times in ascending order, as nanoseconds from the start of the
        /// measurement.
        times: Vec<u64>,
    },
}

/// A few more operations, for a window whose last replies are overdue. A slow call and a pause of
/// the whole server look the same until then, but only a paused server leaves them waiting too.
#[derive(Clone, Copy, Debug)]
enum Probe {
    None,
    Due { at: u64 },
    Sent { at: u64 },
    Answered { after: u64 },
}

/// The state of one timed measurement (a window): its schedule, its operations in flight and its
/// results. Times are nanoseconds on the monotonic clock.
#[derive(Debug)]
pub(crate) struct Window {
    pub(crate) tally: Tally,
    schedule: Schedule,
    begin: u64,
    end: u64,
    /// How long after `end` sends that are behind schedule may still start.
    overrun: u64,
    in_flight: usize,
    in_flight_max: usize,
    /// The number of sends after which a closed loop ends.
    sends_max: u64,
    /// The number of scheduled operations that have been sent. `attempted` also counts those that
    /// are due but wait for the in-flight limit or for flow-control credit.
    sent: usize,
    attempted: usize,
    /// The time of the last send.
    sent_at: Option<u64>,
    probe: Probe,
}

impl Window {
    /// Creates a window that starts at `now` and lasts `length`. `in_flight_max` limits only an
    /// open loop.
    pub(crate) fn new(schedule: Schedule, now: u64, length: u64, in_flight_max: usize) -> Window {
        let tally = match schedule {
            Schedule::Closed => Tally::new(false, Timeline::default()),
            Schedule::Open { .. } => Tally::new(true, Timeline::new(now, length)),
        };
        Window {
            tally,
            schedule,
            begin: now,
            end: now + length,
            overrun: OVERRUN_NANOS_MAX,
            in_flight: 0,
            in_flight_max,
            sends_max: u64::MAX,
            sent: 0,
            attempted: 0,
            sent_at: None,
            probe: Probe::None,
        }
    }

    /// Makes the measurement stop sending at its end even if it is behind schedule. This is for a
    /// warm-up, which need not clear its backlog.
    pub(crate) fn without_overrun(self) -> Window {
        Window { overrun: 0, ..self }
    }

    /// Ends a closed loop after `sends_max` sends.
    pub(crate) fn with_sends_max(self, sends_max: u64) -> Window {
        Window { sends_max, ..self }
    }

    /// Asks for a probe if operations are still in flight this long after the end.
    pub(crate) fn with_probe_after(self, after: Option<u64>) -> Window {
        let due = |after| Probe::Due {
            at: self.end + after,
        };
        let probe = after.map_or(Probe::None, due);
        Window { probe, ..self }
    }

    /// When the probe is to be sent; `None` if there is none, or it has been tried.
    pub(crate) fn probe_due(&self) -> Option<u64> {
        match self.probe {
            Probe::Due { at } => Some(at),
            _ => None,
        }
    }

    /// Records the one attempt to send the probe. Its `count` operations count like any others.
    pub(crate) fn probed(&mut self, count: usize, now: u64) {
        self.probe = match count {
            0 => Probe::None,
            _ => Probe::Sent { at: now },
        };
        self.tally.sent += count as u64;
        self.in_flight += count;
    }

    /// How long the server answered nothing after the probe, if the window ended at `ended`.
    pub(crate) fn silence(&self, ended: u64) -> u64 {
        match self.probe {
            Probe::None | Probe::Due { .. } => 0,
            Probe::Sent { at } => ended.saturating_sub(at),
            Probe::Answered { after } => after,
        }
    }

    pub(crate) fn begin(&self) -> u64 {
        self.begin
    }

    pub(crate) fn next(&mut self, now: u64) -> Next {
        let Schedule::Open { times } = &self.schedule else {
            return self.next_closed(now);
        };
        let Some(offset) = times.get(self.sent) else {
            return Next::Done;
        };
        let intended = self.begin + offset;
        if intended > now {
            Next::At(intended)
        } else if now > self.end + self.overrun {
            Next::Done
        } else if self.in_flight >= self.in_flight_max {
            self.defer(now)
        } else {
            self.coalesce_until(intended, now)
                .map_or(Next::Send { intended }, Next::At)
        }
    }

    /// The time until which a due send is held back, so that it shares a socket write with later
    /// sends; `None` to send it now.
    fn coalesce_until(&self, intended: u64, now: u64) -> Option<u64> {
        let sent_at = self.sent_at.filter(|&sent_at| sent_at != now)?;
        Some(sent_at.min(intended) + COALESCE_NANOS_MAX).filter(|&until| now < until)
    }

    fn next_closed(&self, now: u64) -> Next {
        if now < self.end && self.tally.sent < self.sends_max {
            Next::Send { intended: now }
        } else {
            Next::Done
        }
    }

    /// Handles a send that must wait for the in-flight limit or for flow-control credit. Every send
    /// that is due by `now` is counted in `Tally::capped`, once each.
    pub(crate) fn defer(&mut self, now: u64) -> Next {
        let Schedule::Open { times } = &self.schedule else {
            return Next::At(self.end);
        };
        while let Some(intended) = times.get(self.attempted).map(|offset| self.begin + offset)
            && intended <= now
        {
            self.tally.attempted(intended, now);
            self.tally.capped += 1;
            self.attempted += 1;
        }
        // Wake up when the next send is due, even if it will have to wait too. Otherwise its wait
        // for capacity would be recorded as lateness of the generator.
        let next = times.get(self.attempted).map(|offset| self.begin + offset);
        Next::At(next.unwrap_or(self.end + self.overrun + 1))
    }

    /// Records that the next operation was sent.
    pub(crate) fn sent(&mut self, intended: u64, now: u64) {
        self.tally.sent += 1;
        self.in_flight += 1;
        self.sent_at = Some(now);
        if matches!(self.schedule, Schedule::Open { .. }) {
            if self.attempted == self.sent {
                self.tally.attempted(intended, now);
                self.attempted += 1;
            }
            self.sent += 1;
        }
    }

    /// Records the latencies of a successful operation, and ends it.
    pub(crate) fn completed(&mut self, intended: u64, sent: u64, now: u64) {
        self.tally.completed(intended, sent, now);
        if let Probe::Sent { at } = self.probe {
            let after = now.saturating_sub(at);
            self.probe = Probe::Answered { after };
        }
        self.ended(1);
    }

    /// Counts `count` operations as errors under `name`, and ends them.
    pub(crate) fn failed(&mut self, name: &'static str, count: u64) {
        self.tally.failed(name, count);
        self.ended(count);
    }

    /// Removes `count` operations from those in flight.
    pub(crate) fn ended(&mut self, count: u64) {
        self.in_flight = self.in_flight.saturating_sub(count as usize);
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The number of scheduled operations that were never sent.
    pub(crate) fn unsent(&self) -> u64 {
        match &self.schedule {
            Schedule::Closed => 0,
            Schedule::Open { times } => (times.len() - self.sent) as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::schedule::{Arrivals, intended};

    const MS: u64 = 1_000_000;
    const SECOND: u64 = 1_000 * MS;

    /// A simulated FIFO server that takes `service` per operation, and stalls during `stopped`.
    struct Server {
        service: u64,
        stopped: std::ops::Range<u64>,
        free_at: u64,
        /// The scheduled, send and completion times of each operation, in order of completion.
        working: VecDeque<(u64, u64, u64)>,
    }

    impl Server {
        fn new(service: u64, stopped: std::ops::Range<u64>) -> Server {
            Server {
                service,
                stopped,
                free_at: 0,
                working: VecDeque::new(),
            }
        }

        fn accept(&mut self, intended: u64, now: u64) {
            let mut begin = self.free_at.max(now);
            if self.stopped.contains(&begin) {
                begin = self.stopped.end;
            }
            self.free_at = begin + self.service;
            self.working.push_back((intended, now, self.free_at));
        }

        fn next_done(&self) -> Option<u64> {
            self.working.front().map(|&(.., done)| done)
        }
    }

    /// Runs `window` against `server` in virtual time. The generator is stalled during `asleep`.
    fn simulate(window: &mut Window, server: &mut Server, asleep: &std::ops::Range<u64>) {
        let mut now = window.begin();
        loop {
            while server.next_done().is_some_and(|done| done <= now) {
                let (intended, sent, done) = server.working.pop_front().unwrap();
                window.completed(intended, sent, done);
            }
            let wait = match window.next(now) {
                Next::Send { intended } => {
                    server.accept(intended, now);
                    window.sent(intended, now);
                    continue;
                }
                Next::At(at) => Some(at),
                Next::Done => None,
            };
            let Some(then) = [wait, server.next_done()].into_iter().flatten().min() else {
                return;
            };
            now = if asleep.contains(&then) {
                asleep.end
            } else {
                then
            };
        }
    }

    fn open(rate: f64, seconds: f64, in_flight_max: usize) -> Window {
        let times = intended(Arrivals::Poisson, rate, 7, seconds).unwrap();
        let length = (seconds * 1e9) as u64;
        Window::new(Schedule::Open { times }, SECOND, length, in_flight_max)
    }

    #[test]
    fn server_stall_raises_latency_from_the_scheduled_send_but_not_from_the_actual_send() {
        let (seconds, stop) = (10.0, 1.4);
        let mut window = open(3_000.0, seconds, 64);
        let stopped = 4 * SECOND..4 * SECOND + (stop * 1e9) as u64;
        simulate(&mut window, &mut Server::new(100_000, stopped), &(0..0));
        // The server is 30 % utilized. A request scheduled u seconds into the stall of `stop`
        // seconds waits for the rest of the stall, and then for the backlog before it: stop - u +
        // 0.3 u. The slowest 1 % are those with u below 1 % of the run, which gives this 99th
        // percentile:
        let theory = stop - 0.01 * seconds * (1.0 - 0.3);
        let response = window.tally.response().value_at_quantile(0.99) as f64 / 1e9;
        assert!(
            (response / theory - 1.0).abs() < 0.1,
            "{response} s, not {theory} s"
        );
        assert!(window.tally.service().value_at_quantile(0.99) < 20 * MS);
        assert!(window.tally.capped > 3_000, "{}", window.tally.capped);
        assert!(
            window.tally.send_delay().max() < MS,
            "the generator was not late"
        );
        assert_eq!(window.tally.completed, window.tally.sent);
    }

    #[test]
    fn a_stall_of_the_load_generator_is_recorded_as_send_delay_not_as_service_time() {
        let mut window = open(3_000.0, 1.0, 64);
        let asleep = SECOND + 100 * MS..SECOND + 200 * MS;
        simulate(&mut window, &mut Server::new(1_000, 0..0), &asleep);
        let delay = window.tally.send_delay();
        assert!(delay.value_at_quantile(0.95) > 40 * MS);
        assert_eq!(delay.len(), window.tally.sent);
        assert!(window.tally.service().max() < MS);
    }

    #[test]
    fn without_an_in_flight_limit_response_time_is_send_delay_plus_service_time() {
        let mut window = open(1_000.0, 1.0, usize::MAX);
        simulate(&mut window, &mut Server::new(MS / 2, 0..0), &(0..0));
        let total =
            |histogram: &crate::histogram::Histogram| histogram.mean() * histogram.len() as f64;
        let tally = &window.tally;
        let parts = total(tally.service()) + total(tally.send_delay());
        assert!((parts / total(tally.response()) - 1.0).abs() < 0.002);
    }

    #[test]
    fn slow_server_does_not_lower_the_open_loop_send_rate() {
        let (mut quick, mut slow) = (
            open(1_000.0, 2.0, usize::MAX),
            open(1_000.0, 2.0, usize::MAX),
        );
        simulate(&mut quick, &mut Server::new(1_000, 0..0), &(0..0));
        simulate(&mut slow, &mut Server::new(3 * MS, 0..0), &(0..0));
        assert_eq!(quick.tally.sent, slow.tally.sent);
        assert!(slow.tally.send_delay().max() <= COALESCE_NANOS_MAX);
    }

    #[test]
    fn sends_due_within_50_microseconds_are_coalesced() {
        let times = vec![0, 10_000, 20_000, 90_000];
        let mut window = Window::new(Schedule::Open { times }, SECOND, MS, 10);
        let mut sends = Vec::new();
        let mut now = SECOND;
        loop {
            match window.next(now) {
                Next::Send { intended } => {
                    window.sent(intended, now);
                    sends.push((intended - SECOND, now - SECOND));
                }
                Next::At(at) => now = at,
                Next::Done => break,
            }
        }
        let coalesced = [
            (0, 0),
            (10_000, 50_000),
            (20_000, 50_000),
            (90_000, 100_000),
        ];
        assert_eq!(sends, coalesced);
    }

    #[test]
    fn sends_over_the_in_flight_limit_wait_and_are_each_counted_once_as_capped() {
        let times = vec![0, 1, 2, 3];
        let mut window = Window::new(Schedule::Open { times }, 100, 10, 2);
        for at in [100, 101] {
            assert_eq!(window.next(105), Next::Send { intended: at });
            window.sent(at, 105);
        }
        for _ in 0..3 {
            assert!(matches!(window.next(105), Next::At(_)));
        }
        assert_eq!((window.tally.capped, window.in_flight()), (2, 2));
        window.completed(100, 105, 106);
        assert_eq!(window.next(106), Next::At(102 + COALESCE_NANOS_MAX));
        let late = 102 + COALESCE_NANOS_MAX;
        assert_eq!(window.next(late), Next::Send { intended: 102 });
        window.sent(102, late);
        assert_eq!(
            (window.tally.capped, window.tally.send_delay().len()),
            (2, 4)
        );
        assert_eq!(window.unsent(), 1);
    }

    #[test]
    fn open_loop_ends_even_if_the_server_never_replies() {
        let mut window = open(1_000.0, 1.0, 10);
        let mut now = window.begin();
        loop {
            now = match window.next(now) {
                Next::Send { intended } => {
                    window.sent(intended, now);
                    now
                }
                Next::At(at) => at,
                Next::Done => break,
            };
        }
        assert_eq!(now, window.begin() + SECOND + OVERRUN_NANOS_MAX + 1);
        assert_eq!((window.tally.sent, window.in_flight()), (10, 10));
        assert!(window.unsent() > 900);
    }

    #[test]
    fn a_closed_loop_obeys_littles_law() {
        let mut window = Window::new(Schedule::Closed, SECOND, SECOND, 0);
        let mut server = Server::new(MS, 0..0);
        let mut now = SECOND;
        let mut free_slots = 8;
        loop {
            match window.next(now) {
                Next::Send { intended } if free_slots > 0 => {
                    server.accept(intended, now);
                    window.sent(intended, now);
                    free_slots -= 1;
                    continue;
                }
                _ => {}
            }
            let Some((intended, sent, done)) = server.working.pop_front() else {
                break;
            };
            now = done;
            free_slots += 1;
            window.completed(intended, sent, now);
        }
        let seconds = (now - SECOND) as f64 / 1e9;
        let mean = window.tally.in_flight_mean(seconds);
        assert!((mean / 8.0 - 1.0).abs() < 0.05, "{mean} in flight, not 8");
        assert_eq!(window.tally.response(), window.tally.service());
        assert!(window.tally.send_delay().is_empty());
    }
}
