//! Scans the client's frames before `h2` parses them, for three things that `h2` does not report:
//!
//! - the number of control frames, which HTTP/2 does not limit although each costs the receiver
//!   work (RFC 9113 section 10.5);
//! - a fragment in a request's path;
//! - the client's SETTINGS_MAX_HEADER_LIST_SIZE.
//!
//! The scanner also makes one change. On a Unix socket, gRPC's C core sends the percent-encoded
//! socket path as the authority, which RFC 3986 allows and `h2` refuses. Nothing reads the
//! authority, so each `%` in it becomes `_`. The length is unchanged, which keeps the HPACK tables
//! in step.

use std::collections::BTreeSet;

use crate::hpack::{self, PathScanner};

/// Size of a frame header (RFC 9113 section 4.1).
const HEAD_BYTES: usize = 9;
/// The client's connection preface (RFC 9113 section 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
const MAX_HEADER_LIST_SIZE: [u8; 2] = [0, 6];
/// The maximum offset in a header block up to which `:authority` is searched for. Pseudo-headers
/// come first in a block, so it is near the start.
const PSEUDO_HEADER_BYTES_MAX: usize = 1_024;

/// An incremental scanner for the frames in a client's byte stream.
#[derive(Debug)]
pub(crate) struct FrameScanner {
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// Bytes until the next frame header.
    rest: usize,
    /// Whether the current frame is HEADERS, CONTINUATION or SETTINGS, whose payload is collected
    /// in `block`.
    is_in_block: bool,
    /// The header block or SETTINGS payload so far. `h2` ends the connection if it grows too long.
    block: Vec<u8>,
    paths: PathScanner,
    /// The ids of streams whose `:path` contains a URI fragment (`#`).
    fragments: BTreeSet<u32>,
    pub(crate) header_list_bytes_max: Option<u32>,
}

impl FrameScanner {
    pub(crate) fn new() -> Self {
        Self {
            head: [0; HEAD_BYTES],
            head_bytes: 0,
            rest: PREFACE.len(),
            is_in_block: false,
            block: Vec::new(),
            paths: PathScanner::default(),
            fragments: BTreeSet::new(),
            header_list_bytes_max: None,
        }
    }

    /// Scans `input`, and returns the number of control frames whose header ends in it. Every frame
    /// counts except HEADERS and non-empty DATA.
    pub(crate) fn scan(&mut self, mut input: &mut [u8]) -> usize {
        let mut control = 0;
        loop {
            let (payload, after) = input.split_at_mut(self.rest.min(input.len()));
            self.rest -= payload.len();
            input = after;
            if self.is_in_block {
                self.block.extend_from_slice(payload);
                self.mask_authority(payload);
                if self.rest == 0 {
                    self.end_block_frame();
                }
            }
            if input.is_empty() {
                return control;
            }
            let taken = input.len().min(HEAD_BYTES - self.head_bytes);
            self.head[self.head_bytes..][..taken].copy_from_slice(&input[..taken]);
            self.head_bytes += taken;
            input = &mut input[taken..];
            if self.head_bytes == HEAD_BYTES {
                let [high, middle, low, kind, ..] = self.head;
                self.rest = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.head_bytes = 0;
                self.is_in_block = matches!(kind, HEADERS | CONTINUATION | SETTINGS);
                control += usize::from(!(kind == HEADERS || kind == DATA && self.rest > 0));
            }
        }
    }

    /// Replaces each `%` in the `:authority` header with `_`, because `h2` would refuse the
    /// request. `piece` is the part of the header block that has just arrived.
    fn mask_authority(&self, piece: &mut [u8]) {
        let [_, _, _, kind, flags, ..] = self.head;
        let start = self.block.len() - piece.len();
        let is_plain = kind == HEADERS && flags & (PADDED | PRIORITY) == 0;
        if !is_plain || start > PSEUDO_HEADER_BYTES_MAX || !piece.contains(&b'%') {
            return;
        }
        let authority = hpack::authority(&self.block).unwrap_or_default();
        for (at, byte) in (start..).zip(piece) {
            if *byte == b'%' && authority.contains(&at) {
                *byte = b'_';
            }
        }
    }

    fn end_block_frame(&mut self) {
        self.is_in_block = false;
        let [_, _, _, kind, flags, id @ ..] = self.head;
        if kind == SETTINGS {
            for &[high, low, a, b, c, d] in self.block.as_chunks().0 {
                if [high, low] == MAX_HEADER_LIST_SIZE {
                    self.header_list_bytes_max = Some(u32::from_be_bytes([a, b, c, d]));
                }
            }
            return self.block.clear();
        }
        if kind == HEADERS && flags & PADDED != 0 && !self.block.is_empty() {
            let padding = usize::from(self.block.remove(0));
            self.block
                .truncate(self.block.len().saturating_sub(padding));
        }
        if kind == HEADERS && flags & PRIORITY != 0 {
            self.block.drain(..PRIORITY_BYTES.min(self.block.len()));
        }
        if flags & END_HEADERS != 0 {
            if self.paths.has_fragment(&self.block) {
                self.fragments
                    .insert(u32::from_be_bytes(id) & u32::MAX >> 1);
            }
            self.block.clear();
        }
    }

    /// Whether the `:path` of stream `id` has a URI fragment (`#`). Must be called in ascending
    /// order of ids, because lower ones are forgotten.
    pub(crate) fn take_fragment(&mut self, id: u32) -> bool {
        while self.fragments.first().is_some_and(|first| *first < id) {
            self.fragments.pop_first();
        }
        self.fragments.remove(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, length: u8) -> Vec<u8> {
        let head = [0, 0, length, kind, 0, 0, 0, 0, 1];
        [&head[..], &vec![kind; length.into()]].concat()
    }

    #[test]
    fn control_frame_count_does_not_depend_on_read_sizes() {
        let kinds = [
            (4, 6),
            (1, 20),
            (0, 30),
            (0, 0),
            (6, 8),
            (8, 4),
            (1, 0),
            (3, 4),
        ];
        let frames = kinds
            .iter()
            .flat_map(|(kind, length)| frame(*kind, *length));
        let mut wire: Vec<u8> = PREFACE.iter().copied().chain(frames).collect();
        for size in 1..wire.len() {
            let mut frames = FrameScanner::new();
            let counted: usize = wire.chunks_mut(size).map(|piece| frames.scan(piece)).sum();
            assert_eq!(counted, 5, "pieces of {size}");
        }
    }

    #[test]
    fn percent_signs_are_replaced_in_the_authority_header_but_not_in_other_headers() {
        for name in [&b"\x40\x0a:authority"[..], b"\x41", b"\x01"] {
            let wire = |authority: &[u8]| {
                let block = [b"\x83\x44\x02/%", name, b"\x05", authority, b"\0\x01%\x01%"].concat();
                let head = [0, 0, block.len() as u8, HEADERS, END_HEADERS, 0, 0, 0, 1];
                [PREFACE, &head, &block].concat()
            };
            for size in 1..80 {
                let (mut frames, mut input) = (FrameScanner::new(), wire(b"a%2F%"));
                for piece in input.chunks_mut(size) {
                    frames.scan(piece);
                }
                assert_eq!(input, wire(b"a_2F_"), "pieces of {size}");
            }
        }
    }

    #[test]
    fn a_hash_sign_in_the_path_is_found_across_padded_headers_and_continuation_frames() {
        let headers = [0, 0, 11, HEADERS, PADDED | PRIORITY, 0, 0, 0, 3];
        let continuation = [0, 0, 1, CONTINUATION, END_HEADERS, 0, 0, 0, 3];
        let first = b"\x02\0\0\0\0\x07\x04\x02/\0\0";
        let mut wire = [PREFACE, &headers, first, &continuation, b"#"].concat();
        for size in 1..wire.len() {
            let mut frames = FrameScanner::new();
            wire.chunks_mut(size)
                .for_each(|piece| _ = frames.scan(piece));
            assert!(!frames.take_fragment(1) && frames.take_fragment(3));
        }
    }
}
