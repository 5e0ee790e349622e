//! Advertises the name by which a member's certificate is verified.

use std::net::SocketAddr;

use ztransport_gossip::Misuse;
use ztransport_gossip::wire::Properties;

use super::address::to_ip;
use super::queues::Seen;

/// The property in which a member tells its name. Programs do not see it.
pub const NAME_PROPERTY: &str = "zt/name";

/// Adds one's own name, if there is one, to encoded properties.
pub(crate) fn announced(own: Option<&str>, encoded: Vec<u8>) -> Result<Vec<u8>, Misuse> {
    let Some(own) = own else {
        return Ok(encoded);
    };
    let given = Properties::new(&encoded).map_err(|error| Misuse::Properties(error.0))?;
    Properties::encode(given.pairs().chain([(NAME_PROPERTY, own.as_bytes())]))
}

/// Where a member is and the name it tells; none once it has gone.
pub(crate) fn told(seen: &Seen) -> (SocketAddr, Option<&str>) {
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
    fn a_member_is_known_by_what_it_tells_while_it_is_there() {
        let address: SocketAddr = "10.0.0.1:1".parse().unwrap();
        let given = Properties::encode([("k", "v")]).unwrap();
        let properties = announced(Some("a.example"), given).unwrap();
        let seen = |state| Seen {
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
        assert_eq!(told(&seen(State::Alive)), (address, Some("a.example")));
        assert_eq!(told(&seen(State::Dead)), (address, None));
    }
}
