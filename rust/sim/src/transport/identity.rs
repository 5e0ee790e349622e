//! Real and claimed identities. Simulated certificates need no cryptography, because each end of a
//! connection knows the process at the other.

use std::time::Duration;

use ztransport_engine::os::Proof;

use super::plan::Trade;

/// A name and a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) node_id: String,
    pub(super) role: String,
}

impl Identity {
    pub(super) fn of(trade: Trade, place: u32) -> Identity {
        Identity {
            node_id: format!("{trade:?}-{place}"),
            role: format!("{trade:?}"),
        }
    }

    /// What an impostor says: it is somebody else, or may do more.
    pub(super) fn feigned(self, turn: u32) -> Identity {
        let other = Identity::of(Trade::Client, 2);
        match turn % 2 {
            0 => other,
            _ => Identity {
                role: "Authority".to_owned(),
                ..self
            },
        }
    }
}

/// The certificate of a process. It gets a new one after half of the lifetime.
#[derive(Clone, Debug)]
pub(super) struct Certificate {
    pub(super) identity: Identity,
    /// Nanoseconds.
    pub(super) lifetime: u64,
    /// Whether its process dials with Zeebe's protocol, which knows nothing of ALPN.
    pub(super) speaks_zeebe: bool,
}

/// A certificate as presented on a connection.
#[derive(Clone, Debug)]
pub(super) struct Shown {
    identity: Identity,
    pub(super) ends_at: u64,
    speaks_zeebe: bool,
}

impl Certificate {
    pub(super) fn show(&self, now: u64) -> Shown {
        let issued = now - now % (self.lifetime / 2);
        Shown {
            identity: self.identity.clone(),
            ends_at: issued + self.lifetime,
            speaks_zeebe: self.speaks_zeebe,
        }
    }
}

impl Shown {
    /// What TLS would tell.
    pub(super) fn proof(&self, now: u64) -> Proof {
        let left = self.ends_at.saturating_sub(now);
        Proof {
            node_id: self.identity.node_id.clone(),
            roles: vec![self.identity.role.clone()],
            expires_in: Some(Duration::from_nanos(left)),
            is_alpn_agreed: !self.speaks_zeebe,
        }
    }
}
