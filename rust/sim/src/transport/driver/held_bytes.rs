//! The memory that an application holds for its peers: requests without a reply, and unconsumed
//! stream messages.

use std::collections::BTreeMap;

use ztransport_engine::ConnectionKey;

use super::events::RequestKey;

/// The payload bytes held for each request and stream.
#[derive(Debug, Default)]
pub(crate) struct HeldBytes {
    bytes: BTreeMap<RequestKey, u64>,
}

impl HeldBytes {
    pub(crate) fn add(&mut self, request: RequestKey, bytes: u64) {
        *self.bytes.entry(request).or_default() += bytes;
    }

    /// Releases consumed bytes of a stream, unless the stream is already gone.
    pub(crate) fn consume(&mut self, request: RequestKey, bytes: u64) {
        if let Some(held) = self.bytes.get_mut(&request) {
            *held -= bytes;
        }
    }

    pub(crate) fn drop_all(&mut self, request: RequestKey) {
        self.bytes.remove(&request);
    }

    /// The total bytes held for one connection.
    pub(crate) fn of(&self, connection: ConnectionKey) -> u64 {
        let matching = self.bytes.iter();
        let matching = matching.filter(|(request, _)| request.connection == connection);
        matching.map(|(_, bytes)| bytes).sum()
    }
}
