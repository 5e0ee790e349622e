//! Finds a `#` in the `:path` of an HPACK header block (RFC 7541), and the position of its
//! `:authority`.
//!
//! `h2` drops a path's fragment before we see it, so `/a.B/C#x` would reach the handler of `/a.B/C`
//! while bypassing a proxy's rule for that path. This module decodes only what it needs. Malformed
//! blocks are left to `h2`, which ends the connection.

use std::ops::Range;

const STATIC_ENTRIES: usize = 61;
const AUTHORITY_INDEX: usize = 1;
const AUTHORITY_HUFFMAN: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
const PATH_INDICES: [usize; 2] = [4, 5];
const PATH_HUFFMAN: &[u8] = &[0xb9, 0x58, 0xd3, 0x3f];
/// The number of fields among which `:authority` is searched for. A block starts with at most two
/// changes of the table's size, and five pseudo-headers.
const LEADING_FIELDS: usize = 7;
/// The Huffman code of `#`, and its length in bits.
const HASH: (u32, usize) = (0xffa, 12);
/// The number of symbols of each bit length in HPACK's canonical Huffman code (RFC 7541 appendix
/// B).
const CODES_BY_LENGTH: [u32; 31] = [
    0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19,
    29, 0, 4,
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Name {
    Authority,
    Path,
    Other,
}

/// The part of a field that precedes its value (RFC 7541 section 6).
enum Field {
    /// The whole field is the table's entry with this index.
    Indexed(usize),
    /// A string follows as the value.
    Literal { name: Name, is_inserted: bool },
    /// A change of the dynamic table's size, which holds no header.
    SizeUpdate,
}

/// Mirrors HPACK's dynamic table in bit sets: whether each entry is an `:authority` or a `:path`,
/// and whether that path contains `#`.
///
/// The newest entry is the lowest bit. A table of 4,096 bytes has at most 128 entries, and eviction
/// does not renumber the rest, so it can be ignored.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Table {
    is_authority: u128,
    is_path: u128,
    has_fragment: u128,
}

impl Table {
    /// Whether the header block's `:path` has a URI fragment (`#`). Must be called for every header
    /// block of the connection in order, to keep track of HPACK's dynamic table.
    pub(crate) fn has_fragment(&mut self, mut block: &[u8]) -> bool {
        let mut found = false;
        while let Some(has_fragment) = self.next_has_fragment(&mut block) {
            found |= has_fragment;
        }
        found
    }

    fn next_has_fragment(&mut self, block: &mut &[u8]) -> Option<bool> {
        let (name, is_inserted) = match self.field(block)? {
            Field::Indexed(index) => return Some(dynamic_bit(self.has_fragment, index)),
            Field::Literal { name, is_inserted } => (name, is_inserted),
            Field::SizeUpdate => return Some(false),
        };
        let has_fragment = match string(block)? {
            (value, true) => name == Name::Path && huffman_has_hash(value),
            (value, false) => name == Name::Path && value.contains(&b'#'),
        };
        if is_inserted {
            self.insert(name, has_fragment);
        }
        Some(has_fragment)
    }

    /// The bytes of the next block, which may be incomplete, that hold its authority, and the bytes
    /// that make it `x` instead. `None` if it is not there, or comes from the dynamic table.
    ///
    /// A shorter value does no harm to that table. `h2` then evicts old entries later than the
    /// client does, and entries are numbered from the newest.
    pub(crate) fn authority(mut self, whole: &[u8]) -> Option<(Range<usize>, &'static [u8])> {
        let block = &mut &whole[..];
        for _ in 0..LEADING_FIELDS {
            let field = self.field(block)?;
            let at = whole.len() - block.len();
            match field {
                Field::Indexed(AUTHORITY_INDEX) => return Some((at - 1..at, b"\x01\x01x")),
                Field::Indexed(_) | Field::SizeUpdate => {}
                Field::Literal {
                    name: Name::Authority,
                    ..
                } => {
                    let length = integer(block, 7).unwrap_or(block.len());
                    let end = whole.len() - block.len().saturating_sub(length);
                    return (at < end).then_some((at..end, b"\x01x"));
                }
                Field::Literal { name, is_inserted } => {
                    string(block)?;
                    if is_inserted {
                        self.insert(name, false);
                    }
                }
            }
        }
        None
    }

    fn field(&self, block: &mut &[u8]) -> Option<Field> {
        let (index, is_inserted) = match block.first()? {
            0x80.. => return integer(block, 7).map(Field::Indexed),
            0x40.. => (integer(block, 6)?, true),
            0x20.. => return integer(block, 5).map(|_| Field::SizeUpdate),
            _ => (integer(block, 4)?, false),
        };
        let name = match index {
            0 => match string(block)? {
                (b":authority", false) | (AUTHORITY_HUFFMAN, true) => Name::Authority,
                (b":path", false) | (PATH_HUFFMAN, true) => Name::Path,
                _ => Name::Other,
            },
            _ if index == AUTHORITY_INDEX || dynamic_bit(self.is_authority, index) => {
                Name::Authority
            }
            _ if PATH_INDICES.contains(&index) || dynamic_bit(self.is_path, index) => Name::Path,
            _ => Name::Other,
        };
        Some(Field::Literal { name, is_inserted })
    }

    fn insert(&mut self, name: Name, has_fragment: bool) {
        self.is_authority = self.is_authority << 1 | u128::from(name == Name::Authority);
        self.is_path = self.is_path << 1 | u128::from(name == Name::Path);
        self.has_fragment = self.has_fragment << 1 | u128::from(has_fragment);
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
        let mut paths = Table::default();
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
