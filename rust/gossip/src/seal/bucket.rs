//! A token bucket for rate limits.

use crate::time::Time;

/// A token bucket whose burst equals its rate per second.
#[derive(Clone, Debug)]
pub struct TokenBucket {
    per_second: u32,
    /// The available tokens, expressed as the nanoseconds that it took to earn them.
    saved: u64,
    since: Time,
}

const SECOND: u64 = 1_000_000_000;

impl TokenBucket {
    /// Creates a full bucket.
    #[must_use]
    pub const fn new(per_second: u32, now: Time) -> Self {
        Self {
            per_second,
            saved: SECOND,
            since: now,
        }
    }

    /// Takes one token, and returns whether one was available.
    pub fn take(&mut self, now: Time) -> bool {
        self.take_many(now, 1)
    }

    /// Takes `count` tokens or none, and returns whether they were available.
    pub fn take_many(&mut self, now: Time, count: u32) -> bool {
        self.saved = (self.saved + now.saturating_since(self.since)).min(SECOND);
        self.since = self.since.max(now);
        let price = SECOND / u64::from(self.per_second) * u64::from(count);
        let enough = self.saved >= price;
        self.saved -= if enough { price } else { 0 };
        enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_bucket_refills_at_its_rate_up_to_its_burst() {
        let mut bucket = TokenBucket::new(10, Time::ZERO);
        let taken = |bucket: &mut TokenBucket, now| (0..100).filter(|_| bucket.take(now)).count();
        assert_eq!(taken(&mut bucket, Time::ZERO), 10);
        assert_eq!(taken(&mut bucket, Time::ZERO.after_millis(99)), 0);
        assert_eq!(taken(&mut bucket, Time::ZERO.after_millis(100)), 1);
        assert_eq!(taken(&mut bucket, Time::ZERO.after_millis(60_000)), 10);
        let later = Time::ZERO.after_millis(60_500);
        assert!(!bucket.take_many(later, 6) && bucket.take_many(later, 5));
        assert!(!bucket.take(later));
    }
}
