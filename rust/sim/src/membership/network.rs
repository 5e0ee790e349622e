//! Delay, loss and other faults of datagrams.

use std::collections::BTreeSet;

use ztransport_gossip::random::Random;

/// A network model: delays in nanoseconds, probabilities from 0 to 1.
#[derive(Clone, Debug)]
pub struct Network {
    /// The minimum one-way delay.
    pub delay_min: u64,
    /// The maximum one-way delay. Random delays reorder datagrams.
    pub delay_max: u64,
    /// The probability that a datagram is lost.
    pub loss: f64,
    /// The probability that a datagram arrives twice.
    pub duplication: f64,
    /// The side of a partition that each node is on; no traffic crosses sides. Empty means no
    /// partition.
    pub sides: Vec<u8>,
    /// One-way faults: the (source, destination) pairs of nodes between which traffic is dropped.
    pub cut: BTreeSet<(u32, u32)>,
    /// An additional loss probability per node, for both directions. Nodes without an entry have
    /// none.
    pub lossy: Vec<f64>,
}

impl Default for Network {
    fn default() -> Self {
        Self {
            delay_min: 200_000,
            delay_max: 600_000,
            loss: 0.0,
            duplication: 0.0,
            sides: Vec::new(),
            cut: BTreeSet::new(),
            lossy: Vec::new(),
        }
    }
}

/// Returns true with the given probability.
pub(super) fn happens(random: &mut Random, probability: f64) -> bool {
    probability > 0.0 && (random.word() >> 11) as f64 * (1.0 / (1_u64 << 53) as f64) < probability
}

impl Network {
    /// Whether no partition or one-way fault blocks traffic from `from` to `to`.
    #[must_use]
    pub fn connects(&self, from: u32, to: u32) -> bool {
        let side = |index: u32| self.sides.get(index as usize).copied().unwrap_or(0);
        side(from) == side(to) && (self.cut.is_empty() || !self.cut.contains(&(from, to)))
    }

    /// Decides at random whether a datagram from `from` to `to` is lost.
    pub fn loses(&self, random: &mut Random, from: u32, to: u32) -> bool {
        let own = |index: u32| self.lossy.get(index as usize).copied().unwrap_or(0.0);
        happens(random, self.loss)
            || (!self.lossy.is_empty() && (happens(random, own(from)) || happens(random, own(to))))
    }

    /// Draws the delay of one datagram, in nanoseconds.
    pub fn delay(&self, random: &mut Random) -> u64 {
        self.delay_min + random.below(self.delay_max - self.delay_min + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_are_lost_at_the_configured_rate() {
        let network = Network {
            loss: 0.25,
            ..Network::default()
        };
        let mut random = Random::new(1);
        let lost = (0..100_000)
            .filter(|_| network.loses(&mut random, 0, 1))
            .count();
        assert!((24_000..26_000).contains(&lost), "{lost}");
    }

    #[test]
    fn a_partition_blocks_both_directions_and_a_one_way_fault_blocks_only_one() {
        let network = Network {
            sides: vec![0, 0, 1],
            cut: [(0, 1)].into(),
            ..Network::default()
        };
        assert!(!network.connects(0, 1) && network.connects(1, 0));
        assert!(!network.connects(0, 2) && !network.connects(2, 0));
    }
}
