//! Selects a new connection's codec from its configuration, ALPN or the dialer's first bytes.

use std::sync::Arc;

use super::Codec;
use crate::connection::Connection;
use crate::external::{ClientFactory, CodecFactory};
use crate::hello::Settings;
use crate::table::Role;
use crate::time::Time;
use crate::zeebe::{self, Compression};

/// The protocols that a new connection may use.
#[derive(Clone, Debug)]
pub enum Protocols {
    /// Only ZT/1.
    Zt,
    /// Only ZT/1, for a dialled connection whose HELLO has these marks (W-98).
    MarkedZt(u64),
    /// Only Zeebe's protocol.
    Zeebe(Compression),
    /// Only the server side of an external codec (gRPC), for accepted connections.
    External(Arc<dyn CodecFactory>),
    /// Only the client side of an external codec (gRPC), for dialled connections.
    ExternalClient(Arc<dyn ClientFactory>),
    /// ZT/1 and, if given, Zeebe's protocol and an external codec. The dialer's first bytes select
    /// one. Only for accepted connections.
    Any(Option<Compression>, Option<Arc<dyn CodecFactory>>),
}

impl Protocols {
    /// Narrows `Any` to the protocol that TLS negotiated by ALPN. If that is neither ZT/1 nor the
    /// external codec's, it selects Zeebe's protocol, whose dialers offer no ALPN.
    #[must_use]
    pub fn for_alpn(self, is_zt: bool, is_external: bool) -> Self {
        match self {
            Self::Any(_, Some(factory)) if is_external => Self::External(factory),
            Self::Any(..) if is_zt => Self::Zt,
            Self::Any(Some(compression), _) => Self::Zeebe(compression),
            protocols => protocols,
        }
    }
}

/// The settings from which a codec is built once the protocol is known.
#[derive(Debug)]
pub struct Undecided {
    settings: Arc<Settings>,
    compression: Option<Compression>,
    external: Option<Arc<dyn CodecFactory>>,
    began: Time,
}

impl Codec {
    /// Creates the codec of a connection that was established at `now`.
    #[must_use]
    pub fn new(role: Role, protocols: Protocols, settings: Arc<Settings>, now: Time) -> Self {
        match protocols {
            Protocols::Zt => Self::Zt(Connection::new(role, settings, now)),
            Protocols::MarkedZt(marks) => Self::Zt(Connection::marked(role, settings, now, marks)),
            Protocols::Zeebe(compression) => Self::zeebe(role, settings, compression, now),
            Protocols::External(factory) => Self::External(factory.accept(settings, now)),
            Protocols::ExternalClient(client) => Self::External(client.connect(settings, now)),
            Protocols::Any(compression, external) => {
                let zt = Connection::new(role, Arc::clone(&settings), now);
                let undecided = Undecided {
                    settings,
                    compression,
                    external,
                    began: now,
                };
                Self::Undecided(zt, Box::new(undecided))
            }
        }
    }

    fn zeebe(role: Role, settings: Arc<Settings>, compression: Compression, now: Time) -> Self {
        Self::Zeebe(Box::new(zeebe::Connection::new(
            role,
            settings,
            compression,
            now,
        )))
    }

    /// Selects the codec from the dialer's first bytes, or stays undecided if more are needed. ZT/1
    /// is chosen only when the others are ruled out, because a Zeebe connection starts with a hash
    /// of the cluster name, which may be any bytes (W-70).
    #[cold]
    pub(super) fn detect(&mut self, input: &[u8]) {
        let Self::Undecided(zt, undecided) = self else {
            return;
        };
        let (role, began) = (zt.role(), undecided.began);
        let settings = Arc::clone(&undecided.settings);
        let preamble = zeebe::preamble(&settings.cluster);
        let (mut needs_more, mut found) = (false, None);
        if let Some(compression) = undecided.compression {
            needs_more |= preamble.starts_with(input);
            let matches = input.starts_with(&preamble);
            found = matches.then(|| Self::zeebe(role, Arc::clone(&settings), compression, began));
        }
        if let Some(factory) = &undecided.external {
            needs_more |= factory.preface().starts_with(input);
            if found.is_none() && input.starts_with(factory.preface()) {
                let external = Arc::clone(factory).accept(Arc::clone(&settings), began);
                found = Some(Self::External(external));
            }
        }
        if let Some(found) = found {
            *self = found;
        } else if !needs_more {
            *self = Self::Zt(Connection::new(role, settings, began));
        }
    }
}
