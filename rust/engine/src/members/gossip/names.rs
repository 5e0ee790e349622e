//! Advertises the name by which a member's certificate is verified.

use std::net::SocketAddr;

use ztransport_gossip::Misuse;
use ztransport_gossip::wire::Properties;

use super::address::to_ip;
use super::queues::MemberRecord;

/// The reserved property in which a member advertises the name in its certificate. It is hidden
/// from applications.
pub const NAME_PROPERTY: &str = "zt/name";

/// Adds our certificate's name, if there is one, to the encoded properties.
pub(crate) fn with_own_name(own: Option<&str>, encoded: Vec<u8>) -> Result<Vec<u8>, Misuse> {
    let Some(own) = own else {
        return Ok(encoded);
    };
    let given = Properties::new(&encoded).map_err(|error| Misuse::Properties(error.0))?;
    Properties::encode(given.pairs().chain([(NAME_PROPERTY, own.as_bytes())]))
}

/// Returns a member's address and the certificate name that it advertises. The name is `None` once
/// the member is dead or has left.
pub(crate) fn advertised_name(seen: &MemberRecord) -> (SocketAddr, Option<&str>) {
    let name = seen.profile.properties().get(NAME_PROPERTY);
    let name = name.and_then(|name| std::str::from_utf8(name).ok());
    let name = name.filter(|_| seen.state.is_present());
    (to_ip(seen.profile.address), name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use ztransport_gossip::member::Profile;
    use ztransport_gossip::wire::State;

    #[test]
    fn a_members_advertised_name_is_used_only_while_it_is_present() {
        let address: SocketAddr = "10.0.0.1:1".parse().unwrap();
        let given = Properties::encode([("k", "v")]).unwrap();
        let properties = with_own_name(Some("a.example"), given).unwrap();
        let seen = |state| MemberRecord {
            profile: Arc::new(Profile {
                sid: 1,
                generation: 1,
                version: 1,
                reach: 0,
                installed: 0,
                ready: 0,
                address: super::super::to_wire(address),
                name: "a".into(),
                properties: properties.clone().into(),
            }),
            state,
            incarnation: 1,
        };
        assert_eq!(
            advertised_name(&seen(State::Alive)),
            (address, Some("a.example"))
        );
        assert_eq!(advertised_name(&seen(State::Dead)), (address, None));
    }
}
