//! Scans the client's frames before `h2` parses them, for four things that `h2` does not report:
//!
//! - the number of control frames, which HTTP/2 does not limit although each costs the receiver
//!   work (RFC 9113 section 10.5);
//! - a fragment in a request's path;
//! - the client's SETTINGS_MAX_HEADER_LIST_SIZE;
//! - whether the client asks for reports of progress.
//!
//! The scanner also makes one change. Clients derive `:authority` from their target, which may be a
//! socket path, a list of addresses or a name with slashes. gRPC servers accept any, but `h2`
//! refuses the call unless it is a host and port. Nothing reads the authority, so it becomes `x`.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::BytesMut;

use crate::hpack::Table;
use crate::progress::REPORT_SETTING;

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
/// The default of SETTINGS_MAX_FRAME_SIZE. `h2` ends the connection for a longer frame.
const PAYLOAD_BYTES_MAX: usize = 16_384;

/// An incremental scanner for the frames in a client's byte stream.
#[derive(Debug)]
pub(crate) struct FrameScanner {
    /// The start of a frame, which `h2` has not got yet. HEADERS, CONTINUATION and SETTINGS are held
    /// until they are complete, and other frames until their header is.
    held: Vec<u8>,
    /// Bytes until the next frame header.
    rest: usize,
    /// The header block so far. `h2` ends the connection if it grows too long.
    block: Vec<u8>,
    table: Table,
    /// The ids of streams whose `:path` contains a URI fragment (`#`).
    fragments: BTreeSet<u32>,
    pub(crate) header_list_bytes_max: Option<u32>,
    pub(crate) wants_reports: bool,
}

impl FrameScanner {
    pub(crate) fn new() -> Self {
        Self {
            held: Vec::new(),
            rest: PREFACE.len(),
            block: Vec::new(),
            table: Table::default(),
            fragments: BTreeSet::new(),
            header_list_bytes_max: None,
            wants_reports: false,
        }
    }

    /// Copies `input` to `output`, and returns the number of control frames whose header ends in it.
    /// Every frame counts except HEADERS and non-empty DATA.
    pub(crate) fn scan(&mut self, mut input: &[u8], output: &mut BytesMut) -> usize {
        let mut control = 0;
        output.reserve(self.held.len() + input.len());
        while !input.is_empty() {
            let is_head = self.rest == 0;
            let wanted = match is_head {
                true => HEAD_BYTES - self.held.len(),
                false => self.rest,
            };
            let piece;
            (piece, input) = input.split_at(wanted.min(input.len()));
            self.rest = self.rest.saturating_sub(piece.len());
            if !is_head && self.held.is_empty() {
                output.extend_from_slice(piece);
                continue;
            }
            self.held.extend_from_slice(piece);
            let Some(&[high, middle, low, kind, ..]) = self.held.first_chunk::<HEAD_BYTES>() else {
                break;
            };
            if is_head {
                self.rest = u32::from_be_bytes([0, high, middle, low]) as usize;
                control += usize::from(!(kind == HEADERS || kind == DATA && self.rest > 0));
            }
            match (kind, self.rest) {
                (HEADERS | CONTINUATION | SETTINGS, 1..=PAYLOAD_BYTES_MAX) => continue,
                (HEADERS | CONTINUATION, 0) => self.read_headers(),
                (SETTINGS, 0) => self.read_settings(),
                _ => {}
            }
            output.extend_from_slice(&self.held);
            self.held.clear();
        }
        control
    }

    fn read_settings(&mut self) {
        for &[high, low, a, b, c, d] in self.held[HEAD_BYTES..].as_chunks().0 {
            self.wants_reports |= [high, low, a, b, c, d] == REPORT_SETTING;
            if [high, low] == MAX_HEADER_LIST_SIZE {
                self.header_list_bytes_max = Some(u32::from_be_bytes([a, b, c, d]));
            }
        }
    }

    /// Adds the held frame to its header block, and replaces the part of the authority that it has.
    fn read_headers(&mut self) {
        let Some(&[_, _, _, _, flags, id @ ..]) = self.held.first_chunk::<HEAD_BYTES>() else {
            return;
        };
        let (part, earlier) = (block_part(&self.held), self.block.len());
        self.block.extend_from_slice(&self.held[part.clone()]);
        let authority = self.table.authority(&self.block);
        if let Some((range, new)) = &authority {
            let in_frame = |at: usize| part.start + at.saturating_sub(earlier);
            let new = if range.start < earlier { &[] } else { *new };
            (self.held).splice(
                in_frame(range.start)..in_frame(range.end),
                new.iter().copied(),
            );
            let length = (self.held.len() - HEAD_BYTES) as u32;
            self.held[..3].copy_from_slice(&length.to_be_bytes()[1..]);
        }
        if flags & END_HEADERS == 0 {
            return;
        }
        // Scan the block as `h2` gets it. If the replacement has made a malformed one valid, the two
        // copies of HPACK's table would otherwise differ from here on.
        if let Some((range, new)) = authority {
            self.block.splice(range, new.iter().copied());
        }
        if self.table.has_fragment(&self.block) {
            self.fragments
                .insert(u32::from_be_bytes(id) & u32::MAX >> 1);
        }
        self.block.clear();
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

/// The range of a HEADERS or CONTINUATION frame that belongs to the header block. It is empty if the
/// frame is too short for its flags, which `h2` refuses.
fn block_part(frame: &[u8]) -> Range<usize> {
    let has = |flag| frame[3] == HEADERS && frame[4] & flag != 0;
    let padding = frame.get(HEAD_BYTES).filter(|_| has(PADDED));
    let end = (frame.len()).saturating_sub(padding.map_or(0, |bytes| usize::from(*bytes)));
    let start = HEAD_BYTES + usize::from(has(PADDED)) + usize::from(has(PRIORITY)) * PRIORITY_BYTES;
    match start <= end {
        true => start..end,
        false => HEAD_BYTES..HEAD_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, length: u8) -> Vec<u8> {
        let head = [0, 0, length, kind, 0, 0, 0, 0, 1];
        [&head[..], &vec![kind; length.into()]].concat()
    }

    /// Scans the preface and `frames` in pieces of `size`. Returns the scanner, its count of control
    /// frames, and the frames that `h2` would get.
    fn scanned(frames: &[u8], size: usize) -> (FrameScanner, usize, Vec<u8>) {
        let (mut scanner, mut output) = (FrameScanner::new(), BytesMut::new());
        let wire = [PREFACE, frames].concat();
        let counts = wire
            .chunks(size)
            .map(|piece| scanner.scan(piece, &mut output));
        let control = counts.sum();
        (scanner, control, output[PREFACE.len()..].to_vec())
    }

    /// A padded HEADERS frame with a priority and `first`, and a CONTINUATION frame with `second`.
    fn split_block(first: &[u8], second: &[u8]) -> Vec<u8> {
        let headers = [
            0,
            0,
            first.len() as u8 + 8,
            HEADERS,
            PADDED | PRIORITY,
            0,
            0,
            0,
            3,
        ];
        let continuation = [
            0,
            0,
            second.len() as u8,
            CONTINUATION,
            END_HEADERS,
            0,
            0,
            0,
            3,
        ];
        [
            &headers,
            &b"\x02\0\0\0\0\x07"[..],
            first,
            b"\0\0",
            &continuation,
            second,
        ]
        .concat()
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
        let wire: Vec<u8> = frames.collect();
        for size in 1..wire.len() {
            assert_eq!(scanned(&wire, size).1, 5, "pieces of {size}");
        }
    }

    #[test]
    fn the_authority_is_replaced_in_every_representation_wherever_its_block_is_split() {
        let long = [&b"\x41\x7f\x03"[..], &[b'/'; 130]].concat();
        for (old, new) in [
            (&b"\x41\x07a:1,b:1"[..], &b"\x41\x01x"[..]),
            (b"\x01\x83\x60\x7f\xf5", b"\x01\x01x"),
            (b"\x10\x0a:authority\x00", b"\x10\x0a:authority\x01x"),
            (
                b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x01%",
                b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x01x",
            ),
            (b"\x81", b"\x01\x01x"),
            (&long, b"\x41\x01x"),
        ] {
            let [old, new] = [old, new].map(|it| [b"\x83\x44\x02/%", it, b"\0\x01%\x01%"].concat());
            for at in 0..=old.len() {
                let output = scanned(&split_block(&old[..at], &old[at..]), at % 20 + 1).2;
                let (first, second) = new.split_at(usize::from(output[2]) - 8);
                assert_eq!(output, split_block(first, second), "{old:x?} at {at}");
            }
        }
    }

    #[test]
    fn an_authority_whose_name_comes_from_the_dynamic_table_is_replaced() {
        let wire = |value: &[u8]| {
            [
                split_block(b"\x41\x01x", b""),
                split_block(b"\x44\x01/\x0f\x30", value),
            ]
            .concat()
        };
        assert_eq!(scanned(&wire(b"\x03a/b"), 1_000).2, wire(b"\x01x"));
    }

    #[test]
    fn a_truncated_authority_does_not_hide_a_hash_sign_in_a_later_path() {
        let blocks = [&b"\x44\x02/#"[..], b"\x41\x09a", b"\xbf"];
        let mut scanner = FrameScanner::new();
        scanner.scan(PREFACE, &mut BytesMut::new());
        let found = blocks.map(|block| {
            scanner.scan(&split_block(block, b""), &mut BytesMut::new());
            scanner.take_fragment(3)
        });
        assert_eq!(found, [true, false, true]);
    }

    #[test]
    fn a_hash_sign_in_the_path_is_found_across_padded_headers_and_continuation_frames() {
        let wire = split_block(b"\x04\x02/", b"#");
        for size in 1..wire.len() {
            let (mut frames, _, output) = scanned(&wire, size);
            assert!(!frames.take_fragment(1) && frames.take_fragment(3));
            assert_eq!(output, wire);
        }
    }
}
