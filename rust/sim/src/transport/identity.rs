//! Real and claimed identities. Simulated certificates need no cryptography, because each end of a
//! connection knows the process at the other.

use std::time::Duration;

use ztransport_engine::{Failure, FailureKind};
use ztransport_tls::ErrorKind;

use super::plan::ProcessKind;

/// A name and a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) node_id: String,
    pub(super) role: String,
}

impl Identity {
    pub(super) fn of(trade: ProcessKind, place: u32) -> Identity {
        Identity {
            node_id: format!("{trade:?}-{place}"),
            role: format!("{trade:?}"),
        }
    }

    /// What an impostor says: it is somebody else, or may do more.
    pub(super) fn feigned(self, turn: u32) -> Identity {
        let other = Identity::of(ProcessKind::Client, 2);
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
    pub(super) fn is_alpn_agreed(&self) -> bool {
        !self.speaks_zeebe
    }

    pub(super) fn expires_in(&self, now: u64) -> Duration {
        Duration::from_nanos(self.ends_at.saturating_sub(now))
    }

    /// Checks that it allows this node id, if one is claimed, and these roles.
    pub(super) fn check_claim(&self, node_id: &str, roles: &[String]) -> Result<(), Failure> {
        let own = &self.identity;
        if (node_id.is_empty() || own.node_id == node_id)
            && roles.iter().all(|role| *role == own.role)
        {
            return Ok(());
        }
        let text = format!("the certificate is for {own:?}, and the peer claims to be {node_id:?}");
        Err(Failure::new(
            FailureKind::Tls(ErrorKind::IdentityNotAllowed),
            text,
        ))
    }
}
