//! The rate limit for frames without content, such as PING, which a peer could otherwise send
//! endlessly without using flow-control credit (W-50).

use crate::time::{NANOS_PER_SECOND, Time};

/// A token bucket that refills with time and with received messages.
#[derive(Clone, Copy, Debug)]
pub struct Overhead {
    burst: u32,
    per_second: u32,
    /// The tokens in the bucket, counted in billionths of a token so that refilling by the
    /// nanosecond is exact.
    tokens: u128,
    filled: Time,
    frames_seen: u64,
}

impl Overhead {
    /// Creates a full bucket of `burst` tokens.
    #[must_use]
    pub fn new(burst: u32, per_second: u32, now: Time) -> Self {
        let tokens = units(burst.into());
        Self {
            burst,
            per_second,
            tokens,
            filled: now,
            frames_seen: 0,
        }
    }

    /// Takes one token from the bucket, or returns `false` if it is empty.
    ///
    /// `frames` is the total number of messages received so far, each of which earns one token.
    /// Passing the total here spares ordinary messages from updating the bucket.
    pub fn spend(&mut self, now: Time, frames: u64) -> bool {
        self.fill(now, frames);
        let rest = self.tokens.checked_sub(units(1));
        self.tokens = rest.unwrap_or(self.tokens);
        rest.is_some()
    }

    fn fill(&mut self, now: Time, frames: u64) {
        let elapsed = u128::from(now.saturating_since(self.filled));
        let gained = elapsed * u128::from(self.per_second) + units(frames - self.frames_seen);
        self.tokens = (self.tokens + gained).min(units(self.burst.into()));
        self.filled = self.filled.max(now);
        self.frames_seen = frames;
    }
}

fn units(tokens: u64) -> u128 {
    u128::from(tokens) * u128::from(NANOS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w_50_a_full_token_bucket_allows_exactly_its_burst_size_of_frames() {
        let mut bucket = Overhead::new(1_000, 100, Time::ZERO);
        for count in 1..=1_001 {
            assert_eq!(bucket.spend(Time::ZERO, 0), count <= 1_000, "frame {count}");
        }
    }

    #[test]
    fn w_50_a_token_bucket_with_rate_100_refills_one_token_every_ten_milliseconds() {
        let mut bucket = Overhead::new(1, 100, Time::ZERO);
        assert!(bucket.spend(Time::ZERO, 0));
        let next = Time::ZERO.after_millis(10);
        assert!(!bucket.spend(Time::from_nanos(next.as_nanos() - 1), 0));
        assert!(bucket.spend(next, 0));
    }

    #[test]
    fn w_50_each_received_message_adds_a_token_to_the_rate_limit_bucket_until_it_is_full() {
        let mut bucket = Overhead::new(2, 100, Time::ZERO);
        assert!(bucket.spend(Time::ZERO, 0) && bucket.spend(Time::ZERO, 0));
        assert!(!bucket.spend(Time::ZERO, 0));
        assert!(bucket.spend(Time::ZERO, 1) && !bucket.spend(Time::ZERO, 1));
        assert!(bucket.spend(Time::ZERO, 100) && bucket.spend(Time::ZERO, 100));
        assert!(!bucket.spend(Time::ZERO, 100));
    }
}
