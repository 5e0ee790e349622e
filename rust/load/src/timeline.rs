//! The response time in each second of an open loop, which shows when a server paused.

use serde::Serialize;

use crate::histogram::Histogram;

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// The precision of each second's histogram. With two digits, it takes about 10 KiB.
const DIGITS: u8 = 2;

/// A histogram of microseconds for each second of a window.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    begin: u64,
    seconds: Vec<Histogram>,
}

/// The completed operations that were due in one second. Without any, the latencies are `None`.
#[derive(Debug, Serialize)]
pub(crate) struct Second {
    count: u64,
    p50_us: Option<u64>,
    p99_us: Option<u64>,
    slowest_us: Option<u64>,
}

impl Timeline {
    /// Covers `length` nanoseconds from `begin`. A window of a second or less has no timeline.
    pub(crate) fn new(begin: u64, length: u64) -> Timeline {
        if length <= NANOS_PER_SECOND {
            return Timeline::default();
        }
        let empty = Histogram::new(DIGITS).expect("the precision is a valid constant");
        let seconds = vec![empty; length.div_ceil(NANOS_PER_SECOND) as usize];
        Timeline { begin, seconds }
    }

    /// Records an operation under the second in which it was due.
    pub(crate) fn record(&mut self, intended: u64, now: u64) {
        let index = intended.saturating_sub(self.begin) / NANOS_PER_SECOND;
        if let Some(second) = self.seconds.get_mut(index as usize) {
            let micros = now.saturating_sub(intended) / 1_000;
            second.record(micros).expect("the histogram grows to fit");
        }
    }

    pub(crate) fn seconds(&self) -> Vec<Second> {
        self.seconds.iter().map(summary).collect()
    }
}

fn summary(histogram: &Histogram) -> Second {
    let at = |share| (!histogram.is_empty()).then(|| histogram.value_at_quantile(share));
    Second {
        count: histogram.len(),
        p50_us: at(0.5),
        p99_us: at(0.99),
        slowest_us: at(1.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_reply_counts_in_the_second_in_which_its_request_was_due() {
        let mut timeline = Timeline::new(7, 2 * NANOS_PER_SECOND + 1);
        timeline.record(7, 100_007);
        timeline.record(7 + NANOS_PER_SECOND, 7 + 4 * NANOS_PER_SECOND);
        let seconds = timeline.seconds();
        assert_eq!((seconds[0].count, seconds[0].p50_us), (1, Some(100)));
        assert_eq!(seconds[1].slowest_us.unwrap() / 100_000, 30);
        assert_eq!((seconds[2].count, seconds[2].p99_us), (0, None));
    }
}
