//! Keeps the copies of a received record off the slow path of `memcpy`.
//!
//! Long copies use `rep movsb`. On Zen 3 that is many times slower if the destination lies less
//! than 32 bytes after the source, modulo a page. That is no rare accident: a block is so placed
//! whenever it follows a buffer whose capacity is a power of two, and the allocator reuses that
//! place for each record. A process then needs a third more CPU time for large messages.

use std::io;

/// The longest copy that `memcpy` makes with vector instructions, which are always fast.
const COPY_BYTES: usize = 2 * 1024;

const PAGE_BYTES: usize = 4 * 1024;

/// The least distance, modulo a page, from which `rep movsb` is fast.
const DISTANCE_MIN: usize = 32;

/// Appends `chunk` to `plain` in short pieces.
pub(crate) fn append(plain: &mut Vec<u8>, chunk: &[u8]) {
    plain.reserve(chunk.len());
    for piece in chunk.chunks(COPY_BYTES) {
        plain.extend_from_slice(piece);
    }
}

/// Ciphertext that rustls reads in short pieces.
pub(crate) struct Ciphertext<'a> {
    pub(crate) unread: &'a [u8],
    /// The address after the last byte that was copied into rustls's read buffer.
    pub(crate) end: usize,
}

impl io::Read for Ciphertext<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (taken, rest) = self.unread.split_at(self.unread.len().min(buffer.len()));
        for (to, piece) in buffer.chunks_mut(COPY_BYTES).zip(taken.chunks(COPY_BYTES)) {
            to[..piece.len()].copy_from_slice(piece);
        }
        (self.unread, self.end) = (rest, buffer.as_ptr().addr() + taken.len());
        Ok(taken.len())
    }
}

/// Occupies the start of the allocator's next block of `bytes`, if a copy from the address `source`
/// to it would be slow. Hold the result while rustls allocates and fills a record's plaintext.
pub(crate) fn spacer(source: usize, bytes: usize) -> Option<Vec<u8>> {
    let mut block = (bytes > COPY_BYTES).then(|| Vec::<u8>::with_capacity(bytes))?;
    let distance = block.as_ptr().addr().wrapping_sub(source) % PAGE_BYTES;
    (distance < DISTANCE_MIN).then(|| {
        block.shrink_to(PAGE_BYTES / 2);
        block
    })
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_read_copies_what_fits_and_notes_where_it_ends() {
        let bytes: Vec<u8> = (0..=250).cycle().take(2 * COPY_BYTES + 1).collect();
        for space in [
            1,
            COPY_BYTES - 1,
            COPY_BYTES,
            COPY_BYTES + 1,
            3 * COPY_BYTES,
        ] {
            let (mut buffer, unread) = (vec![0; space], &bytes[..]);
            let mut source = Ciphertext { unread, end: 0 };
            let count = source.read(&mut buffer).unwrap();
            assert_eq!(count, space.min(bytes.len()));
            assert_eq!([&buffer[..count], source.unread].concat(), bytes);
            assert_eq!(source.end, buffer[count..].as_ptr().addr());
        }
    }
}
