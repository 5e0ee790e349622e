//! A hash map keyed by a member's position (slot) in the member table.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// Hashes positions in the member table. They are small, locally assigned numbers that no peer
/// controls, so one multiplication suffices. Protocol behaviour must not depend on the iteration
/// order of a map with this hasher.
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

/// A sparse map from positions (slots) in the member table to values.
pub(super) type BySlot<T> = HashMap<u32, T, BuildHasherDefault<SlotHasher>>;
