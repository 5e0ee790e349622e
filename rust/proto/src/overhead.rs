//! The rate limit for frames without content, such as PING, which a peer could otherwise send
//! endlessly without using flow-control credit (W-50).

use crate::time::{NANOS_PER_SECOND, Time};

/// A token bucket that refills with time and with received messages.
#[derive(Clone, Copy, Debug)]
pub struct Overhead {
    burst: u32,
    per_second: u32,
    /// Tokens in units of one billionth, so that filling by the nanosecond is exact.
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

    /// Takes one token, or returns `false` if the bucket is empty. `frames` is the total number of
    /// messages received so far. Each earns one token; passing the total keeps the bucket off the
    /// path of ordinary messages.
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
    fn w_50_a_full_bucket_allows_exactly_its_burst() {
        let mut bucket = Overhead::new(1_000, 100, Time::ZERO);
        for count in 1..=1_001 {
            assert_eq!(bucket.spend(Time::ZERO, 0), count <= 1_000, "frame {count}");
        }
    }

    #[test]
    fn w_50_the_bucket_refills_one_token_every_ten_milliseconds() {
        let mut bucket = Overhead::new(1, 100, Time::ZERO);
        assert!(bucket.spend(Time::ZERO, 0));
        let next = Time::ZERO.after_millis(10);
        assert!(!bucket.spend(Time::from_nanos(next.as_nanos() - 1), 0));
        assert!(bucket.spend(next, 0));
    }

    #[test]
    fn w_50_each_received_message_earns_one_token_up_to_the_burst() {
        let mut bucket = Overhead::new(2, 100, Time::ZERO);
        assert!(bucket.spend(Time::ZERO, 0) && bucket.spend(Time::ZERO, 0));
        assert!(!bucket.spend(Time::ZERO, 0));
        assert!(bucket.spend(Time::ZERO, 1) && !bucket.spend(Time::ZERO, 1));
        assert!(bucket.spend(Time::ZERO, 100) && bucket.spend(Time::ZERO, 100));
        assert!(!bucket.spend(Time::ZERO, 100));
    }
}
