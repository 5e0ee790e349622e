//! Advertises the name by which a member's certificate is verified.

use std::net::SocketAddr;

use ztransport_gossip::Misuse;
use ztransport_gossip::member::Profile;
use ztransport_gossip::wire::Properties;

use super::address::to_ip;

/// The reserved property in which a member advertises the name in its certificate. It is hidden
/// from applications.
pub const NAME_PROPERTY: &str = "zt/name";

/// Adds our certificate's name, if there is one, to the encoded properties.
pub(crate) fn with_own_name(own: Option<&str>, encoded: &[u8]) -> Result<Vec<u8>, Misuse> {
    let given = Properties::new(encoded).map_err(|error| Misuse::Properties(error.0))?;
    let name = own.map(|own| (NAME_PROPERTY, own.as_bytes()));
    Properties::encode(given.pairs().chain(name))
}

/// Returns a member's address and the certificate name that it advertises.
pub(crate) fn advertised_name(profile: &Profile) -> (SocketAddr, Option<&str>) {
    let name = profile.properties().get(NAME_PROPERTY);
    let name = name.and_then(|name| std::str::from_utf8(name).ok());
    (to_ip(profile.address), name)
}
