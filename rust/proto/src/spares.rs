//! Keeps a few reassembly buffers for reuse by all connections of an engine.
//!
//! The allocator returns the largest blocks to the kernel, and faulting their pages in again costs
//! more than copying a payload into them.

use std::sync::Arc;

use crate::time::Time;

/// The number of buffers kept. A stream of large messages needs two: the application holds one
/// while the next arrives. The others serve messages of a second size.
const BUFFERS_MAX: usize = 4;

/// How long an unused buffer is kept. For rarer messages, fresh memory costs too little to matter.
const UNUSED_MS_MAX: u64 = 1_000;

/// The buffers of the most recently reassembled messages, each with the time when it expires.
#[derive(Debug, Default)]
pub struct Spares(Vec<(Arc<Vec<u8>>, Time)>);

impl Spares {
    /// Returns an empty buffer for a message of `total` bytes. The pages of a new one are committed
    /// only as bytes arrive.
    #[must_use]
    pub(crate) fn take(&mut self, total: usize) -> Vec<u8> {
        // Flow control charges only `total`, so a slow message must not hold a far larger buffer.
        let fitting = total..=total.saturating_mul(2);
        let free = self.0.iter().rposition(|(bytes, _)| {
            Arc::strong_count(bytes) == 1 && fitting.contains(&bytes.capacity())
        });
        let bytes = free.and_then(|index| Arc::into_inner(self.0.remove(index).0));
        let mut bytes = bytes.unwrap_or_else(|| Vec::with_capacity(total));
        bytes.clear();
        bytes
    }

    /// Wraps a reassembled message for the application. Its buffer can be reused once the
    /// application has dropped the result.
    #[must_use]
    pub(crate) fn share(&mut self, bytes: Vec<u8>, now: Time) -> Arc<Vec<u8>> {
        if self.0.len() >= BUFFERS_MAX {
            self.0.remove(0);
        }
        let (bytes, expiry) = (Arc::new(bytes), now.after_millis(UNUSED_MS_MAX));
        self.0.push((Arc::clone(&bytes), expiry));
        bytes
    }

    /// Frees the buffers that have not been used recently (W-53).
    pub fn expire(&mut self, now: Time) {
        self.0.retain(|(_, expiry)| *expiry > now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_reused_only_after_the_application_has_dropped_it() {
        let mut spares = Spares::default();
        let given = spares.share(vec![7; 1_000], Time::ZERO);
        let address = given.as_ptr();
        let other = spares.take(1_000);
        assert_ne!(other.as_ptr(), address);
        drop(given);
        let again = spares.take(1_000);
        assert_eq!((again.as_ptr(), again.len()), (address, 0));
    }

    #[test]
    fn a_message_gets_at_most_twice_its_size() {
        for (total, capacity) in [(499, 499), (500, 1_000), (1_000, 1_000), (1_001, 1_001)] {
            let mut spares = Spares::default();
            drop(spares.share(vec![7; 1_000], Time::ZERO));
            assert_eq!(spares.take(total).capacity(), capacity);
        }
    }

    #[test]
    fn w_53_only_a_few_buffers_are_kept_and_only_while_they_are_used() {
        let mut spares = Spares::default();
        for _ in 0..=BUFFERS_MAX {
            drop(spares.share(vec![7; 1_000], Time::ZERO));
        }
        for (millis, kept) in [(UNUSED_MS_MAX - 1, BUFFERS_MAX), (UNUSED_MS_MAX, 0)] {
            spares.expire(Time::ZERO.after_millis(millis));
            assert_eq!(spares.0.len(), kept);
        }
    }
}
