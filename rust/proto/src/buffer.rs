//! Helpers for byte buffers: a bounds-checked reader of little-endian fields, a fast append, and
//! the rule for how much memory an empty buffer keeps.

/// Reads fields from the front of a slice. `None` means that the slice is too short; nothing is
/// consumed then.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    #[inline]
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// The unread bytes.
    #[inline]
    #[must_use]
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads `count` bytes.
    #[inline]
    pub fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.rest.split_at_checked(count)?;
        self.rest = rest;
        Some(bytes)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk::<N>()?;
        self.rest = rest;
        Some(*bytes)
    }

    /// Reads one byte.
    #[inline]
    pub fn u8(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }

    /// Reads a little-endian `u16`.
    #[inline]
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    /// Reads a little-endian `u32`.
    #[inline]
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads a little-endian `u64`.
    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }
}

/// The size of the pieces in which [`append`] copies long slices. It is below the length from which
/// the C library's `memcpy` switches to `rep movsb`, which can be much slower.
const COPY_BYTES: usize = 2 * 1024;

/// Appends `bytes` to `out`, in small pieces if they are long.
///
/// On some processors `memcpy`'s repeated string instruction is 15 times slower when target and
/// source lie less than 32 bytes apart modulo a page, as fragments in page-aligned buffers often
/// do. Shorter pieces are copied with vector instructions, which are equally fast at any distance.
#[inline]
pub fn append(out: &mut Vec<u8>, bytes: &[u8]) {
    if bytes.len() <= COPY_BYTES {
        return out.extend_from_slice(bytes);
    }
    out.reserve(bytes.len());
    bytes
        .chunks(COPY_BYTES)
        .for_each(|piece| out.extend_from_slice(piece));
}

/// The largest capacity that a connection keeps in an empty buffer.
pub const IDLE_BYTES: usize = 4 * 1024;

/// Empties a connection's buffer, and frees it if it is large, so that the allocator can give that
/// memory to the next connection. Shrinking it instead would fragment the heap.
#[inline]
pub fn release(buffer: &mut Vec<u8>) {
    match buffer.capacity() > IDLE_BYTES {
        true => *buffer = Vec::new(),
        false => buffer.clear(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_a_field_succeeds_only_if_all_its_bytes_are_present() {
        let bytes = [9, 0, 0, 0, 0, 0, 0, 0];
        for end in 0..=bytes.len() {
            let reader = || Reader::new(&bytes[..end]);
            assert_eq!(reader().u8(), (end >= 1).then_some(9));
            assert_eq!(reader().u16(), (end >= 2).then_some(9));
            assert_eq!(reader().u32(), (end >= 4).then_some(9));
            assert_eq!(reader().u64(), (end >= 8).then_some(9));
            assert_eq!(reader().bytes(5).is_some(), end >= 5);
        }
    }

    #[test]
    fn a_read_that_fails_for_lack_of_bytes_consumes_no_input() {
        let mut reader = Reader::new(&[7, 0, 0]);
        assert_eq!((reader.u32(), reader.rest().len()), (None, 3));
        assert_eq!((reader.u16(), reader.rest()), (Some(7), &[0][..]));
    }

    #[test]
    fn append_copies_all_bytes_at_any_length() {
        for length in [0, 1, 2_047, 2_048, 2_049, 4_096, 70_000] {
            let bytes: Vec<u8> = (0..length).map(|index| index as u8).collect();
            let mut out = vec![9];
            append(&mut out, &bytes);
            assert_eq!((out[0], &out[1..]), (9, &bytes[..]));
        }
    }
}
