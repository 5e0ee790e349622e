//! The results of a measurement window: counts, errors by name, and three latency histograms.

use std::collections::BTreeMap;

use crate::histogram::{Histogram, empty};
use crate::timeline::Timeline;

/// The counters and histograms of one measurement window. Times are in nanoseconds.
#[derive(Debug)]
pub(crate) struct Tally {
    /// Response time: from the scheduled send to completion. It includes queueing in the generator,
    /// and so avoids coordinated omission.
    response: Histogram,
    /// Service time: from the actual send to completion.
    service: Histogram,
    /// The generator's own lateness: from the scheduled time to the first attempt to send. Waiting
    /// for capacity is excluded.
    send_delay: Histogram,
    /// The response time by second. Only an open loop fills it.
    pub(crate) timeline: Timeline,
    /// Whether this is an open loop. In a closed loop, response time equals service time.
    open: bool,
    pub(crate) sent: u64,
    pub(crate) completed: u64,
    /// Number of completed operations whose result was a rejection by the server's handler.
    pub(crate) rejected: u64,
    /// Number of those rejections that shed load: `Overloaded`, or gRPC's `RESOURCE_EXHAUSTED`.
    pub(crate) shed: u64,
    /// Payload bytes of the completed operations: requests and replies, or deliveries.
    pub(crate) bytes: u64,
    /// Scheduled sends that had to wait for the in-flight limit or for flow-control credit.
    pub(crate) capped: u64,
    errors: BTreeMap<&'static str, u64>,
    /// Counts of the gRPC and HTTP statuses other than success, by name. Each such call is also
    /// counted in `rejected` or in `errors`.
    pub(crate) statuses: BTreeMap<&'static str, u64>,
    /// The name and message of the first error that had a message.
    pub(crate) first_error: Option<(&'static str, String)>,
    /// The name and reason of the first HTTP status that counted as a rejection.
    pub(crate) first_rejection: Option<(&'static str, String)>,
}

impl Tally {
    pub(crate) fn new(open: bool, timeline: Timeline) -> Tally {
        Tally {
            response: empty(),
            service: empty(),
            send_delay: empty(),
            timeline,
            open,
            sent: 0,
            completed: 0,
            rejected: 0,
            shed: 0,
            bytes: 0,
            capped: 0,
            errors: BTreeMap::new(),
            statuses: BTreeMap::new(),
            first_error: None,
            first_rejection: None,
        }
    }

    pub(crate) fn completed(&mut self, intended: u64, sent: u64, now: u64) {
        self.completed += 1;
        self.service.saturating_record(now.saturating_sub(sent));
        if self.open {
            self.timeline.record(intended, now);
            self.response
                .saturating_record(now.saturating_sub(intended));
        }
    }

    /// Records how late the generator was when it first tried to start a scheduled send, whether or
    /// not the send could start then.
    pub(crate) fn attempted(&mut self, intended: u64, now: u64) {
        self.send_delay
            .saturating_record(now.saturating_sub(intended));
    }

    pub(crate) fn failed(&mut self, name: &'static str, count: u64) {
        if count > 0 {
            *self.errors.entry(name).or_default() += count;
        }
    }

    /// Stores an error's name and message for the report, unless an earlier error is already
    /// stored.
    pub(crate) fn note_first_error(&mut self, name: &'static str, text: impl FnOnce() -> String) {
        self.first_error.get_or_insert_with(|| (name, text()));
    }

    /// Whether every error was a status from the server. If so, every failed call has really
    /// ended, and the connections can be reused.
    pub(crate) fn is_clean(&self) -> bool {
        let mut names = self.errors.keys();
        names.all(|name| self.statuses.contains_key(name))
    }

    pub(crate) fn errors(&self) -> &BTreeMap<&'static str, u64> {
        &self.errors
    }

    pub(crate) fn response(&self) -> &Histogram {
        if self.open {
            &self.response
        } else {
            &self.service
        }
    }

    pub(crate) fn service(&self) -> &Histogram {
        &self.service
    }

    pub(crate) fn send_delay(&self) -> &Histogram {
        &self.send_delay
    }

    /// The mean number of operations in flight, by Little's law: throughput times mean service
    /// time. A saturated closed loop gives its configured concurrency.
    pub(crate) fn in_flight_mean(&self, seconds: f64) -> f64 {
        self.completed as f64 / seconds * self.service.mean() / 1e9
    }
}
