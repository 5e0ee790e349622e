//! Handles for the engine's objects. A key is never reused.

/// A peer, dialled or accepted. A dialled one keeps its key while its connections change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerKey {
    pub(crate) slot: u32,
    pub(crate) serial: u32,
}

/// One connection. Request ids, stream ids and subject numbers restart on each connection, so they
/// always travel with this key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionKey {
    pub(crate) slot: u32,
    pub(crate) serial: u32,
}

impl ConnectionKey {
    /// Returns the caller id under which flow control counts the requests forwarded from this
    /// connection. It is never 0, because 0 stands for the application's own requests.
    pub(crate) fn to_caller(self) -> u64 {
        u64::from(self.slot) << 32 | u64::from(self.serial)
    }
}

/// A node: one cluster name, one identity, any number of peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeKey {
    pub(crate) slot: u32,
    pub(crate) serial: u32,
}

/// A request or stream that a peer has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboundKey {
    /// The connection that it arrived on.
    pub connection: ConnectionKey,
    /// Its id on that connection.
    pub id: u64,
    /// Whether it is a stream. ZT/1 numbers requests and streams separately.
    pub is_stream: bool,
}

/// An outgoing request that is queued or awaits its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallKey {
    pub(crate) slot: u32,
    pub(crate) serial: u32,
}

impl CallKey {
    /// Packs the key into a `u64` token, which is given to the codec with the request and comes
    /// back with the reply.
    pub(crate) fn to_token(self) -> u64 {
        u64::from(self.slot) << 32 | u64::from(self.serial)
    }

    pub(crate) fn of_token(token: u64) -> CallKey {
        CallKey {
            slot: (token >> 32) as u32,
            serial: token as u32,
        }
    }
}
