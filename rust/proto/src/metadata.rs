//! Encodes and decodes the key-value pairs of a metadata block.
//!
//! One pair is `key_length:u8 value_length:u16 key value`. Keys have at least one byte.

/// Appends one pair to a block. Returns `false` and changes nothing if the key is empty, or if the
/// key or value is too long for its length field.
pub fn append(block: &mut Vec<u8>, key: &[u8], value: &[u8]) -> bool {
    let (Ok(key_bytes), Ok(value_bytes)) = (u8::try_from(key.len()), u16::try_from(value.len()))
    else {
        return false;
    };
    if key_bytes == 0 {
        return false;
    }
    block.push(key_bytes);
    block.extend_from_slice(&value_bytes.to_le_bytes());
    block.extend_from_slice(key);
    block.extend_from_slice(value);
    true
}

/// An iterator over the pairs of a metadata block. It stops at the first malformed pair.
#[derive(Clone, Debug)]
pub struct Pairs<'a> {
    rest: &'a [u8],
}

/// Reads the pairs of a block.
#[must_use]
pub const fn pairs(block: &[u8]) -> Pairs<'_> {
    Pairs { rest: block }
}

/// Whether a block holds at least one pair and nothing but pairs.
#[must_use]
pub fn is_well_formed(block: &[u8]) -> bool {
    let mut pairs = pairs(block);
    !block.is_empty() && {
        pairs.by_ref().for_each(drop);
        pairs.rest.is_empty()
    }
}

impl<'a> Iterator for Pairs<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (lengths, rest) = self.rest.split_first_chunk::<3>()?;
        let key_bytes = usize::from(lengths[0]);
        let value_bytes = usize::from(u16::from_le_bytes([lengths[1], lengths[2]]));
        let (key, rest) = rest.split_at_checked(key_bytes)?;
        let (value, rest) = rest.split_at_checked(value_bytes)?;
        if key.is_empty() {
            return None;
        }
        self.rest = rest;
        Some((key, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_pairs_round_trip_in_order() {
        let mut block = Vec::new();
        assert!(append(&mut block, b"traceparent", b"00-1"));
        assert!(append(&mut block, b"k", b""));
        assert!(is_well_formed(&block));
        let read: Vec<_> = pairs(&block).collect();
        assert_eq!(read, [(&b"traceparent"[..], &b"00-1"[..]), (b"k", b"")]);
    }

    #[test]
    fn w_17_a_truncated_metadata_block_is_malformed() {
        let mut block = Vec::new();
        append(&mut block, b"key", b"value");
        for end in 0..block.len() {
            assert!(!is_well_formed(&block[..end]), "cut at {end}");
        }
    }

    #[test]
    fn append_rejects_empty_keys_and_oversize_keys_or_values() {
        let mut block = Vec::new();
        assert!(!append(&mut block, b"", b"v"));
        assert!(!append(&mut block, &[1; 256], b"v"));
        assert!(!append(&mut block, b"k", &[1; 65_536]));
        assert!(block.is_empty());
        assert!(append(&mut block, &[1; 255], &[1; 65_535]));
        assert!(is_well_formed(&block));
    }
}
