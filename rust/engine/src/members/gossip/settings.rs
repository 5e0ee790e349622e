//! The settings and seeds of a membership.

use std::net::SocketAddr;

use ztransport_gossip::limits::SEEDS_MAX;
use ztransport_gossip::seal::Sealing;
use ztransport_gossip::{Misuse, Settings};

use super::to_wire;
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
}

/// An address at which another member may listen.
#[derive(Debug)]
pub(crate) struct Seed {
    /// The host name to resolve, and the port; `None` if the seed is an IP address.
    pub(crate) name: Option<(String, u16)>,
    addresses: Vec<SocketAddr>,
}

impl Seed {
    pub(crate) fn parse(text: &str) -> Result<Seed, Failure> {
        match Address::parse(text)? {
            Address::Ip(address) => Ok(Seed {
                name: None,
                addresses: vec![address],
            }),
            Address::Name(host, port) => Ok(Seed {
                name: Some((host, port)),
                addresses: Vec::new(),
            }),
            Address::Unix(_) => Err(Failure::new(
                FailureKind::Configuration,
                format!("{text:?} is not a valid seed: write host:port"),
            )),
        }
    }

    /// Returns the distinct addresses known for `seeds`, at most `SEEDS_MAX`.
    pub(crate) fn known(seeds: &[Seed]) -> Vec<ztransport_gossip::wire::Address> {
        let mut known: Vec<_> = seeds.iter().flat_map(|seed| &seed.addresses).collect();
        known.sort_unstable();
        known.dedup();
        known.truncate(SEEDS_MAX);
        known.into_iter().map(|address| to_wire(*address)).collect()
    }

    /// Stores the result of a name lookup, unless it is empty. Returns whether the addresses have
    /// changed.
    pub(crate) fn learn(&mut self, addresses: &[SocketAddr]) -> bool {
        // Sort, because DNS servers rotate the order of their records.
        let mut addresses = addresses.to_vec();
        addresses.sort_unstable();
        addresses.dedup();
        let has_changed = !addresses.is_empty() && self.addresses != addresses;
        if has_changed {
            self.addresses = addresses;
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

    #[test]
    fn a_seed_is_an_address_or_a_name() {
        let mut seed = Seed::parse("broker-0.cluster:26502").unwrap();
        assert_eq!(seed.name, Some(("broker-0.cluster".to_owned(), 26_502)));
        assert!(Seed::known(std::slice::from_ref(&seed)).is_empty());
        let both = ["10.0.0.2:26502", "10.0.0.1:26502"].map(|text| text.parse().unwrap());
        let [second, first] = both;
        assert!(
            seed.learn(&both) && !seed.learn(&[first, second]),
            "in any order"
        );
        let found = [first];
        assert!(seed.learn(&found) && !seed.learn(&found) && !seed.learn(&[]));
        let twice = [seed, Seed::parse("10.0.0.1:26502").unwrap()];
        assert_eq!(Seed::known(&twice), [to_wire(found[0])]);
        assert!(Seed::parse("unix:/tmp/x").is_err());
    }
}
