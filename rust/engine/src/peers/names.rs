//! The names to expect in peers' certificates, by socket address. They are needed where peers are
//! dialled by IP address but their certificates contain only names, as in Kubernetes.

use std::collections::HashMap;
use std::net::SocketAddr;

/// The maximum number of addresses whose host name is remembered.
const HOSTS_MAX: usize = 65_536;

/// A present member at some address, and the certificate name that it advertises.
#[derive(Debug)]
struct Occupant {
    member: Box<str>,
    generation: u64,
    name: Option<Box<str>>,
}

/// The certificate name to expect at each address.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The present members at each address. An address has several if it is reused before its
    /// previous member is declared dead; the one that started last is listening there.
    members: HashMap<SocketAddr, Vec<Occupant>>,
    /// The host name of the seed that resolved to each address.
    hosts: HashMap<SocketAddr, String>,
}

impl Names {
    /// Records a present member, in place of what it advertised at this address before.
    pub(crate) fn learn(
        &mut self,
        address: SocketAddr,
        member: &str,
        generation: u64,
        name: Option<&str>,
    ) {
        let occupants = self.members.entry(address).or_default();
        occupants.retain(|other| *other.member != *member);
        occupants.push(Occupant {
            member: member.into(),
            generation,
            name: name.map(Box::from),
        });
    }

    /// Forgets a member that has failed or left. Other members at its address keep their names.
    pub(crate) fn forget(&mut self, address: SocketAddr, member: &str) {
        if let Some(occupants) = self.members.get_mut(&address) {
            occupants.retain(|other| *other.member != *member);
            if occupants.is_empty() {
                self.members.remove(&address);
            }
        }
    }

    /// Forgets the members of an earlier membership, whose departures will not be reported.
    pub(crate) fn forget_members(&mut self) {
        self.members.clear();
    }

    /// Records the host name that resolved to `address`.
    pub(crate) fn looked_up(&mut self, address: SocketAddr, host: &str) {
        if self.hosts.len() < HOSTS_MAX || self.hosts.contains_key(&address) {
            self.hosts.insert(address, host.to_owned());
        }
    }

    /// Returns the name that the latest member at `address` advertises, or else its host name.
    pub(crate) fn of(&self, address: SocketAddr) -> Option<&str> {
        let occupants = self.members.get(&address).into_iter().flatten();
        let latest = occupants.max_by_key(|occupant| occupant.generation);
        let advertised = latest.and_then(|occupant| occupant.name.as_deref());
        advertised.or_else(|| self.hosts.get(&address).map(String::as_str))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_address_has_the_name_of_its_latest_member() {
        let address = "10.0.0.1:1".parse().unwrap();
        let mut names = Names::default();
        names.looked_up(address, "seed.example");
        names.learn(address, "old", 1, Some("old.example"));
        names.learn(address, "new", 2, Some("new.example"));
        names.learn(address, "old", 1, Some("old.example"));
        assert_eq!(names.of(address), Some("new.example"), "old is suspected");
        names.forget(address, "old");
        assert_eq!(names.of(address), Some("new.example"), "old has failed");
        names.forget(address, "new");
        assert_eq!(names.of(address), Some("seed.example"));
        assert!(names.members.is_empty());
    }
}
