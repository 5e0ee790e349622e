//! Finds a `#` in the `:path` of an HPACK header block (RFC 7541), and the position of its
//! `:authority`.
//!
//! `h2` drops a path's fragment before we see it, so `/a.B/C#x` would reach the handler of `/a.B/C`
//! while bypassing a proxy's rule for that path. This module decodes only what it needs. Malformed
//! blocks are left to `h2`, which ends the connection.

use std::ops::Range;

const STATIC_ENTRIES: usize = 61;
const AUTHORITY_INDEX: usize = 1;
const PATH_INDICES: [usize; 2] = [4, 5];
const PATH_HUFFMAN: &[u8] = &[0xb9, 0x58, 0xd3, 0x3f];
/// The Huffman code of `#`, and its length in bits.
const HASH: (u32, usize) = (0xffa, 12);
/// The number of symbols of each bit length in HPACK's canonical Huffman code (RFC 7541 appendix
/// B).
const CODES_BY_LENGTH: [u32; 31] = [
    0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19,
    29, 0, 4,
];

/// Mirrors HPACK's dynamic table in two bit sets: whether each entry is a `:path`, and whether its
/// value contains `#`.
///
/// The newest entry is the lowest bit. A table of 4,096 bytes has at most 128 entries, and eviction
/// does not renumber the rest, so it can be ignored.
#[derive(Debug, Default)]
pub(crate) struct PathScanner {
    is_path: u128,
    has_fragment: u128,
}

impl PathScanner {
    /// Whether the header block's `:path` has a URI fragment (`#`). Must be called for every header
    /// block of the connection in order, to keep track of HPACK's dynamic table.
    pub(crate) fn has_fragment(&mut self, mut block: &[u8]) -> bool {
        let mut found = false;
        while let Some(has_fragment) = self.field(&mut block) {
            found |= has_fragment;
        }
        found
    }

    fn field(&mut self, block: &mut &[u8]) -> Option<bool> {
        let (index, is_inserted) = match block.first()? {
            0x80.. => return Some(dynamic_bit(self.has_fragment, integer(block, 7)?)),
            0x40.. => (integer(block, 6)?, true),
            // This entry changes the size of HPACK's dynamic table, and holds no header.
            0x20.. => return integer(block, 5).map(|_| false),
            _ => (integer(block, 4)?, false),
        };
        let is_path = match index {
            0 => matches!(string(block)?, (b":path", false) | (PATH_HUFFMAN, true)),
            _ => PATH_INDICES.contains(&index) || dynamic_bit(self.is_path, index),
        };
        let has_fragment = match string(block)? {
            (value, true) => is_path && huffman_has_hash(value),
            (value, false) => is_path && value.contains(&b'#'),
        };
        if is_inserted {
            self.is_path = self.is_path << 1 | u128::from(is_path);
            self.has_fragment = self.has_fragment << 1 | u128::from(has_fragment);
        }
        Some(has_fragment)
    }
}

/// The byte range of the `:authority` value, which may extend past an incomplete block. `None` if
/// it is indexed or Huffman-coded.
pub(crate) fn authority(whole: &[u8]) -> Option<Range<usize>> {
    let block = &mut &whole[..];
    loop {
        let (index, has_value) = match block.first()? {
            0x80.. => (integer(block, 7)?, false),
            0x40.. => (integer(block, 6)?, true),
            0x20.. => (integer(block, 5)?, false),
            _ => (integer(block, 4)?, true),
        };
        if !has_value {
            continue;
        }
        if index == AUTHORITY_INDEX
            || index == 0 && matches!(string(block)?, (b":authority", false))
        {
            let is_huffman = *block.first()? >= 0x80;
            let length = integer(block, 7)?;
            let start = whole.len() - block.len();
            return (!is_huffman).then_some(start..start + length);
        }
        string(block)?;
    }
}

fn dynamic_bit(bits: u128, index: usize) -> bool {
    let age = index.wrapping_sub(STATIC_ENTRIES + 1);
    age < 128 && bits >> age & 1 == 1
}

/// Decodes an integer with a prefix of `bits` bits (RFC 7541 section 5.1).
fn integer(block: &mut &[u8], bits: u32) -> Option<usize> {
    let mask = (1 << bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & mask;
    if value < mask {
        return Some(value);
    }
    for shift in (0..=28).step_by(7) {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Reads a string literal's raw bytes, and whether they are Huffman-coded (RFC 7541 section 5.2).
fn string<'a>(block: &mut &'a [u8]) -> Option<(&'a [u8], bool)> {
    let is_huffman = *block.first()? >= 0x80;
    let length = integer(block, 7)?;
    Some((block.split_off(..length)?, is_huffman))
}

fn huffman_has_hash(coded: &[u8]) -> bool {
    // Fast path: the Huffman code of `#` begins with nine 1 bits, which ordinary paths rarely
    // contain.
    let has_ones = |pair: &[u8]| pair[0].trailing_ones() + pair[1].leading_ones() >= 9;
    if !coded.windows(2).any(has_ones) {
        return false;
    }
    // Decode the canonical Huffman code bit by bit. `code` holds the current symbol's bits,
    // `length` their number, and `first` the lowest code of that length.
    let (mut code, mut length, mut first) = (0, 0, 0);
    for bit in (0..coded.len() * 8).map(|at| coded[at / 8] >> (7 - at % 8) & 1) {
        first = (first + CODES_BY_LENGTH[length]) << 1;
        (code, length) = (code << 1 | u32::from(bit), length + 1);
        if (code, length) == HASH {
            return true;
        }
        if code < first + CODES_BY_LENGTH[length] {
            (code, length, first) = (0, 0, 0);
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_sign_in_the_path_is_found_in_every_hpack_representation() {
        let mut paths = PathScanner::default();
        for (block, expected) in [
            (&b"\x83\x04\x04/a/b"[..], false),
            (b"\x83\x04\x04/a#b", true),
            (b"\x00\x05:path\x02/#", true),
            (b"\x10\x84\xb9\x58\xd3\x3f\x02/#", true),
            (b"\x40\x01x\x02/#", false),
            // The paths "/a#" and "/a>", in HPACK's Huffman code.
            (b"\x44\x83\x60\x7f\xf5", true),
            (b"\x04\x83\x60\x7f\xf7", false),
            // These blocks refer to the two entries that earlier blocks added to HPACK's dynamic
            // table, either as whole fields or by name only.
            (b"\xbe", true),
            (b"\x3f\xe1\x1f\xbf", false),
            (b"\x7e\x02/b\xbe", false),
            (b"\x0f\x2f\x02/#", true),
            (b"\x04\x85\xff\xff\xff\xff\xff", false),
            (b"\x04\x7f", false),
        ] {
            assert_eq!(paths.has_fragment(block), expected, "{block:x?}");
        }
    }

    #[test]
    fn the_table_of_huffman_code_lengths_describes_a_complete_prefix_code() {
        let space = |(length, count): (usize, &u32)| u64::from(*count) << (30 - length);
        let used: u64 = CODES_BY_LENGTH.iter().enumerate().map(space).sum();
        assert_eq!(used, 1 << 30);
    }
}
