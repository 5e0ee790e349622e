//! The settings and seeds of a membership.

use std::net::SocketAddr;

use ztransport_gossip::limits::SEEDS_MAX;
use ztransport_gossip::seal::Sealing;
use ztransport_gossip::{Misuse, Settings};

use super::{OwnAddress, to_wire};
use crate::address::Address;
use crate::error::{Failure, FailureKind};

/// The settings of a membership.
#[derive(Debug)]
pub struct MembershipSettings {
    /// The timeouts and limits of the gossip protocol.
    pub protocol: Settings,
    /// The member's initial properties, encoded.
    pub properties: Vec<u8>,
    /// The encryption and authentication of datagrams.
    pub sealing: Sealing,
    /// The addresses of members to join through, as `host:port` or `[v6]:port`; at most 64.
    pub seeds: Vec<String>,
    /// Whether all gossip travels over connections, so that no UDP socket is opened.
    pub streams_only: bool,
    /// The addresses of the node's advertised host name, which the caller has resolved so that the
    /// engine need not block. They are ignored if the node advertises an IP address.
    pub advertised: Vec<SocketAddr>,
}

/// An address at which another member may listen.
#[derive(Debug)]
pub(crate) struct Seed {
    /// The host name to resolve, and the port; `None` if the seed is an IP address.
    pub(crate) name: Option<(String, u16)>,
    /// The seed's addresses; `None` until the first lookup of its name has ended.
    addresses: Option<Vec<SocketAddr>>,
}

impl Seed {
    pub(crate) fn parse(text: &str) -> Result<Seed, Failure> {
        match Address::parse(text)? {
            Address::Ip(address) => Ok(Seed {
                name: None,
                addresses: Some(vec![address]),
            }),
            Address::Name(host, port) => Ok(Seed {
                name: Some((host, port)),
                addresses: None,
            }),
            Address::Unix(_) => Err(Failure::new(
                FailureKind::Configuration,
                format!("{text:?} is not a valid seed: write host:port"),
            )),
        }
    }

    /// Returns the distinct addresses of the seeds other than this member, at most `SEEDS_MAX`.
    /// An empty list means that this member starts a cluster alone, so the result is `None` while
    /// names may still resolve to others.
    pub(crate) fn others(
        seeds: &[Seed],
        own: OwnAddress,
    ) -> Option<Vec<ztransport_gossip::wire::Address>> {
        let others = seeds.iter().filter(|seed| !seed.is_local_name(own));
        let mut others: Vec<_> = others.flat_map(Seed::addresses).collect();
        others.retain(|address| !own.is(*address));
        others.sort_unstable();
        others.dedup();
        others.truncate(SEEDS_MAX);
        let is_own_seed = seeds.iter().flat_map(Seed::addresses).any(|ip| own.is(ip));
        let are_looked_up = seeds.iter().all(|seed| seed.addresses.is_some());
        let is_first = seeds.is_empty() || (is_own_seed && are_looked_up);
        (is_first || !others.is_empty()).then(|| others.into_iter().map(to_wire).collect())
    }

    /// Returns an address of the seeds that is not a loopback address.
    pub(crate) fn remote(seeds: &[Seed]) -> Option<SocketAddr> {
        let mut addresses = seeds.iter().flat_map(Seed::addresses);
        addresses.find(|address| {
            let ip = address.ip().to_canonical();
            !ip.is_loopback() && !ip.is_unspecified()
        })
    }

    fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.addresses.iter().flatten().copied()
    }

    /// Whether the seed is this member under a name such as `localhost`, whose loopback address of
    /// the other family leads to no member.
    fn is_local_name(&self, own: OwnAddress) -> bool {
        let is_own_family = |ip: &SocketAddr| ip.is_ipv4() == own.advertised.is_ipv4();
        self.addresses().any(|ip| own.is(ip))
            && self
                .addresses()
                .all(|ip| own.is(ip) || (ip.ip().is_loopback() && !is_own_family(&ip)))
    }

    /// Stores the result of a name lookup; a failed one keeps the previous addresses. Returns
    /// whether anything has changed.
    pub(crate) fn learn(&mut self, addresses: &[SocketAddr]) -> bool {
        // Sort, because DNS servers rotate the order of their records.
        let mut addresses = addresses.to_vec();
        addresses.sort_unstable();
        addresses.dedup();
        let known = self.addresses.as_ref();
        let has_changed = known.is_none_or(|known| !addresses.is_empty() && *known != addresses);
        if has_changed {
            self.addresses = Some(addresses);
        }
        has_changed
    }
}

/// Converts an API misuse that the gossip crate reports into a [`Failure`].
pub(crate) fn misuse(misuse: &Misuse) -> Failure {
    let kind = match misuse {
        Misuse::Departed => FailureKind::Closed,
        _ => FailureKind::Configuration,
    };
    Failure::new(kind, misuse.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> OwnAddress {
        let bound = "127.0.0.1:1".parse().unwrap();
        OwnAddress {
            bound,
            advertised: bound,
        }
    }

    #[test]
    fn a_member_starts_alone_only_once_its_seeds_are_known_to_lead_to_nobody_else() {
        let mut seeds = ["localhost:1", "other:1"].map(|text| Seed::parse(text).unwrap());
        seeds[0].learn(&["[::1]:1".parse().unwrap(), own().bound]);
        assert_eq!(Seed::others(&seeds, own()), None);
        assert!(seeds[1].learn(&[]), "the other name is unknown");
        assert_eq!(Seed::others(&seeds, own()), Some(vec![]));
        assert_eq!(Seed::others(&seeds[1..], own()), None);
    }

    #[test]
    fn a_seed_is_an_address_or_a_name() {
        let mut seed = Seed::parse("broker-0.cluster:26502").unwrap();
        assert_eq!(seed.name, Some(("broker-0.cluster".to_owned(), 26_502)));
        assert_eq!(Seed::others(std::slice::from_ref(&seed), own()), None);
        let both = ["10.0.0.2:26502", "10.0.0.1:26502"].map(|text| text.parse().unwrap());
        let [second, first] = both;
        assert!(
            seed.learn(&both) && !seed.learn(&[first, second]),
            "in any order"
        );
        let found = [first];
        assert!(seed.learn(&found) && !seed.learn(&found) && !seed.learn(&[]));
        let twice = [seed, Seed::parse("10.0.0.1:26502").unwrap()];
        assert_eq!(Seed::others(&twice, own()).unwrap(), [to_wire(found[0])]);
        assert!(Seed::parse("unix:/tmp/x").is_err());
    }
}
