//! The names to expect in peers' certificates, by socket address. They are needed where peers are
//! dialled by IP address but their certificates contain only names, as in Kubernetes.

use std::collections::HashMap;
use std::net::SocketAddr;

/// The maximum number of addresses whose certificate name is remembered.
const NAMES_MAX: usize = 65_536;

/// The certificate name to expect at each address.
#[derive(Debug, Default)]
pub(crate) struct Names(HashMap<SocketAddr, String>);

impl Names {
    /// Records the name that a member advertises for its address, or forgets it if `name` is
    /// `None`.
    pub(crate) fn learn(&mut self, address: SocketAddr, name: Option<&str>) {
        match name {
            Some(name) => self.put(address, name),
            None => drop(self.0.remove(&address)),
        }
    }

    /// Records the host name that resolved to `address`, unless a name is already known for it.
    pub(crate) fn looked_up(&mut self, address: SocketAddr, host: &str) {
        if !self.0.contains_key(&address) {
            self.put(address, host);
        }
    }

    fn put(&mut self, address: SocketAddr, name: &str) {
        if self.0.len() < NAMES_MAX || self.0.contains_key(&address) {
            self.0.insert(address, name.to_owned());
        }
    }

    pub(crate) fn of(&self, address: SocketAddr) -> Option<&str> {
        self.0.get(&address).map(String::as_str)
    }
}
