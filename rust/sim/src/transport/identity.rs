//! Real and claimed identities. Simulated certificates need no cryptography, because each end of a
//! connection knows the process at the other.

use std::time::Duration;

use ztransport_engine::{Failure, FailureKind};
use ztransport_tls::ErrorKind;

/// The role of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessKind {
    /// A server that handles requests, one-way messages and streams.
    Broker,
    /// A proxy that forwards requests to brokers and workers.
    Gateway,
    /// A client that dials gateways and brokers, and sends requests, one-way messages and streams.
    Client,
    /// A process that dials a gateway, registers there, and handles the requests that the gateway
    /// forwards to it.
    Worker,
    /// A short-lived client that dials, sends a few one-way messages and shuts down gracefully, and
    /// is then started again.
    Visitor,
}

/// The node id and role that a process claims, or that its certificate contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) node_id: String,
    pub(crate) role: String,
}

impl Identity {
    pub(crate) fn of(kind: ProcessKind, slot: u32) -> Identity {
        Identity {
            node_id: format!("{kind:?}-{slot}"),
            role: format!("{kind:?}"),
        }
    }

    /// Returns a false identity for an impostor to claim: that of another process, or its own node
    /// id with a more privileged role.
    pub(crate) fn forged(self, variant: u32) -> Identity {
        let other = Identity::of(ProcessKind::Client, 2);
        match variant % 2 {
            0 => other,
            _ => Identity {
                role: "Authority".to_owned(),
                ..self
            },
        }
    }
}

/// The certificate of a process, which is renewed after half of its lifetime.
#[derive(Clone, Debug)]
pub(crate) struct Certificate {
    pub(crate) identity: Identity,
    /// The validity period in nanoseconds.
    pub(crate) lifetime: u64,
    /// Whether the process dials with Zeebe's protocol, which does not negotiate ALPN.
    pub(crate) speaks_zeebe: bool,
}

/// A certificate as presented on a connection.
#[derive(Clone, Debug)]
pub(crate) struct PresentedCertificate {
    identity: Identity,
    pub(crate) ends_at: u64,
    speaks_zeebe: bool,
}

impl Certificate {
    pub(crate) fn present(&self, now: u64) -> PresentedCertificate {
        let issued = now - now % (self.lifetime / 2);
        PresentedCertificate {
            identity: self.identity.clone(),
            ends_at: issued + self.lifetime,
            speaks_zeebe: self.speaks_zeebe,
        }
    }
}

impl PresentedCertificate {
    pub(crate) fn is_alpn_agreed(&self) -> bool {
        !self.speaks_zeebe
    }

    pub(crate) fn expires_in(&self, now: u64) -> Duration {
        Duration::from_nanos(self.ends_at.saturating_sub(now))
    }

    /// Checks that the certificate matches the claimed node id, if there is one, and all claimed
    /// roles.
    pub(crate) fn check_claim(&self, node_id: &str, roles: &[String]) -> Result<(), Failure> {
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
