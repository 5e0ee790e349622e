//! Follows the messages of one streaming call through `h2`, the socket and the network.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, Bytes};
use ztransport_proto::time::Time;

use crate::progress::{Backlog, Movement};

/// Request data for `h2`, which does not tell how much of a call it has written.
#[derive(Debug)]
pub(super) struct Data {
    pub(super) bytes: Bytes,
    pub(super) written: Option<Arc<AtomicU64>>,
}

impl Buf for Data {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some(written) = &self.written {
            written.fetch_add(count as u64, Ordering::Relaxed);
        }
    }
}

/// The progress of a streaming call's messages.
#[derive(Debug, Default)]
pub(super) struct Upload {
    /// The bytes of the call that `h2` has written.
    pub(super) written: Arc<AtomicU64>,
    /// Their number at the last poll.
    polled: Option<u64>,
    /// The output up to the last of them, as the kernel and as the server's reports show it.
    backlogs: [Option<Backlog>; 2],
    moved_at: Option<Time>,
}

impl Upload {
    /// Returns the last time at which the call's bytes, or those ahead of them, have moved. Each of
    /// the `views` has the offset up to which the output has arrived, and that of its end.
    pub(super) fn poll(&mut self, now: Time, views: [(u64, u64); 2]) -> Option<Time> {
        let written = self.written.load(Ordering::Relaxed);
        let before = self.polled.replace(written);
        let mut has_moved = before.is_some_and(|before| before < written);
        for (backlog, (delivered, end)) in self.backlogs.iter_mut().zip(views) {
            has_moved |= Backlog::advance(backlog, now, delivered) == Movement::Partial;
            if before != Some(written) {
                *backlog = Backlog::new(now, delivered, end);
            }
        }
        if has_moved {
            self.moved_at = Some(now);
        }
        self.moved_at
    }
}
