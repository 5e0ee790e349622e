//! The memory that an application holds for its peers: unanswered requests and unconsumed stream
//! messages.

use std::collections::BTreeMap;

use ztransport_engine::ConnectionKey;

use super::driver::Asked;

/// Bytes by request and stream.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    bytes: BTreeMap<Asked, u64>,
}

impl Holdings {
    pub(super) fn add(&mut self, asked: Asked, bytes: u64) {
        *self.bytes.entry(asked).or_default() += bytes;
    }

    /// Part of a stream is consumed. One that is gone holds nothing.
    pub(super) fn consume(&mut self, asked: Asked, bytes: u64) {
        if let Some(held) = self.bytes.get_mut(&asked) {
            *held -= bytes;
        }
    }

    pub(super) fn drop_all(&mut self, asked: Asked) {
        self.bytes.remove(&asked);
    }

    /// What one connection has brought.
    pub(super) fn of(&self, connection: ConnectionKey) -> u64 {
        let own = self.bytes.iter();
        let own = own.filter(|(asked, _)| asked.connection == connection);
        own.map(|(_, bytes)| bytes).sum()
    }
}
