//! The stored form of what a member advertises about itself: its id, name, address and properties.

use crate::wire::{Address, Description, Properties};

/// Bit of [`Profile::reach`]: the member receives gossip over UDP.
pub const REACH_DATAGRAM: u8 = 1;
/// Bit of [`Profile::reach`]: the member receives gossip over the transport's connections.
pub const REACH_STREAM: u8 = 2;
/// Bit of [`Profile::reach`]: the member advertises a key fingerprint. Unlike the fingerprint, the
/// bit survives when a program relays the description with the public codec. A rotation then
/// waits for the fingerprint, instead of assuming that the keys match.
pub const REACH_FINGERPRINT: u8 = 4;
/// The reserved property that marks a member as an observer, for which key rotations do not wait.
pub const OBSERVER_PROPERTY: &str = "zt/observer";

/// An owned copy of a member's [`Description`], without the incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "Description documents the same fields")]
pub struct Profile {
    pub sid: u64,
    pub generation: u64,
    pub version: u32,
    pub reach: u8,
    pub installed: u8,
    pub ready: u8,
    pub address: Address,
    pub name: Box<str>,
    pub properties: Box<[u8]>,
    pub fingerprint: Option<u64>,
}

impl Profile {
    /// Copies a description out of the datagram that it borrows from.
    #[must_use]
    pub fn of(description: &Description<'_>) -> Self {
        Self {
            sid: description.sid,
            generation: description.generation,
            version: description.version,
            reach: description.reach,
            installed: description.installed,
            ready: description.ready,
            address: description.address,
            name: description.name.into(),
            properties: description.properties.as_bytes().into(),
            fingerprint: description.fingerprint,
        }
    }

    /// Borrows the profile in the form that is sent in an `alive` message, adding the member's
    /// current `incarnation`.
    #[must_use]
    pub fn describe(&self, incarnation: u32) -> Description<'_> {
        Description {
            sid: self.sid,
            generation: self.generation,
            incarnation,
            version: self.version,
            reach: self.reach,
            installed: self.installed,
            ready: self.ready,
            address: self.address,
            name: &self.name,
            properties: self.properties(),
            fingerprint: self.fingerprint,
        }
    }

    /// The member's properties, which were validated before they were stored.
    #[must_use]
    pub const fn properties(&self) -> Properties<'_> {
        Properties::from_validated(&self.properties)
    }

    /// Whether the member only watches the cluster (G-65).
    #[must_use]
    pub fn is_observer(&self) -> bool {
        self.properties().get(OBSERVER_PROPERTY).is_some()
    }
}
