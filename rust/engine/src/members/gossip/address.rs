//! A member's own address, and conversions between gossip addresses and socket addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ztransport_gossip::wire::Address;

use crate::error::{Failure, FailureKind};

/// The address at which a member listens, and the one at which other members reach it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnAddress {
    pub(crate) bound: SocketAddr,
    pub(crate) advertised: SocketAddr,
}

impl OwnAddress {
    /// Chooses among the addresses `found` for the node's `advertise` setting. It prefers the
    /// listener's family; a listener on `[::]` accepts IPv4 too.
    pub(crate) fn choose(
        bound: SocketAddr,
        advertise: &str,
        found: &[SocketAddr],
    ) -> Result<OwnAddress, Failure> {
        let refused = |text: &str| Failure::new(FailureKind::Configuration, text);
        let same_family = found.iter().find(|ip| ip.is_ipv4() == bound.is_ipv4());
        let any_family = found
            .first()
            .filter(|_| bound.ip() == Ipv6Addr::UNSPECIFIED);
        let advertised = *same_family.or(any_family).ok_or_else(|| {
            let family = if bound.is_ipv4() { "IPv4" } else { "IPv6" };
            refused(&format!(
                "the advertised address {advertise:?} has no IP address for the node's {family} \
                 listener, which other members need"
            ))
        })?;
        if advertised.ip().is_unspecified() {
            return Err(refused(
                "the node listens on a wildcard address: set advertise= to the address that other members should dial",
            ));
        }
        Ok(OwnAddress { bound, advertised })
    }

    /// Whether the advertised address leads to this member only from its own host.
    pub(crate) fn is_loopback(&self) -> bool {
        self.advertised.ip().to_canonical().is_loopback()
    }

    /// Whether `address` is known to lead to this member.
    pub(crate) fn is(&self, address: SocketAddr) -> bool {
        let is_local = self.bound.ip().is_unspecified()
            && address.ip().is_loopback()
            && address.port() == self.bound.port();
        is_local || address == self.bound || address == self.advertised
    }
}

pub(crate) fn to_wire(address: SocketAddr) -> Address {
    match address.ip() {
        IpAddr::V4(ip) => Address::v4(ip.octets(), address.port()),
        IpAddr::V6(ip) => Address::v6(ip.octets(), address.port()),
    }
}

pub(crate) fn to_ip(address: Address) -> SocketAddr {
    let ip = match address.v4_octets() {
        Some(octets) => IpAddr::V4(Ipv4Addr::from(octets)),
        None => IpAddr::V6(Ipv6Addr::from(address.octets())),
    };
    SocketAddr::new(ip, address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advertised_address_is_one_that_the_listener_accepts() {
        let choose = |bound: &str, found: &[&str]| {
            let found: Vec<SocketAddr> = found.iter().map(|ip| ip.parse().unwrap()).collect();
            let own = OwnAddress::choose(bound.parse().unwrap(), "host:1", &found).ok()?;
            Some(own.advertised.to_string())
        };
        let (v4, v6) = ("10.0.0.1:1", "[fd00::1]:1");
        assert_eq!(choose("[::]:1", &[v4, v6]).as_deref(), Some(v6));
        assert_eq!(choose("[::]:1", &[v4]).as_deref(), Some(v4));
        assert_eq!(choose("[::1]:1", &[v4]), None);
        assert_eq!(choose("0.0.0.0:1", &[v6]), None);
    }

    #[test]
    fn addresses_round_trip_through_the_wire_format() {
        for text in ["127.0.0.1:80", "[::1]:443"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(to_ip(to_wire(address)), address);
        }
    }
}
