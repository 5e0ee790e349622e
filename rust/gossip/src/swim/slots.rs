//! A hash map keyed by a member's slot in the view.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// Slots are dense, locally assigned numbers that no peer controls, so one multiplication suffices
/// as a hash. No rule may depend on the iteration order of such a map.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlotHasher(u64);

impl Hasher for SlotHasher {
    #[inline]
    fn write_u32(&mut self, slot: u32) {
        self.0 = u64::from(slot).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|&byte| {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        });
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

/// A sparse map from view slots to values.
pub(super) type BySlot<T> = HashMap<u32, T, BuildHasherDefault<SlotHasher>>;
