//! Monotonic time. This crate reads no clock: its caller passes the time in.

/// A point in time: nanoseconds since an origin that the caller chooses, on a real or simulated
/// clock. It must never decrease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time(u64);

impl Time {
    /// The origin from which times are counted.
    pub const ZERO: Self = Self(0);

    /// The time `nanos` nanoseconds after `Time::ZERO`.
    #[inline]
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since `Time::ZERO`.
    #[inline]
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The time `nanos` nanoseconds later, saturating at the maximum.
    #[inline]
    #[must_use]
    pub const fn after_nanos(self, nanos: u64) -> Self {
        Self(self.0.saturating_add(nanos))
    }

    /// The time `millis` milliseconds later, saturating at the maximum.
    #[inline]
    #[must_use]
    pub const fn after_millis(self, millis: u64) -> Self {
        self.after_nanos(millis.saturating_mul(1_000_000))
    }

    /// Nanoseconds since `earlier`, 0 when `earlier` is later.
    #[inline]
    #[must_use]
    pub const fn saturating_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_arithmetic_saturates() {
        let time = Time::from_nanos(5).after_millis(1);
        assert_eq!(time.as_nanos(), 1_000_005);
        assert_eq!(time.saturating_since(Time::from_nanos(5)), 1_000_000);
        assert_eq!(Time::ZERO.saturating_since(time), 0);
        let last = Time::from_nanos(u64::MAX);
        assert_eq!(last.after_millis(u64::MAX), last);
    }
}
