//! Lifeguard's local health multiplier, an estimate of whether the local member is the slow one.

/// Lifeguard's estimate of how slow the local member is, from 0 (healthy) to a maximum. A member
/// with a score above 0 probes with longer timeouts, and its accusations do not shorten another
/// member's suspicion timeout.
#[derive(Clone, Debug)]
pub(super) struct Health {
    score: u32,
    max: u32,
}

impl Health {
    pub(super) const fn new(max: u32) -> Self {
        Self { score: 0, max }
    }

    pub(super) const fn score(&self) -> u32 {
        self.score
    }

    pub(super) fn worsen(&mut self, by: u32) {
        self.score = self.score.saturating_add(by).min(self.max);
    }

    pub(super) const fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Scales a duration by the local health multiplier, which is the score plus one.
    pub(super) fn stretch(&self, nanos: u64) -> u64 {
        nanos.saturating_mul(u64::from(self.score) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn g_53_health_score_stays_between_zero_and_its_maximum() {
        let mut health = Health::new(8);
        (0..20).for_each(|_| health.worsen(1));
        assert_eq!((health.score(), health.stretch(10)), (8, 90));
        (0..20).for_each(|_| health.improve());
        assert_eq!((health.score(), health.stretch(10)), (0, 10));
        let mut off = Health::new(0);
        off.worsen(5);
        assert_eq!(off.stretch(10), 10);
    }
}
