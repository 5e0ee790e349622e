//! The send buffer. Bytes are compressed as they are sent.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

use super::compression::{Compression, Compressor};
use super::wire::{self, Kind};
use crate::buffer::{append, release};
use crate::event::Body;
use crate::limits::OUTPUT_CHUNK_BYTES;

/// The bytes that wait to be sent on a Zeebe connection. Positions count uncompressed bytes.
#[derive(Debug)]
pub(super) struct Output {
    ready: Vec<u8>,
    /// The number of bytes at the front of the buffer `ready` that were already sent.
    head: usize,
    /// Large payloads that are sent from their own buffers without a copy, in order.
    kept: VecDeque<Kept>,
    /// The total unsent bytes of the large payloads in `kept`.
    kept_bytes: usize,
    sent: u64,
    /// The length of the handshake, which is never compressed.
    uncompressed_until: u64,
    compressor: Option<Compressor>,
    compressed: Vec<u8>,
    compressed_bytes: u64,
    /// The uncompressed length of the bytes that were last handed out for writing and are not yet
    /// marked as sent.
    polled: usize,
}

/// The unsent rest of a large payload that is sent from its own buffer, and its offset in the
/// output. The bytes before and after it are in the ordinary send buffer.
#[derive(Debug)]
struct Kept {
    at: u64,
    rest: Bytes,
}

impl Output {
    pub(super) fn new(compression: Compression, uncompressed_bytes: usize) -> Self {
        Self {
            ready: Vec::new(),
            head: 0,
            kept: VecDeque::new(),
            kept_bytes: 0,
            sent: 0,
            uncompressed_until: uncompressed_bytes as u64,
            compressor: Compressor::new(compression),
            compressed: Vec::new(),
            compressed_bytes: 0,
            polled: 0,
        }
    }

    /// The buffer to which raw bytes, such as the handshake, are appended.
    #[inline]
    pub(super) fn end(&mut self) -> &mut Vec<u8> {
        &mut self.ready
    }

    /// Appends a request.
    #[inline]
    pub(super) fn put_request(&mut self, id: u64, body: &Body<'_>, subject: &str) {
        let length = body.as_slice().len();
        wire::put_head(&mut self.ready, Kind::Request, id, length);
        self.put_body(body);
        wire::put_subject(&mut self.ready, subject);
    }

    /// Appends a reply.
    #[inline]
    pub(super) fn put_reply(&mut self, id: u64, body: &Body<'_>, status: u8) {
        let length = body.as_slice().len();
        wire::put_head(&mut self.ready, Kind::Reply, id, length);
        self.put_body(body);
        self.ready.push(status);
    }

    /// Appends a payload to the output. A large reference-counted one is kept by reference instead
    /// of copied, because each such copy would need a fresh allocation.
    #[inline]
    fn put_body(&mut self, body: &Body<'_>) {
        match body.shared() {
            Some(bytes) if bytes.len() > OUTPUT_CHUNK_BYTES => {
                let (at, rest) = (self.written(), bytes.clone());
                self.kept.push_back(Kept { at, rest });
                self.kept_bytes += bytes.len();
            }
            _ => append(&mut self.ready, body.as_slice()),
        }
    }

    /// The total bytes ever appended, which is the position of the next byte.
    #[inline]
    pub(super) fn written(&self) -> u64 {
        self.sent + self.bytes() as u64
    }

    /// The total bytes sent, counted before compression.
    #[inline]
    pub(super) fn sent(&self) -> u64 {
        self.sent
    }

    /// The total bytes sent, counted after compression.
    pub(super) fn wire_bytes(&self) -> u64 {
        match self.compressor {
            Some(_) => self.compressed_bytes,
            None => self.sent,
        }
    }

    /// The uncompressed bytes waiting to be sent.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.ready.len() - self.head + self.kept_bytes
    }

    /// The next contiguous run of unsent bytes.
    #[inline]
    fn front(&self) -> &[u8] {
        let ready = &self.ready[self.head..];
        match self.kept.front() {
            None => ready,
            Some(kept) if kept.at == self.sent => &kept.rest,
            Some(kept) => &ready[..(kept.at - self.sent) as usize],
        }
    }

    /// The next bytes to send, at most about 64 KiB. Repeated calls return the same bytes until
    /// `consume` is called.
    pub(super) fn chunk(&mut self) -> &[u8] {
        let is_new = self.polled == 0;
        if is_new {
            self.polled = self.front().len().min(OUTPUT_CHUNK_BYTES);
        }
        if self.sent < self.uncompressed_until {
            self.polled = self
                .polled
                .min((self.uncompressed_until - self.sent) as usize);
        }
        if self.compressor.is_none() || self.polled == 0 || self.sent < self.uncompressed_until {
            return &self.front()[..self.polled];
        }
        if is_new {
            self.compress();
        }
        &self.compressed
    }

    fn compress(&mut self) {
        let Some(mut compressor) = self.compressor.take() else {
            return;
        };
        let mut compressed = std::mem::take(&mut self.compressed);
        compressor.compress(&self.front()[..self.polled], &mut compressed);
        (self.compressor, self.compressed) = (Some(compressor), compressed);
    }

    /// Removes the bytes last returned by `chunk`, which have been written to the socket.
    pub(super) fn consume(&mut self) {
        let polled = std::mem::take(&mut self.polled);
        let is_compressed = self.sent >= self.uncompressed_until;
        self.compressed_bytes += if is_compressed {
            self.compressed.len()
        } else {
            polled
        } as u64;
        match self.kept.front_mut() {
            Some(kept) if kept.at == self.sent => {
                kept.at += polled as u64;
                kept.rest.advance(polled);
                self.kept_bytes -= polled;
                if kept.rest.is_empty() {
                    self.kept.pop_front();
                }
            }
            _ => self.consume_ready(polled),
        }
        self.sent += polled as u64;
    }

    fn consume_ready(&mut self, polled: usize) {
        self.head += polled;
        if self.head == self.ready.len() {
            release(&mut self.ready);
            release(&mut self.compressed);
            self.head = 0;
        } else if self.head >= self.ready.len() / 2 && self.head >= OUTPUT_CHUNK_BYTES {
            self.ready.drain(..self.head);
            self.head = 0;
        }
    }

    /// Discards all unsent output.
    pub(super) fn clear(&mut self) {
        (self.ready, self.kept) = (Vec::new(), VecDeque::new());
        (self.head, self.kept_bytes, self.polled) = (0, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: usize = 3 * OUTPUT_CHUNK_BYTES + 1;

    /// Sends all output, and returns its bytes and the number of chunks.
    fn drain(output: &mut Output) -> (Vec<u8>, usize) {
        let (mut bytes, mut pieces) = (Vec::new(), 0);
        loop {
            let chunk = output.chunk();
            assert!(chunk.len() <= OUTPUT_CHUNK_BYTES);
            if chunk.is_empty() {
                return (bytes, pieces);
            }
            bytes.extend_from_slice(chunk);
            pieces += 1;
            output.consume();
        }
    }

    fn written(bodies: &[Body<'_>]) -> Output {
        let mut output = Output::new(Compression::None, 0);
        for (id, body) in bodies.iter().enumerate() {
            output.put_request(id as u64, body, "subject");
            output.put_reply(id as u64, body, 3);
        }
        output
    }

    #[test]
    fn owned_and_borrowed_payloads_produce_the_same_output() {
        for lengths in [[0, 1, 2], [1, LONG, 1], [LONG, LONG, 0], [LONG; 3]] {
            let payloads = lengths.map(|length| vec![length as u8; length]);
            let borrowed = payloads.each_ref().map(|bytes| Body::Borrowed(bytes));
            let owned = payloads.clone().map(|bytes| Body::Owned(bytes.into()));
            let (mut copied, mut kept) = (written(&borrowed), written(&owned));
            assert_eq!(copied.written(), kept.written());
            assert_eq!(drain(&mut copied).0, drain(&mut kept).0, "{lengths:?}");
            assert_eq!((kept.bytes(), kept.sent()), (0, copied.sent()));
        }
    }

    #[test]
    fn a_large_payload_is_not_copied_and_is_released_once_sent() {
        let payload = Bytes::from(vec![7; LONG]);
        let mut output = written(&[Body::Owned(payload.clone())]);
        assert!(output.ready.capacity() < OUTPUT_CHUNK_BYTES);
        assert!(!payload.is_unique());
        // The two large payloads are sent in chunks of their own. Three more chunks hold the
        // framing: before the request's payload, between the payloads, and after the reply's.
        assert_eq!(
            drain(&mut output).1,
            3 + 2 * LONG.div_ceil(OUTPUT_CHUNK_BYTES)
        );
        assert!(payload.is_unique());
    }

    #[test]
    fn clearing_the_output_releases_shared_payloads() {
        let payload = Bytes::from(vec![7; LONG]);
        let mut output = written(&[Body::Owned(payload.clone())]);
        output.consume();
        output.chunk();
        output.clear();
        assert!(payload.is_unique() && output.chunk().is_empty());
        assert_eq!(output.bytes(), 0);
    }
}
