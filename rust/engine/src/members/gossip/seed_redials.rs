//! Decides when a join request (hello) goes over a new connection (G-58).
//!
//! A seed's address may be a balancer's, which chooses a member once for each flow. The UDP socket
//! is one flow, so only a new connection can lead to another part of the cluster. Hellos go only to
//! seeds that are no member's address, or before the join, so others are never dialled again.

use std::collections::HashMap;
use std::net::SocketAddr;

use ztransport_gossip::Time;
use ztransport_gossip::random::Random;

/// The wait before a seed is dialled again doubles from the first value to the second, because the
/// seed may simply be a second address of one member.
const WAIT_MS_MIN: u64 = 500;
const WAIT_MS_MAX: u64 = 30_000;

/// When a seed was last dialled, and how long to wait after that.
struct Redial {
    last: Time,
    wait_ms: u64,
    /// A random further wait for each present member. One connection is enough to merge two parts,
    /// so a large cluster dials a seed no more often than a small one.
    wait_ms_per_member: u64,
}

/// The times at which seeds may be dialled again.
pub(super) struct SeedRedials {
    seeds: HashMap<SocketAddr, Redial>,
    random: Random,
}

impl SeedRedials {
    pub(super) fn new(seed: u64) -> SeedRedials {
        SeedRedials {
            seeds: HashMap::new(),
            random: Random::new(seed),
        }
    }

    /// Forgets the seeds, whose addresses have changed.
    pub(super) fn clear(&mut self) {
        self.seeds.clear();
    }

    /// Whether the hello that now goes to `seed` should get a new connection.
    pub(super) fn take(&mut self, now: Time, seed: SocketAddr, members: u32) -> bool {
        let before = self.seeds.get(&seed);
        let due = |redial: &Redial| {
            let spread = redial.wait_ms_per_member * u64::from(members);
            redial.last.after_millis(redial.wait_ms + spread)
        };
        if before.is_some_and(|redial| now < due(redial)) {
            return false;
        }
        let wait_ms = before.map_or(WAIT_MS_MIN, |redial| WAIT_MS_MAX.min(2 * redial.wait_ms));
        let next = Redial {
            last: now,
            wait_ms,
            wait_ms_per_member: self.random.below(wait_ms),
        };
        self.seeds.insert(seed, next).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the redials of a cluster in an hour, in which each member sends a hello every 10 s.
    fn redials(members: u32) -> usize {
        let seed = "10.0.0.1:1".parse().unwrap();
        let of_member = |member: u32| {
            let mut redials = SeedRedials::new(member.into());
            let hellos = (0..360).map(|hello| Time::ZERO.after_millis(hello * 10_000));
            hellos
                .filter(|now| redials.take(*now, seed, members))
                .count()
        };
        (0..members).map(of_member).sum()
    }

    #[test]
    fn a_seed_is_dialled_again_but_a_large_cluster_does_not_keep_it_busy() {
        assert!((80..180).contains(&redials(2)), "{}", redials(2));
        assert!((100..2 * 3_600).contains(&redials(1_000)));
    }
}
